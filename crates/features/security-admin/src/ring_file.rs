//! The node's file with the key ring, and the life of the cluster keys that wrap it.
//!
//! Every backup needs a copy of the key ring, and each copy needs one of these keys. So a key is
//! only destroyed when an erasure or a rotation has made its key ring outdated. A key that cannot
//! be reached may still exist: the node then adds another one, and keeps both.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cirrus_encryption::{KeyRing, SecretKey, unwrap, wrap};
use cirrus_platform::Disk;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{KeyRingFile, StoredKeyRing, WrappedKeyRing};
use cirrus_storage::{seal, unseal};
use prost::Message as _;
use tokio::time::Instant;

use crate::cluster_keys::{ClusterKeys, Destruction, NewKey, on_disk, store};

const CONTEXT: &[u8] = b"key ring";
/// The time between a check that has failed and the next one.
const RETRY_PAUSE: Duration = Duration::from_secs(5);
const SPARES_MAX: usize = 8;

pub(crate) struct RingFile {
    keys: ClusterKeys,
    disk: Arc<dyn Disk>,
    path: PathBuf,
    /// This node's incarnation.
    owner: Bytes,
    /// What the file should contain; `None` if there is no file yet.
    contents: Option<KeyRingFile>,
    /// Whether the disk has these contents.
    is_stored: bool,
    /// The key ring in them and its key, once this process has seen both.
    opened: Option<(Arc<KeyRing>, SecretKey)>,
    /// When the node checks next that its keys still exist.
    checks_at: Instant,
    /// Why the last check has reached none of them.
    failure: Option<Failure>,
    /// The spare keys that it has not reached.
    unreached: Vec<String>,
    /// The last key that was found, to be destroyed. An attempt that seems to fail may still
    /// destroy it.
    found: Option<String>,
    /// See [`ClusterKeys::create`].
    new_key: Option<NewKey>,
}

fn wrapped(ring: &KeyRing, key: &SecretKey) -> Bytes {
    wrap(key, &[], CONTEXT, &ring.to_stored().encode_to_vec()).into()
}

/// Decrypts a key ring. Also returns its cluster key.
pub(crate) async fn unwrapped(
    keys: &ClusterKeys,
    disk: &Arc<dyn Disk>,
    wrapping: &WrappedKeyRing,
) -> Result<(Arc<KeyRing>, SecretKey), Failure> {
    let key = keys.get(disk, &wrapping.cluster_key_id).await?;
    let plain = unwrap(&key, CONTEXT, &wrapping.wrapped);
    let plain = plain.ok_or_else(|| {
        Failure::internal(
            "the cluster key does not decrypt the key ring; check that `encryption.key_dir` or \
             `encryption.key_command` provides this cluster's keys",
        )
    })?;
    let stored = StoredKeyRing::decode(&plain[..]).map_err(Failure::internal)?;
    Ok((Arc::new(KeyRing::from_stored(&stored)?), key))
}

/// Returns all forms of the key ring in a file, the current one first.
fn wrappings(file: &KeyRingFile) -> Vec<WrappedKeyRing> {
    let current = WrappedKeyRing {
        cluster_key_id: file.cluster_key_id.clone(),
        wrapped: file.wrapped.clone(),
    };
    [current]
        .into_iter()
        .chain(file.spares.iter().cloned())
        .collect()
}

impl RingFile {
    pub(crate) fn new(
        keys: ClusterKeys,
        disk: Arc<dyn Disk>,
        path: PathBuf,
        owner: Bytes,
    ) -> RingFile {
        RingFile {
            keys,
            disk,
            path,
            owner,
            contents: None,
            is_stored: true,
            opened: None,
            checks_at: Instant::now(),
            failure: None,
            unreached: Vec::new(),
            found: None,
            new_key: None,
        }
    }

    pub(crate) fn keys(&self) -> &ClusterKeys {
        &self.keys
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns what an operator must know although the file is in order.
    pub(crate) fn warning(&self) -> Option<String> {
        let id = self.unreached.first()?;
        Some(format!(
            "cluster key {id} cannot be reached, so copies of the key ring that depend on this \
             key may be unable to decrypt backups. The node has created a new key: run `cirrus \
             key rotate`"
        ))
    }

    /// Returns the key ring on the disk; `None` if there is no file.
    pub(crate) async fn read(&mut self) -> Result<Option<KeyRing>, Failure> {
        let read = on_disk(&self.disk, self.path.clone(), |disk, path| {
            disk.exists(path).then(|| disk.read(path)).transpose()
        });
        let Some(bytes) = read.await? else {
            return Ok(None);
        };
        self.contents = Some(unseal(&bytes).map_err(|error| self.unreadable(&error))?);
        KeyRing::from_stored(&self.open().await?.to_stored()).map(Some)
    }

    fn unreadable(&self, problem: &dyn std::fmt::Display) -> Failure {
        Failure::internal(format!("cannot open {}: {problem}", self.path.display()))
    }

    /// Tries all keys in the file, and makes the first one that works the current one.
    async fn open(&mut self) -> Result<Arc<KeyRing>, Failure> {
        let mut all = self.contents.as_ref().map(wrappings).unwrap_or_default();
        let mut first_opened = None;
        let mut first_problem = None;
        let mut unreached = Vec::new();
        // The keys after the first one that works are tried, too, for the warning.
        for (position, wrapping) in all.iter().enumerate() {
            match unwrapped(&self.keys, &self.disk, wrapping).await {
                Ok((ring, key)) => {
                    first_opened.get_or_insert((position, ring, key));
                }
                Err(failure) => {
                    first_problem.get_or_insert(failure.message);
                    unreached.push(wrapping.cluster_key_id.clone());
                }
            }
        }

        let (Some((position, ring, key)), Some(contents)) = (first_opened, &mut self.contents)
        else {
            let problem = first_problem.as_deref().unwrap_or("it is missing");
            return Err(self.unreadable(&problem));
        };
        // A spare key takes the place of the current one.
        if position > 0 {
            let WrappedKeyRing {
                cluster_key_id,
                wrapped,
            } = all.remove(position);
            contents.cluster_key_id = cluster_key_id;
            contents.wrapped = wrapped;
            contents.spares = all;
            self.is_stored = false;
        }

        self.unreached = unreached;
        self.note_opened(ring.clone(), key);
        Ok(ring)
    }

    fn note_opened(&mut self, ring: Arc<KeyRing>, key: SecretKey) {
        self.opened = Some((ring, key));
        self.failure = None;
        self.checks_at = Instant::now() + self.keys.check_interval();
    }

    /// Makes sure that the file has this key ring, under a key that exists, and retires the keys
    /// of outdated key rings. `version` is 0 while the key ring is not in force. Returns the file's
    /// contents.
    pub(crate) async fn keep(
        &mut self,
        ring: &Arc<KeyRing>,
        version: u64,
    ) -> Result<KeyRingFile, Failure> {
        let mut contents = match self.contents.clone().filter(|old| old.owner == self.owner) {
            Some(old) if self.is_outdated(&old, ring, version) => {
                self.replace_outdated(old, ring, version).await?
            }
            Some(old) => self.check(old, ring).await?,
            None => self.begin_own_file(ring, version).await?,
        };

        // Coming into force changes none of the data keys, so a copy that was made before must stay
        // valid.
        let has_come_into_force = version > 0 && contents.key_ring_version < Some(version);
        if has_come_into_force && let Some((_, key)) = &self.opened {
            contents.wrapped = wrapped(ring, key);
            contents.key_ring_version = Some(version);
            self.is_stored = false;
        }

        self.store(&contents).await?;

        // The key that it was to stand in for can be reached again.
        if let Some(unused) = self.new_key.take() {
            self.keys.discard(&self.disk, unused).await;
        }
        Ok(contents)
    }

    /// Returns contents with the key ring under a new key, in which all keys of `old` are retired.
    async fn replace_outdated(
        &mut self,
        old: KeyRingFile,
        ring: &Arc<KeyRing>,
        version: u64,
    ) -> Result<KeyRingFile, Failure> {
        let mut retired_key_ids = old.retired_key_ids.clone();
        for wrapping in wrappings(&old) {
            retired_key_ids.push(wrapping.cluster_key_id);
        }
        let new = KeyRingFile {
            retired_key_ids,
            spares: Vec::new(),
            key_ring_version: Some(version),
            ..old
        };

        let key = self.keys.create(&self.disk, &mut self.new_key).await?;
        Ok(self.wrap_anew(new, ring, key))
    }

    /// Returns the first contents for a node that has no file, or only another node's.
    async fn begin_own_file(
        &mut self,
        ring: &Arc<KeyRing>,
        version: u64,
    ) -> Result<KeyRingFile, Failure> {
        let key = self.keys.create(&self.disk, &mut self.new_key).await?;
        // The node that wrote the file may still run, and need its key.
        if let Some(foreign) = &self.contents {
            let id = &foreign.cluster_key_id;
            tracing::warn!(
                id,
                "another node created the cluster key that encrypts this key ring; destroy that \
                 key once the other node is gone"
            );
        }

        let new = KeyRingFile {
            owner: self.owner.clone(),
            key_ring_version: Some(version),
            ..Default::default()
        };
        Ok(self.wrap_anew(new, ring, key))
    }

    /// Destroys the retired keys, and notes in the file what has become of each. `contents` must
    /// come from [`Self::keep`], which has stored the key ring under its new key.
    pub(crate) async fn destroy_retired_keys(
        &mut self,
        contents: &mut KeyRingFile,
    ) -> Result<(), Failure> {
        while let Some(id) = contents.retired_key_ids.pop() {
            // An earlier attempt may have destroyed the key although it seemed to fail.
            let was_found_before = self.found.as_ref() == Some(&id);
            if was_found_before || self.keys.find(&self.disk, &id).await.is_ok() {
                self.found = Some(id.clone());
                match self.keys.destroy(&self.disk, &id).await? {
                    Destruction::Final => contents.destroyed_key_ids.push(id),
                    Destruction::Incomplete => contents.missing_key_ids.push(id),
                }
            } else {
                contents.missing_key_ids.push(id);
            }

            self.is_stored = false;
            self.store(contents).await?;
        }
        Ok(())
    }

    /// Forgets what has become of the retired keys, once the catalog knows it.
    pub(crate) async fn forget_retired(&mut self) -> Result<(), Failure> {
        let Some(mut contents) = self.contents.clone() else {
            return Ok(());
        };
        if !contents.missing_key_ids.is_empty() || !contents.destroyed_key_ids.is_empty() {
            self.is_stored = false;
        }
        contents.missing_key_ids = Vec::new();
        contents.destroyed_key_ids = Vec::new();
        self.store(&contents).await
    }

    /// Writes the file, unless `is_stored` says that the disk has these contents.
    ///
    /// If this fails, the next attempt stores the same contents, so a full disk does not cost a new
    /// key each time.
    async fn store(&mut self, contents: &KeyRingFile) -> Result<(), Failure> {
        if !self.is_stored {
            self.contents = Some(contents.clone());
            store(&self.disk, self.path.clone(), seal(contents)).await?;
            self.is_stored = true;
        }
        Ok(())
    }

    /// Whether an erasure or a rotation has come after the file. A lower version only means that
    /// the node's catalog is catching up.
    fn is_outdated(&self, file: &KeyRingFile, ring: &KeyRing, version: u64) -> bool {
        let opened = self.opened.as_ref().map(|(opened, _)| opened);
        let stored_version = file
            .key_ring_version
            .or(opened.map(|opened| opened.version()))
            .unwrap_or(0);

        // Version 1 only puts the key ring into force.
        if version > stored_version.max(1) {
            return true;
        }

        let Some(opened) = opened else {
            return false;
        };
        let lacks_erasure = |(leaf, generation): (u64, u32)| opened.generation(leaf) < generation;
        opened.id() != ring.id() || ring.generations().any(lacks_erasure)
    }

    /// Returns `file` with the key ring wrapped under a new key. It still has to be stored.
    fn wrap_anew(
        &mut self,
        file: KeyRingFile,
        ring: &Arc<KeyRing>,
        (id, key): (String, SecretKey),
    ) -> KeyRingFile {
        self.unreached = file
            .spares
            .iter()
            .map(|spare| spare.cluster_key_id.clone())
            .collect();
        self.note_opened(ring.clone(), key);
        self.is_stored = false;
        KeyRingFile {
            cluster_key_id: id,
            wrapped: wrapped(ring, &key),
            ..file
        }
    }

    /// Checks from time to time that the file can be opened. If its key is really gone, only this
    /// process still has the key ring, so it must not wait for long. But one failure proves
    /// nothing, and neither do any while the service fails altogether.
    async fn check(
        &mut self,
        file: KeyRingFile,
        ring: &Arc<KeyRing>,
    ) -> Result<KeyRingFile, Failure> {
        if Instant::now() < self.checks_at {
            // Until the next check, the result of the last one holds.
            return match &self.failure {
                Some(failure) => Err(failure.clone()),
                None => Ok(file),
            };
        }

        // Opening may make a spare key the current one, and so change the contents.
        let Err(failure) = self.open().await else {
            return Ok(self.contents.clone().unwrap_or(file));
        };
        self.checks_at = Instant::now() + RETRY_PAUSE.min(self.keys.check_interval());
        let is_first_failure = self.failure.is_none();
        self.failure = Some(failure.clone());
        if is_first_failure || file.spares.len() >= SPARES_MAX {
            return Err(failure);
        }

        // This fails while the service fails altogether.
        let (id, key) = self.keys.create(&self.disk, &mut self.new_key).await?;
        if self.open().await.is_ok() {
            // The service has just come back. The new key wraps nothing.
            self.keys.destroy(&self.disk, &id).await?;
            return Ok(self.contents.clone().unwrap_or(file));
        }
        tracing::warn!(
            %failure,
            "cannot get the cluster key; creating an additional key"
        );
        let with_spares = KeyRingFile {
            spares: wrappings(&file),
            ..file
        };
        Ok(self.wrap_anew(with_spares, ring, (id, key)))
    }
}

#[cfg(test)]
mod tests;
