//! How other commands find a running `cirrus dev`, and ask it to start or stop a node.
//!
//! Each `dev` listens on a socket in a directory that only its user can enter. A socket does not
//! outlive its process, so what a command learns there is never stale. The protocol is lines of
//! JSON: `dev` sends a [`DevCluster`]; the command may send a [`NodeRequest`]; `dev` then sends a
//! [`NodeReply`].
//!
//! If a command finds several clusters, it fails, so that it never changes its target unnoticed.

use std::fs::{self, DirBuilder};
use std::io::{self, BufRead as _, BufReader, ErrorKind, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::net::UnixListener;

use crate::output::at;

/// Maximum time that either side waits for a line.
pub(crate) const LINE_TIMEOUT: Duration = Duration::from_secs(10);

/// What a running `cirrus dev` says about its cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct DevCluster {
    pub(crate) cluster_id: String,
    /// The gRPC addresses of nodes 1, 2, and so on.
    pub(crate) endpoints: Vec<String>,
    /// The HTTP addresses of the same nodes.
    pub(crate) http_addresses: Vec<String>,
    /// The administrator's credentials, if the cluster is secure.
    pub(crate) credentials: Option<PathBuf>,
    /// Absolute, and without links.
    pub(crate) data_dir: PathBuf,
}

/// What to do with the node that has this id.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum NodeRequest {
    Stop(u64),
    Kill(u64),
    Start(u64),
}

impl NodeRequest {
    pub(crate) fn node_id(self) -> u64 {
        match self {
            Self::Stop(node_id) | Self::Kill(node_id) | Self::Start(node_id) => node_id,
        }
    }
}

/// The node's process id and log, or why the request has failed.
pub(crate) type NodeReply = Result<(u32, PathBuf), String>;

/// A command's connection to a running `cirrus dev`.
pub(crate) struct DevConnection {
    pub(crate) cluster: DevCluster,
    stream: BufReader<UnixStream>,
}

impl DevConnection {
    /// Connects to each `cirrus dev` of this user.
    pub(crate) fn all() -> Result<Vec<DevConnection>, String> {
        let Some(directory) = directory().filter(|directory| directory.exists()) else {
            return Ok(Vec::new());
        };
        let sockets = list_sockets(&directory).map_err(|error| at(&directory, error))?;

        let mut connections = Vec::new();
        for socket in sockets {
            match DevConnection::open(&socket) {
                Ok(connection) => connections.push(connection),
                Err(error) => match error.kind() {
                    // Its process was killed. If the file cannot be removed, the next command skips
                    // it again.
                    ErrorKind::ConnectionRefused => {
                        let _ = fs::remove_file(&socket);
                    }
                    // Its process is ending.
                    ErrorKind::NotFound | ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset => {
                    }
                    _ => {
                        let problem = format!(
                            "`cirrus dev` does not answer: {error}; restart `cirrus dev`, or \
                             pass --endpoints"
                        );
                        return Err(at(&socket, problem));
                    }
                },
            }
        }
        Ok(connections)
    }

    fn open(socket: &Path) -> io::Result<DevConnection> {
        let stream = UnixStream::connect(socket)?;
        stream.set_read_timeout(Some(LINE_TIMEOUT))?;
        let mut stream = BufReader::new(stream);
        Ok(DevConnection {
            cluster: receive(&mut stream)?,
            stream,
        })
    }

    /// Asks for a node to be started or stopped. The reply does not wait for the node.
    pub(crate) fn request(mut self, request: NodeRequest) -> io::Result<NodeReply> {
        let line = serde_json::to_string(&request)?;
        writeln!(self.stream.get_mut(), "{line}")?;
        receive(&mut self.stream).map_err(|error| match error.kind() {
            ErrorKind::UnexpectedEof => io::Error::other(
                "`cirrus dev` did not respond: it is either shutting down, or an older version \
                 that you must restart with this version",
            ),
            _ => error,
        })
    }
}

fn list_sockets(directory: &Path) -> io::Result<Vec<PathBuf>> {
    check_private(directory)?;

    let mut sockets = Vec::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.extension().unwrap_or_default() == "sock" {
            sockets.push(path);
        }
    }
    Ok(sockets)
}

fn receive<T: DeserializeOwned>(stream: &mut BufReader<UnixStream>) -> io::Result<T> {
    let mut line = String::new();
    stream.read_line(&mut line)?;
    Ok(serde_json::from_str(&line)?)
}

/// The file of a socket on which `cirrus dev` listens. Dropping it removes the file.
pub(crate) struct SocketFile(PathBuf);

impl Drop for SocketFile {
    fn drop(&mut self) {
        // If this fails, the next command finds the socket dead, and removes it.
        let _ = fs::remove_file(&self.0);
    }
}

/// Makes this process one that other commands find.
pub(crate) fn listen() -> Result<(UnixListener, SocketFile), String> {
    let directory =
        directory().ok_or("neither XDG_STATE_HOME nor HOME is set; set one of these variables")?;
    listen_in(&directory).map_err(|error| at(&directory, error))
}

fn listen_in(directory: &Path) -> io::Result<(UnixListener, SocketFile)> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(directory)?;
    check_private(directory)?;

    // The socket gets its extension only once it listens. Before that, another command would take
    // it for dead.
    let temporary_path = directory.join(format!("{:08x}", rand::random::<u32>()));
    let listener = UnixListener::bind(&temporary_path)?;
    let socket = temporary_path.with_extension("sock");
    fs::rename(&temporary_path, &socket)?;
    Ok((listener, SocketFile(socket)))
}

/// Returns the directory of this user's sockets, if the environment names one.
fn directory() -> Option<PathBuf> {
    let state_home = match absolute_path_in("XDG_STATE_HOME") {
        Some(state_home) => state_home,
        None => absolute_path_in("HOME")?.join(".local/state"),
    };
    Some(state_home.join("cirrus/dev"))
}

/// Returns the value of an environment variable, if it is an absolute path.
fn absolute_path_in(variable: &str) -> Option<PathBuf> {
    let path = PathBuf::from(std::env::var_os(variable)?);
    path.is_absolute().then_some(path)
}

/// Fails unless only this user has access to the directory. Whoever can put a socket into it can
/// receive this user's commands and credentials.
fn check_private(directory: &Path) -> io::Result<()> {
    let metadata = fs::metadata(directory)?;
    // This entry belongs to the user as whom the process runs.
    let user_id = fs::metadata("/proc/self")?.uid();

    let others_have_access = metadata.mode() & 0o077 != 0;
    if metadata.uid() != user_id || others_have_access {
        return Err(io::Error::other(
            "this directory must belong to you, and have mode 0700; fix it with chown and chmod",
        ));
    }
    Ok(())
}
