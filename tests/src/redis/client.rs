//! Commands and expected replies as text, on a connection that never retries, and takes errors for
//! replies.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use cirrus_platform::Stream;
use cirrus_redis_client::Connection;
use cirrus_redis_commands::{Reply, request};

const TIMEOUT: Duration = Duration::from_secs(60);

/// One connection.
pub struct RedisClient {
    connection: Connection<Box<dyn Stream>>,
}

/// Formats a reply briefly, as in `[a 1 nil]` or `-ERR syntax error`.
pub fn show(reply: &Reply) -> String {
    match (reply, reply.word()) {
        (Reply::Null | Reply::NullArray, _) => "nil".to_owned(),
        (Reply::Error(text), _) => format!("-{text}"),
        (_, Some(word)) => String::from_utf8_lossy(&word).into_owned(),
        _ => format!(
            "[{}]",
            Vec::from_iter(reply.elements().iter().map(show)).join(" ")
        ),
    }
}

impl RedisClient {
    /// Wraps a connection.
    pub fn new(stream: Box<dyn Stream>) -> RedisClient {
        RedisClient {
            connection: Connection::new(stream),
        }
    }

    /// Connects without TLS.
    pub async fn connect(address: SocketAddr) -> Result<RedisClient> {
        let stream = tokio::net::TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        Ok(RedisClient::new(Box::new(stream)))
    }

    /// Sends any bytes.
    pub async fn write(&mut self, bytes: &[u8]) -> Result<()> {
        tokio::time::timeout(TIMEOUT, self.connection.write(bytes)).await??;
        Ok(())
    }

    /// Sends commands at once. Each line has one, with quotes as in `redis-cli`.
    pub async fn send(&mut self, commands: &str) -> Result<()> {
        let mut bytes = Vec::new();
        for line in commands.lines() {
            request::encode(
                &request::words(&line.to_owned().into())
                    .ok()
                    .context("unbalanced quotes")?,
                &mut bytes,
            );
        }
        self.write(&bytes).await
    }

    /// Reads a reply.
    pub async fn read(&mut self) -> Result<Reply> {
        let reply = tokio::time::timeout(TIMEOUT, self.connection.read()).await??;
        Ok(reply)
    }

    /// Sends commands, and returns the last one's reply.
    pub async fn call(&mut self, commands: &str) -> Result<Reply> {
        self.send(commands).await?;
        for _ in commands.lines().skip(1) {
            self.read().await?;
        }
        self.read().await
    }

    /// Checks the last command's reply, or the next reply if there is no command. `…` at the end
    /// stands for any rest.
    pub async fn expect(&mut self, commands: &str, expected: &str) -> Result<()> {
        let found = show(&self.call(commands).await?);
        let fits = expected
            .strip_suffix('…')
            .map_or(found == expected, |start| found.starts_with(start));
        ensure!(
            fits,
            "{commands:.200} gave {found:.300} instead of {expected:.300}"
        );
        Ok(())
    }

    /// Waits until this many clients are blocked, on all nodes together.
    pub async fn await_blocked(&mut self, count: usize) -> Result<()> {
        crate::wait::within(TIMEOUT, "the clients are blocked", async || {
            let info = show(&self.call("INFO clients").await?);
            ensure!(
                info.contains(&format!("blocked_clients:{count}\r")),
                "{info}"
            );
            Ok(())
        })
        .await
    }
}
