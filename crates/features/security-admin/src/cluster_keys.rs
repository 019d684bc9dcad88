//! Where cluster keys come from. A cluster key wraps one version of one node's key ring, and is
//! destroyed when that is replaced.

use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use cirrus_encryption::SecretKey;
use cirrus_platform::retry::RetryPolicy;
use cirrus_platform::{Disk, OpenMode, threads};
use cirrus_proto::{Failure, from_hex, hex};
use cirrus_storage::{create_directory, replace_file};
use futures::future::BoxFuture;
use tokio::time::Instant;

const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause after a key was created in vain.
const CREATE_BACKOFF: Duration = Duration::from_secs(5);
/// Key services are eventually consistent, so a read may miss a change that was just made.
const READ_BACK: RetryPolicy =
    RetryPolicy::exponential(Duration::from_millis(100), Duration::from_secs(1));
/// How long a node waits for that before it reports a problem.
const READ_BACK_WAIT: Duration = Duration::from_secs(5);
/// How long a node keeps asking for a new key before it creates another one.
const NEW_KEY_PATIENCE: Duration = Duration::from_secs(600);
/// The answer to `destroy` from a service that keeps deleted secrets for a while.
const RECOVERABLE: &str = "recoverable";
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

/// A key that a service has created, but has not returned yet. It wraps nothing.
pub(crate) struct NewKey {
    id: String,
    key: SecretKey,
    created_at: Instant,
}

/// What has become of a key that was to be destroyed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Destruction {
    Final,
    /// The service still returns the key, or says that it can be recovered.
    Incomplete,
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
    threads::spawn_blocking(work).await?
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

async fn create_in(service: &dyn KeyService) -> Result<NewKey, Failure> {
    let output = service.request(&["create"]).await?;
    let (id, key) = output
        .trim()
        .split_once(char::is_whitespace)
        .unwrap_or_default();
    Ok(NewKey {
        id: checked_id(id)?.to_owned(),
        key: parse_key(key)?,
        created_at: Instant::now(),
    })
}

/// An erasure is complete once its keys are gone, so a successful `destroy` alone is not believed.
async fn destroy_in(service: &dyn KeyService, id: &str) -> Result<Destruction, Failure> {
    let answer = service.request(&["destroy", id]).await?;
    if answer.lines().any(|line| line.trim() == RECOVERABLE) {
        return Ok(Destruction::Incomplete);
    }

    let mut retries = READ_BACK.start_for(READ_BACK_WAIT);
    // A service also fails when it throttles a request, so one failure is not enough.
    let mut has_just_failed = false;
    loop {
        let answer = service.request(&["get", id]).await;
        let has_failed = answer.and_then(|text| parse_key(&text)).is_err();
        if has_failed && has_just_failed {
            return Ok(Destruction::Final);
        }
        if !has_failed && !retries.can_retry() {
            return Ok(Destruction::Incomplete);
        }

        has_just_failed = has_failed;
        tokio::time::sleep(retries.next_pause()).await;
    }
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

    /// Returns a new key and its id, once the key is stored durably, and can be read again. A key
    /// that is not readable yet stays in `waiting`, and the next call asks for that one again.
    pub(crate) async fn create(
        &self,
        disk: &Arc<dyn Disk>,
        waiting: &mut Option<NewKey>,
    ) -> Result<(String, SecretKey), Failure> {
        match self {
            ClusterKeys::Directory(directory) => {
                let id = hex(&rand::random::<[u8; 8]>());
                let key = rand::random::<SecretKey>();
                store(disk, directory.join(format!("{id}.key")), hex(&key).into()).await?;
                Ok((id, key))
            }
            ClusterKeys::Service(service) => {
                let new = match waiting.take() {
                    Some(new) => new,
                    None => create_in(&**service).await?,
                };
                self.read_back(disk, new, waiting).await
            }
        }
    }

    /// Returns a new key once the service does. The earlier key is destroyed next, so the key ring
    /// would be lost if the service could not return this one.
    async fn read_back(
        &self,
        disk: &Arc<dyn Disk>,
        new: NewKey,
        waiting: &mut Option<NewKey>,
    ) -> Result<(String, SecretKey), Failure> {
        let retries = READ_BACK.start_for(READ_BACK_WAIT);
        let read = retries.run(|| self.get(disk, &new.id), |_| true).await;
        let failure = match read {
            Ok(stored) if stored == new.key => return Ok((new.id, new.key)),
            Ok(_) => Failure::internal(format!(
                "the key service answers `get {}` with another key than the one that was \
                 requested; fix the program in `encryption.key_command`",
                new.id
            )),
            Err(failure) if new.created_at.elapsed() < NEW_KEY_PATIENCE => {
                *waiting = Some(new);
                return Err(failure);
            }
            Err(failure) => failure,
        };

        self.discard(disk, new).await;
        tokio::time::sleep(CREATE_BACKOFF).await;
        Err(failure)
    }

    /// Destroys a key that was never used.
    pub(crate) async fn discard(&self, disk: &Arc<dyn Disk>, new: NewKey) {
        if let Err(failure) = self.destroy(disk, &new.id).await {
            tracing::warn!(
                id = new.id,
                %failure,
                "cannot destroy a cluster key that was never used; the key encrypts nothing, so \
                 you can destroy it yourself"
            );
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
    pub(crate) async fn destroy(
        &self,
        disk: &Arc<dyn Disk>,
        id: &str,
    ) -> Result<Destruction, Failure> {
        let directory = match self {
            ClusterKeys::Service(service) => return destroy_in(&**service, checked_id(id)?).await,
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
        on_disk(disk, path, overwrite).await?;
        Ok(Destruction::Final)
    }
}

#[cfg(test)]
mod tests;
