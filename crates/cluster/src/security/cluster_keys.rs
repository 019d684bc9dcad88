//! Where cluster keys come from. A cluster key wraps one version of one node's key ring, and is destroyed when that is replaced.

use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use cirrus_encryption::SecretKey;
use cirrus_machine::{Disk, OpenMode, threads};
use cirrus_proto::{Failure, from_hex, hex};
use cirrus_storage::{create_directory, replace_file};

const COMMAND_BOUND: Duration = Duration::from_secs(30);
const ID_BYTES_MAX: usize = 256;

/// A source of cluster keys.
#[derive(Clone, Debug)]
pub enum ClusterKeys {
    /// A directory with a file for each key.
    Directory(PathBuf),
    /// A program that talks to a key management service. Its arguments are `create`, `get ID` or `destroy ID`.
    Command(PathBuf),
}

fn parse_key(text: &str) -> Result<SecretKey, Failure> {
    let key = from_hex(text.trim()).and_then(|bytes| bytes.try_into().ok());
    key.ok_or_else(|| Failure::internal("a cluster key must be 64 hexadecimal digits"))
}

fn checked_id(id: &str) -> Result<&str, Failure> {
    let is_plain = id.bytes().all(|byte| byte.is_ascii_graphic()) && !id.starts_with(['-', '/']) && !id.contains("..");
    if is_plain && (1..=ID_BYTES_MAX).contains(&id.len()) {
        Ok(id)
    } else {
        Err(Failure::internal("a cluster key's id is malformed"))
    }
}

/// Runs file operations on a thread for blocking work.
pub(super) async fn on_disk<T: Send + 'static>(
    disk: &Arc<dyn Disk>,
    path: PathBuf,
    work: impl FnOnce(&dyn Disk, &std::path::Path) -> std::io::Result<T> + Send + 'static,
) -> Result<T, Failure> {
    let disk = disk.clone();
    let work = move || work(&*disk, &path).map_err(|error| Failure::internal(format!("{}: {error}", path.display())));
    threads::spawn_blocking(work).await.map_err(Failure::internal)?
}

/// Replaces a file durably, and creates its directory if necessary.
pub(super) async fn store(disk: &Arc<dyn Disk>, path: PathBuf, contents: Vec<u8>) -> Result<(), Failure> {
    let write = move |disk: &dyn Disk, path: &std::path::Path| {
        let directory = path.parent().filter(|directory| !directory.as_os_str().is_empty());
        directory.map_or(Ok(()), |directory| create_directory(disk, directory)).map_err(std::io::Error::other)?;
        replace_file(disk, path, &contents).map_err(std::io::Error::other)
    };
    on_disk(disk, path, write).await
}

async fn run(program: &PathBuf, arguments: &[&str]) -> Result<String, Failure> {
    let failed = |problem: String| Failure::internal(format!("{} {}: {problem}", program.display(), arguments[0]));
    let running =
        tokio::process::Command::new(program).args(arguments).stdin(Stdio::null()).kill_on_drop(true).output();
    let output = tokio::time::timeout(COMMAND_BOUND, running).await;
    let output = output.map_err(|_| failed(format!("no answer within {} s", COMMAND_BOUND.as_secs())))?;
    let output = output.map_err(|error| failed(error.to_string()))?;
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        false => Err(failed(format!("{}: {:.200}", output.status, String::from_utf8_lossy(&output.stderr).trim()))),
    }
}

impl ClusterKeys {
    /// How often a node checks that its key still exists. A service may charge for each request.
    pub(super) fn check_interval(&self) -> Duration {
        Duration::from_secs(if matches!(self, ClusterKeys::Directory(_)) { 2 } else { 60 })
    }

    /// Returns a new key and its id, once the key is stored durably.
    pub(super) async fn create(&self, disk: &Arc<dyn Disk>) -> Result<(String, SecretKey), Failure> {
        match self {
            ClusterKeys::Directory(directory) => {
                let (id, key) = (hex(&rand::random::<[u8; 8]>()), rand::random::<SecretKey>());
                store(disk, directory.join(format!("{id}.key")), hex(&key).into()).await?;
                Ok((id, key))
            }
            ClusterKeys::Command(program) => {
                let output = run(program, &["create"]).await?;
                let (id, key) = output.trim().split_once(char::is_whitespace).unwrap_or_default();
                Ok((checked_id(id)?.to_owned(), parse_key(key)?))
            }
        }
    }

    pub(super) async fn get(&self, disk: &Arc<dyn Disk>, id: &str) -> Result<SecretKey, Failure> {
        match self {
            ClusterKeys::Directory(directory) => {
                let read =
                    on_disk(disk, directory.join(format!("{}.key", checked_id(id)?)), |disk, path| disk.read(path));
                parse_key(&String::from_utf8_lossy(&read.await?))
            }
            ClusterKeys::Command(program) => parse_key(&run(program, &["get", checked_id(id)?]).await?),
        }
    }

    /// Destroys a key, which may be gone already.
    pub(super) async fn destroy(&self, disk: &Arc<dyn Disk>, id: &str) -> Result<(), Failure> {
        let directory = match self {
            ClusterKeys::Command(program) => return run(program, &["destroy", checked_id(id)?]).await.map(drop),
            ClusterKeys::Directory(directory) => directory.clone(),
        };
        let path = directory.join(format!("{}.key", checked_id(id)?));
        let overwrite = move |disk: &dyn Disk, path: &std::path::Path| {
            if disk.exists(path) {
                let file = disk.open(path, OpenMode::Existing)?;
                file.write_all_at(&[0; 2 * size_of::<SecretKey>()], 0)?;
                file.sync_all()?;
                disk.remove_file(path)?;
            }
            disk.sync_directory(&directory)
        };
        on_disk(disk, path, overwrite).await
    }
}
