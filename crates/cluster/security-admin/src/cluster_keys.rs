//! Where cluster keys come from. A cluster key wraps one version of one node's key ring, and is
//! destroyed when that is replaced.

use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use cirrus_encryption::SecretKey;
use cirrus_platform::{Disk, OpenMode, threads};
use cirrus_proto::{Failure, from_hex, hex};
use cirrus_storage::{create_directory, replace_file};
use futures::future::BoxFuture;

const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause after a key was created in vain.
const CREATE_BACKOFF: Duration = Duration::from_secs(5);
const ID_BYTES_MAX: usize = 256;

/// A source of cluster keys.
#[derive(Clone)]
pub enum ClusterKeys {
    /// A directory with a file for each key.
    Directory(PathBuf),
    /// A key management service.
    Service(Arc<dyn KeyService>),
}

/// The way to a key management service.
pub trait KeyService: Send + Sync {
    /// Sends `create`, `get ID` or `destroy ID`, and returns the answer
    /// (docs/security/encryption.md). A failure says nothing about the key.
    fn request<'r>(&'r self, arguments: &'r [&'r str]) -> BoxFuture<'r, Result<String, Failure>>;

    /// How often a node checks that its key still exists. A service may charge for each request.
    fn check_interval(&self) -> Duration {
        Duration::from_secs(60)
    }
}

/// A program that talks to the service.
struct KeyCommand(PathBuf);

impl KeyService for KeyCommand {
    fn request<'r>(&'r self, arguments: &'r [&'r str]) -> BoxFuture<'r, Result<String, Failure>> {
        Box::pin(run(&self.0, arguments))
    }
}

fn parse_key(text: &str) -> Result<SecretKey, Failure> {
    let key = from_hex(text.trim()).and_then(|bytes| bytes.try_into().ok());
    key.ok_or_else(|| {
        Failure::internal(
            "a cluster key must be 64 hexadecimal digits; check the output of \
             `encryption.key_command`, or the file in `encryption.key_dir`",
        )
    })
}

fn checked_id(id: &str) -> Result<&str, Failure> {
    let is_plain = id.bytes().all(|byte| byte.is_ascii_graphic())
        && !id.starts_with(['-', '/'])
        && !id.contains("..");
    if is_plain && (1..=ID_BYTES_MAX).contains(&id.len()) {
        Ok(id)
    } else {
        Err(Failure::internal(
            "a cluster key's id is malformed; check the id, or the output of \
             `encryption.key_command`",
        ))
    }
}

/// Runs file operations on a thread for blocking work.
pub(crate) async fn on_disk<T: Send + 'static>(
    disk: &Arc<dyn Disk>,
    path: PathBuf,
    work: impl FnOnce(&dyn Disk, &std::path::Path) -> std::io::Result<T> + Send + 'static,
) -> Result<T, Failure> {
    let disk = disk.clone();
    let work = move || {
        work(&*disk, &path)
            .map_err(|error| Failure::internal(format!("{}: {error}", path.display())))
    };
    threads::spawn_blocking(work)
        .await
        .map_err(Failure::internal)?
}

/// Replaces a file durably, and creates its directory if necessary.
pub(crate) async fn store(
    disk: &Arc<dyn Disk>,
    path: PathBuf,
    contents: Vec<u8>,
) -> Result<(), Failure> {
    let write = move |disk: &dyn Disk, path: &std::path::Path| {
        if let Some(directory) = path.parent()
            && !directory.as_os_str().is_empty()
        {
            create_directory(disk, directory).map_err(std::io::Error::other)?;
        }
        replace_file(disk, path, &contents).map_err(std::io::Error::other)
    };
    on_disk(disk, path, write).await
}

async fn run(program: &PathBuf, arguments: &[&str]) -> Result<String, Failure> {
    let failed = |problem: String| {
        Failure::internal(format!("{} {}: {problem}", program.display(), arguments[0]))
    };
    let running = tokio::process::Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output();
    let output = tokio::time::timeout(COMMAND_TIMEOUT, running)
        .await
        .map_err(|_| failed(format!("no answer within {} s", COMMAND_TIMEOUT.as_secs())))?
        .map_err(|error| failed(error.to_string()))?;

    if !output.status.success() {
        let errors = String::from_utf8_lossy(&output.stderr);
        return Err(failed(format!("{}: {:.200}", output.status, errors.trim())));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

impl ClusterKeys {
    /// Returns the keys of the service to which a program talks.
    pub fn command(program: PathBuf) -> ClusterKeys {
        ClusterKeys::Service(Arc::new(KeyCommand(program)))
    }

    /// How often a node checks that its key still exists.
    pub(crate) fn check_interval(&self) -> Duration {
        match self {
            ClusterKeys::Directory(_) => Duration::from_secs(2),
            ClusterKeys::Service(service) => service.check_interval(),
        }
    }

    /// Returns a new key and its id, once the key is stored durably, and can be read again.
    pub(crate) async fn create(
        &self,
        disk: &Arc<dyn Disk>,
    ) -> Result<(String, SecretKey), Failure> {
        match self {
            ClusterKeys::Directory(directory) => {
                let id = hex(&rand::random::<[u8; 8]>());
                let key = rand::random::<SecretKey>();
                store(disk, directory.join(format!("{id}.key")), hex(&key).into()).await?;
                Ok((id, key))
            }
            ClusterKeys::Service(service) => {
                let output = service.request(&["create"]).await?;
                let (id, key) = output
                    .trim()
                    .split_once(char::is_whitespace)
                    .unwrap_or_default();
                let id = checked_id(id)?;
                let key = parse_key(key)?;
                // Read the new key back. The earlier key is destroyed next, so the key ring would
                // be lost if the service could not return this one.
                let failure = match self.get(disk, id).await {
                    Ok(stored) if stored == key => return Ok((id.to_owned(), key)),
                    Ok(_) => Failure::internal(format!(
                        "the key service answers `get {id}` with another key than the one that was \
                         requested; fix the program in `encryption.key_command`"
                    )),
                    Err(failure) => failure,
                };
                if let Err(failure) = self.destroy(disk, id).await {
                    tracing::warn!(
                        id,
                        %failure,
                        "cannot destroy a cluster key that was never used; the key encrypts \
                         nothing, so you can destroy it yourself"
                    );
                }
                tokio::time::sleep(CREATE_BACKOFF).await;
                Err(failure)
            }
        }
    }

    pub(crate) async fn get(&self, disk: &Arc<dyn Disk>, id: &str) -> Result<SecretKey, Failure> {
        match self {
            ClusterKeys::Directory(directory) => {
                let read = on_disk(
                    disk,
                    directory.join(format!("{}.key", checked_id(id)?)),
                    |disk, path| disk.read(path),
                );
                parse_key(&String::from_utf8_lossy(&read.await?))
            }
            ClusterKeys::Service(service) => {
                parse_key(&service.request(&["get", checked_id(id)?]).await?)
            }
        }
    }

    /// Checks that this node can reach a key. A successful `destroy` does not prove that: it also
    /// succeeds if the key service is asked in the wrong region, or the directory is not mounted.
    pub(crate) async fn find(&self, disk: &Arc<dyn Disk>, id: &str) -> Result<(), Failure> {
        match self {
            // A file that was overwritten before a crash has no key any more, and must still be
            // removed.
            ClusterKeys::Directory(directory) => {
                on_disk(
                    disk,
                    directory.join(format!("{}.key", checked_id(id)?)),
                    |disk, path| disk.kind(path).map(drop),
                )
                .await
            }
            ClusterKeys::Service(_) => self.get(disk, id).await.map(drop),
        }
    }

    /// Destroys a key, which may be gone already.
    pub(crate) async fn destroy(&self, disk: &Arc<dyn Disk>, id: &str) -> Result<(), Failure> {
        let directory = match self {
            ClusterKeys::Service(service) => {
                return service
                    .request(&["destroy", checked_id(id)?])
                    .await
                    .map(drop);
            }
            ClusterKeys::Directory(directory) => directory.clone(),
        };
        let path = directory.join(format!("{}.key", checked_id(id)?));
        let overwrite = move |disk: &dyn Disk, path: &std::path::Path| {
            if disk.exists(path) {
                let file = disk.open(path, OpenMode::Existing)?;
                // The file has two hexadecimal digits for each byte of the key.
                file.write_all_at(&[0; 2 * size_of::<SecretKey>()], 0)?;
                file.sync_all()?;
                disk.remove_file(path)?;
            }
            disk.sync_directory(&directory)
        };
        on_disk(disk, path, overwrite).await
    }
}
