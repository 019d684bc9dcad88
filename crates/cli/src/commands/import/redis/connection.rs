//! A blocking connection to the Redis that a URL names.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use cirrus_redis_client::{Error, REPLY_BYTES_MAX};
use cirrus_redis_commands::{Reply, request};
use percent_encoding::percent_decode_str;
use reqwest::Url;
use rustls_platform_verifier::BuilderVerifierExt as _;

const DEFAULT_PORT: u16 = 6379;
const TIMEOUT: Duration = Duration::from_secs(60);

trait Stream: Read + Write + Send {}

impl<S: Read + Write + Send> Stream for S {}

pub(super) struct Connection(cirrus_redis_client::Connection<Box<dyn Stream>>);

impl Connection {
    /// Connects, and logs in if the URL or the environment has a password.
    pub(super) fn open(url: &Url) -> Result<Connection> {
        let stream = connect(url)?;
        let mut connection = Connection(cirrus_redis_client::Connection::new(stream));

        if let Some(password) = password(url) {
            // Without a user, the command is `AUTH password`.
            let user: Vec<u8> = percent_decode_str(url.username()).collect();
            let mut words = vec![b"AUTH".to_vec(), user, password];
            words.retain(|word| !word.is_empty());
            connection.call(&words)?;
        }
        Ok(connection)
    }

    pub(super) fn send(&mut self, commands: &[u8]) -> Result<()> {
        Ok(self.0.blocking_write(commands)?)
    }

    pub(super) fn read(&mut self) -> Result<Reply> {
        match self.0.blocking_read() {
            Ok(reply) => Ok(reply),
            Err(Error::Closed | Error::TooLarge) => {
                bail!(
                    "Redis has closed the connection, or a reply exceeds {REPLY_BYTES_MAX} \
                     bytes; check the Redis server's log, and repeat the import"
                )
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Sends a command in RESP, and returns its reply, even if that is an error.
    pub(super) fn ask(&mut self, command: &[u8]) -> Result<Reply> {
        self.send(command)?;
        self.read()
    }

    /// Sends a command, and returns its reply. Fails if the reply is an error.
    pub(super) fn call(&mut self, words: &[impl AsRef<[u8]>]) -> Result<Reply> {
        match self.ask(&request::to_bytes(words))? {
            Reply::Error(text) => bail!("{}: {text}", words[0].as_ref().escape_ascii()),
            reply => Ok(reply),
        }
    }
}

fn connect(url: &Url) -> Result<Box<dyn Stream>> {
    // A URL has brackets around an IPv6 address.
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    let port = url.port().unwrap_or(DEFAULT_PORT);
    let socket =
        TcpStream::connect((host, port)).with_context(|| format!("connecting to {host}:{port}"))?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.set_write_timeout(Some(TIMEOUT))?;
    socket.set_nodelay(true)?;

    if url.scheme() == "rediss" {
        wrap_in_tls(socket, host)
    } else {
        Ok(Box::new(socket))
    }
}

fn wrap_in_tls(socket: TcpStream, host: &str) -> Result<Box<dyn Stream>> {
    // `ring` is the only provider.
    #[allow(deprecated)]
    let builder = rustls::ClientConfig::builder_with_provider(Arc::new(
        rustls::crypto::ring::default_provider(),
    ));
    let config = builder
        .with_safe_default_protocol_versions()?
        .with_platform_verifier()?
        .with_no_client_auth();

    let session = rustls::ClientConnection::new(Arc::new(config), host.to_owned().try_into()?)?;
    Ok(Box::new(rustls::StreamOwned::new(session, socket)))
}

/// Returns the password from the URL, or else from the environment. An empty one counts as none.
fn password(url: &Url) -> Option<Vec<u8>> {
    let password: Vec<u8> = match url.password() {
        Some(encoded) => percent_decode_str(encoded).collect(),
        None => std::env::var("REDISCLI_AUTH").ok()?.into_bytes(),
    };
    (!password.is_empty()).then_some(password)
}
