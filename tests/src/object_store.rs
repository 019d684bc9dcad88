//! An S3 server on loopback, which a test can cut off in the middle of its requests.

use std::net::SocketAddr;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::http::exchange;
use crate::python;

/// Serves until its standard input ends, which happens when the test ends. Moto's own server would
/// search all its services for each request. `PUT /faults/NAME?VALUE` changes a fault.
const SERVER: &str = "
import itertools, logging, sys, threading, time
from moto.moto_server.werkzeug_app import create_backend_app
from werkzeug.serving import make_server
logging.disable()
s3, numbers, seen = create_backend_app('s3'), itertools.count(1), set()
faults = {'refuse': '', 'hold': '', 'pass_first': '', 'not_found': ''}

def answer(request, respond):
    path = request['PATH_INFO']
    if path.startswith('/faults/'):
        faults[path.removeprefix('/faults/')] = request['QUERY_STRING']
        respond('200 OK', [('Content-Length', '0')])
        return []
    if faults['refuse'] and next(numbers) % int(faults['refuse']) == 0:
        respond('503 Slow Down', [('Content-Length', '0')])
        return []
    target = (request['REQUEST_METHOD'], path, request.get('HTTP_RANGE'))
    if faults['pass_first'] and target not in seen:
        seen.add(target)
    else:
        while faults['hold'] and faults['hold'] in path:
            time.sleep(0.05)
    if faults['not_found']:
        respond('404 Not Found', [('Content-Length', '0')])
        return []
    return s3(request, respond)

server = make_server('127.0.0.1', 0, answer, threaded=True)
threading.Thread(target=server.serve_forever, daemon=True).start()
print(server.server_address[1], flush=True)
sys.stdin.read()
";

/// The server, with an empty bucket named `bucket`. It keeps its objects in memory, so a relay
/// plays its crashes.
pub struct ObjectStore {
    /// The variables with which `cirrus` reaches it.
    pub environment: Vec<(String, String)>,
    address: SocketAddr,
    is_up: watch::Sender<bool>,
    _server: Child,
    _relay: JoinSet<()>,
}

impl ObjectStore {
    /// Starts the server.
    pub async fn start() -> Result<ObjectStore> {
        let mut command = Command::new(python::with_s3().await?);
        python::keep_bytecode(&mut command);
        let mut server = command
            .args(["-c", SERVER])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let port = BufReader::new(server.stdout.take().context("a pipe")?)
            .lines()
            .next_line()
            .await?;
        let address = format!(
            "127.0.0.1:{}",
            port.context("the S3 server has not started")?
        )
        .parse()?;
        let created = exchange(address, "PUT", "/bucket", &[], b"").await?;
        ensure!(
            created.code == 200,
            "{}",
            String::from_utf8_lossy(&created.body)
        );

        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let (is_up, state) = watch::channel(true);
        let mut relay = JoinSet::new();
        let endpoint = format!("http://{}", listener.local_addr()?);
        relay.spawn(async move {
            while let Ok((mut client, _)) = listener.accept().await {
                let mut state = state.clone();
                tokio::spawn(async move {
                    let copying = async {
                        tokio::io::copy_bidirectional(
                            &mut client,
                            &mut TcpStream::connect(address).await?,
                        )
                        .await
                    };
                    tokio::select! {
                        biased;
                        _ = state.wait_for(|is_up| !is_up) => {}
                        _ = copying => {}
                    }
                });
            }
        });
        let variables = [
            ("AWS_ENDPOINT_URL", &*endpoint),
            ("AWS_ALLOW_HTTP", "true"),
            ("AWS_ACCESS_KEY_ID", "id"),
            ("AWS_SECRET_ACCESS_KEY", "key"),
        ];
        let environment = variables
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .into();
        Ok(ObjectStore {
            environment,
            address,
            is_up,
            _server: server,
            _relay: relay,
        })
    }

    /// Answers every so many requests with "503 Slow Down".
    pub async fn refuse_one_request_in(&self, count: u32) -> Result<()> {
        self.set_fault(&format!("refuse?{count}")).await
    }

    /// Lets the requests whose paths contain a text wait. An empty text releases them.
    pub async fn hold(&self, text: &str) -> Result<()> {
        self.set_fault(&format!("hold?{text}")).await
    }

    /// Like [`Self::hold`], but from now on lets the first of several equal requests pass.
    pub async fn hold_repeated(&self, text: &str) -> Result<()> {
        self.set_fault("pass_first?yes").await?;
        self.hold(text).await
    }

    /// With true, answers every request with "404 Not Found", like a proxy without a backend.
    pub async fn set_not_found(&self, is_not_found: bool) -> Result<()> {
        let value = if is_not_found { "yes" } else { "" };
        self.set_fault(&format!("not_found?{value}")).await
    }

    async fn set_fault(&self, fault: &str) -> Result<()> {
        let answer = exchange(self.address, "PUT", &format!("/faults/{fault}"), &[], b"").await?;
        ensure!(answer.code == 200, "the store answers {}", answer.code);
        Ok(())
    }

    /// With false, closes all connections, and each new one.
    pub fn set_up(&self, is_up: bool) {
        self.is_up.send_replace(is_up);
    }
}
