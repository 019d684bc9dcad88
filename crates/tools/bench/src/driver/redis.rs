//! Redis: GET, SET and a script through EVALSHA, with one connection for each client.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use cirrus_platform::{Connector, Socket};
use cirrus_redis_client::{Connection, Error, Reply};

use super::{Driver, Session, patiently, unexpected};
use crate::cart;
use crate::recorder::OperationError;
use crate::workload::Operation;

/// The same read-modify-write of two keys as the procedure that Cirrus runs.
const INCREMENT_SCRIPT: &str = "\
local sum = tonumber(redis.call('GET', KEYS[1]) or '0') + tonumber(ARGV[1])
redis.call('SET', KEYS[1], sum)
local total = '{' .. KEYS[1] .. '}/total'
redis.call('SET', total, tonumber(redis.call('GET', total) or '0') + tonumber(ARGV[1]))
return sum
";

/// The script of `--op cart`. It follows [`cart::ADD_ITEM`].
const CART_SCRIPT: &str = "
local cart = cjson.decode(redis.call('GET', KEYS[1]))
local total = add_item(cart)
redis.call('SET', KEYS[1], cjson.encode(cart))
return total
";

/// A Redis server.
pub(crate) struct RedisDriver {
    address: String,
    /// The script's hash, as returned by SCRIPT LOAD. It is the same on every server.
    script_sha1: parking_lot::Mutex<Bytes>,
}

impl RedisDriver {
    pub(crate) async fn connect(
        endpoints: &[String],
        patience: Duration,
    ) -> anyhow::Result<RedisDriver> {
        let address = endpoints[0].clone();
        patiently(
            patience,
            &format!("redis at {address}"),
            async || match query(&mut open(&address).await?, &[b"PING"]).await {
                Ok(_) => Ok(()),
                Err(error) => Err(anyhow::anyhow!(error.message)),
            },
        )
        .await?;
        Ok(RedisDriver {
            address,
            script_sha1: parking_lot::Mutex::default(),
        })
    }
}

impl Driver for RedisDriver {
    type Session = RedisSession;

    async fn prepare(&self, operation: Operation) -> anyhow::Result<()> {
        let script = match operation {
            Operation::Call => INCREMENT_SCRIPT.to_owned(),
            Operation::Cart => [cart::ADD_ITEM, CART_SCRIPT].concat(),
            _ => return Ok(()),
        };

        let mut connection = open(&self.address).await?;
        let loaded = query(&mut connection, &[b"SCRIPT", b"LOAD", script.as_bytes()]).await;
        match loaded.map_err(|error| anyhow::anyhow!(error.message))? {
            Reply::Bulk(sha1) => *self.script_sha1.lock() = sha1,
            other => anyhow::bail!("SCRIPT LOAD answered {other:?}"),
        }
        Ok(())
    }

    async fn session(&self, _: usize) -> anyhow::Result<RedisSession> {
        let connection = Some(open(&self.address).await?);
        Ok(RedisSession {
            address: self.address.clone(),
            connection,
            script_sha1: self.script_sha1.lock().clone(),
        })
    }
}

/// One client of Redis.
pub(crate) struct RedisSession {
    address: String,
    /// The client's connection. It is `None` after any error, until the next request opens a new
    /// one.
    connection: Option<Connection<Socket>>,
    script_sha1: Bytes,
}

impl RedisSession {
    async fn query(&mut self, words: &[&[u8]]) -> Result<Reply, OperationError> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => open(&self.address).await?,
        };
        let reply = query(&mut connection, words).await?;
        self.connection = Some(connection);
        Ok(reply)
    }
}

impl Session for RedisSession {
    async fn put(&mut self, key: Bytes, value: Bytes) -> Result<(), OperationError> {
        match self.query(&[b"SET", &key, &value]).await? {
            Reply::Status(ok) if &ok[..] == b"OK" => Ok(()),
            other => Err(wrong_result(&other)),
        }
    }

    async fn get(&mut self, key: Bytes) -> Result<Option<usize>, OperationError> {
        match self.query(&[b"GET", &key]).await? {
            Reply::Bulk(value) => Ok(Some(value.len())),
            Reply::Null => Ok(None),
            other => Err(wrong_result(&other)),
        }
    }

    async fn call(&mut self, key: Bytes) -> Result<(), OperationError> {
        let sha1 = self.script_sha1.clone();
        // EVALSHA <hash> <number of keys> <key> <amount>
        match self.query(&[b"EVALSHA", &sha1, b"1", &key, b"1"]).await? {
            Reply::Integer(1..) => Ok(()),
            other => Err(wrong_result(&other)),
        }
    }

    async fn add_to_cart(&mut self, key: Bytes) -> Result<i64, OperationError> {
        let sha1 = self.script_sha1.clone();
        match self.query(&[b"EVALSHA", &sha1, b"1", &key]).await? {
            Reply::Integer(total) => Ok(total),
            other => Err(wrong_result(&other)),
        }
    }
}

async fn open(address: &str) -> io::Result<Connection<Socket>> {
    let socket = Connector::default().connect(address).await?;
    Ok(Connection::new(socket))
}

/// Fails unless the reply has a type with which the commands in this file can succeed.
async fn query(
    connection: &mut Connection<Socket>,
    words: &[&[u8]],
) -> Result<Reply, OperationError> {
    let reply = connection.call(words).await?;
    match reply {
        Reply::Status(_) | Reply::Integer(_) | Reply::Bulk(_) | Reply::Null => Ok(reply),
        other => Err(unexpected(first_line(&other.to_bytes(false)))),
    }
}

/// Returns the start of an answer, up to its first line break.
fn first_line(answer: &[u8]) -> &[u8] {
    match answer.windows(2).position(|pair| pair == b"\r\n") {
        Some(length) => &answer[..length],
        None => answer,
    }
}

fn wrong_result(reply: &Reply) -> OperationError {
    OperationError::new("WRONG_RESULT", format!("the server answered {reply:?}"))
}

impl From<Error> for OperationError {
    fn from(error: Error) -> Self {
        match error {
            Error::Io(error) => error.into(),
            Error::Closed => {
                OperationError::new("DISCONNECTED", "the server closed the connection")
            }
            Error::TooLarge => OperationError::new("UNEXPECTED_ANSWER", error),
            Error::Malformed(answer) => unexpected(first_line(&answer)),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    /// Starts a server that expects these requests in this order, and sends the answer to each.
    async fn server(exchanges: &'static [(&'static str, &'static str)]) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            for (request, answer) in exchanges {
                let mut received = vec![0; request.len()];
                stream.read_exact(&mut received).await.unwrap();
                // A wrong request closes the connection, which fails the test.
                if received != request.as_bytes() {
                    return;
                }
                stream.write_all(answer.as_bytes()).await.unwrap();
            }
        });
        address
    }

    #[tokio::test]
    async fn requests_and_replies_are_resp() {
        let address = server(&[
            (
                "*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$4\r\n\r\n\r\n\r\n",
                "+OK\r\n",
            ),
            ("*2\r\n$3\r\nGET\r\n$1\r\nk\r\n", "$4\r\n\r\n\r\n\r\n"),
            ("*2\r\n$3\r\nGET\r\n$1\r\nx\r\n", "$-1\r\n"),
            (
                "*5\r\n$7\r\nEVALSHA\r\n$2\r\nab\r\n$1\r\n1\r\n$1\r\nk\r\n$1\r\n1\r\n",
                ":7\r\n",
            ),
            ("*2\r\n$3\r\nGET\r\n$1\r\nk\r\n", "-LOADING the dataset\r\n"),
        ])
        .await;
        let mut session = RedisSession {
            address,
            connection: None,
            script_sha1: Bytes::from_static(b"ab"),
        };
        let key = Bytes::from_static(b"k");
        session
            .put(key.clone(), Bytes::from_static(b"\r\n\r\n"))
            .await
            .unwrap();
        assert_eq!(session.get(key.clone()).await.unwrap(), Some(4));
        assert_eq!(session.get(Bytes::from_static(b"x")).await.unwrap(), None);
        session.call(key.clone()).await.unwrap();
        assert_eq!(session.get(key).await.unwrap_err().kind, "LOADING");
    }
}
