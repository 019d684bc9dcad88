//! A blocking connection to a Redis.

use std::io::{BufRead as _, BufReader, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use cirrus_redis_commands::{Reply, request};
use percent_encoding::percent_decode_str;
use reqwest::Url;
use rustls_platform_verifier::BuilderVerifierExt as _;

const TIMEOUT: Duration = Duration::from_secs(60);
const REPLY_BYTES_MAX: u64 = 1 << 30;

trait Stream: Read + Write + Send {}

impl<S: Read + Write + Send> Stream for S {}

pub(super) struct Connection(BufReader<Box<dyn Stream>>);

impl Connection {
    pub(super) fn open(url: &Url) -> Result<Connection> {
        let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
        let port = url.port().unwrap_or(6379);
        let socket = TcpStream::connect((host, port))
            .with_context(|| format!("connecting to {host}:{port}"))?;
        socket
            .set_read_timeout(Some(TIMEOUT))
            .and(socket.set_write_timeout(Some(TIMEOUT)))
            .and(socket.set_nodelay(true))?;
        let mut connection = Connection(BufReader::new(if url.scheme() == "rediss" {
            // `ring` is the only provider (docs/decisions/0050).
            #[allow(deprecated)]
            let config = rustls::ClientConfig::builder_with_provider(Arc::new(
                rustls::crypto::ring::default_provider(),
            ));
            let config = config
                .with_safe_default_protocol_versions()?
                .with_platform_verifier()?
                .with_no_client_auth();
            Box::new(rustls::StreamOwned::new(
                rustls::ClientConnection::new(Arc::new(config), host.to_owned().try_into()?)?,
                socket,
            ))
        } else {
            Box::new(socket)
        }));
        let decoded = |text| Vec::from_iter(percent_decode_str(text));
        if let Some(password) = url
            .password()
            .map(decoded)
            .or(std::env::var("REDISCLI_AUTH").ok().map(String::into_bytes))
        {
            connection.call(&Vec::from_iter(
                ["AUTH".into(), decoded(url.username()), password]
                    .into_iter()
                    .filter(|word| !word.is_empty()),
            ))?;
        }
        Ok(connection)
    }

    pub(super) fn send(&mut self, commands: &[u8]) -> Result<()> {
        Ok(self
            .0
            .get_mut()
            .write_all(commands)
            .and_then(|()| self.0.get_mut().flush())?)
    }

    pub(super) fn read(&mut self) -> Result<Reply> {
        let mut input = (&mut self.0).take(REPLY_BYTES_MAX);
        let mut bytes = Vec::new();
        let mut values_left = 1u64;
        while values_left > 0 {
            let start = bytes.len();
            ensure!(
                input.read_until(b'\n', &mut bytes)? > 0,
                "Redis has closed the connection, or a reply exceeds {REPLY_BYTES_MAX} bytes"
            );
            match (
                bytes[start],
                String::from_utf8_lossy(&bytes[start + 1..])
                    .trim()
                    .parse::<u32>()
                    .map(u64::from),
            ) {
                (b'$', Ok(length)) => _ = (&mut input).take(length + 2).read_to_end(&mut bytes)?,
                (b'*', Ok(count)) => values_left += count,
                _ => {}
            }
            values_left -= 1;
        }
        Ok(Reply::decode(&bytes.into())
            .context("the server does not speak Redis's protocol")?
            .0)
    }

    /// Fails if the reply is an error.
    pub(super) fn call(&mut self, words: &[impl AsRef<[u8]>]) -> Result<Reply> {
        match self
            .send(&request::to_bytes(words))
            .and_then(|()| self.read())?
        {
            Reply::Error(text) => bail!("{}: {text}", words[0].as_ref().escape_ascii()),
            reply => Ok(reply),
        }
    }
}
