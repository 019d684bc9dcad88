//! The directory with a process's certificate. The names are those of a Kubernetes secret, so that
//! one can be mounted as it is.
//!
//! | file | contents, as PEM |
//! | --- | --- |
//! | `ca.crt` | the trusted authorities |
//! | `tls.crt` | the own certificate, followed by intermediate ones; a client may have none |
//! | `tls.key` | its private key |
//! | `ca.key` | the first authority's private key, until the cluster has stored it |

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use cirrus_proto::internal::v1::StoredAuthority;
use cirrus_proto::v1::IssuedCertificate;
use rcgen::KeyPair;

use crate::{Authority, NewKey, invalid};

const AUTHORITIES: &str = "ca.crt";
const CHAIN: &str = "tls.crt";
const KEY: &str = "tls.key";
const AUTHORITY_KEY: &str = "ca.key";

/// Such a directory. It need not exist yet.
#[derive(Clone, Debug)]
pub struct Files(PathBuf);

/// The contents of the files.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct Contents {
    pub(crate) authorities: String,
    pub(crate) chain: String,
    pub(crate) keys: String,
}

impl Files {
    /// Names a directory. A client without a certificate may also name the file with the
    /// authorities itself.
    pub fn at(path: impl Into<PathBuf>) -> Files {
        Files(path.into())
    }

    /// Returns the directory's path.
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Whether the directory has a certificate.
    pub fn has_certificate(&self) -> bool {
        self.0.join(CHAIN).exists()
    }

    pub(crate) fn read(&self) -> io::Result<Contents> {
        // A client without a certificate may have named the file with the authorities.
        if self.0.is_file() {
            return Ok(Contents {
                authorities: read(&self.0)?,
                ..Contents::default()
            });
        }
        let authorities = read(&self.0.join(AUTHORITIES))?;
        if !self.has_certificate() {
            return Ok(Contents {
                authorities,
                ..Contents::default()
            });
        }
        Ok(Contents {
            authorities,
            ..self.read_without_authorities()?
        })
    }

    /// Reads only the certificate and its key.
    pub(crate) fn read_without_authorities(&self) -> io::Result<Contents> {
        Ok(Contents {
            authorities: String::new(),
            chain: read(&self.0.join(CHAIN))?,
            keys: read(&self.0.join(KEY))?,
        })
    }

    /// Stores a certificate with its key. After a crash, the files have either the old pair or the
    /// new one.
    ///
    /// # Errors
    /// Those of the file system.
    pub fn install(&self, key: &NewKey, issued: &IssuedCertificate) -> io::Result<()> {
        self.trust(&issued.authorities)?;
        if self.has_certificate() {
            // While the certificate is replaced, the key file has both keys, so that either fits.
            let old_keys = read(&self.0.join(KEY))?;
            self.replace(KEY, &format!("{}{old_keys}", key.private))?;
            self.replace(CHAIN, &issued.chain)?;
            self.replace(KEY, &key.private)
        } else {
            // The key comes first, since a certificate without it is unusable.
            self.replace(KEY, &key.private)?;
            self.replace(CHAIN, &issued.chain)
        }
    }

    /// Replaces the trusted authorities.
    ///
    /// # Errors
    /// Those of the file system.
    pub fn trust(&self, authorities: &str) -> io::Result<()> {
        self.replace(AUTHORITIES, authorities)
    }

    /// Returns the key for the first certificate, and stores it. A node that is interrupted can
    /// thus use its invitation again.
    ///
    /// # Errors
    /// Those of the file system.
    pub fn first_key(&self) -> io::Result<NewKey> {
        if let Some(stored) = read_if_there(&self.0.join(KEY))? {
            return KeyPair::from_pem(&stored)
                .map(|pair| NewKey::of(&pair))
                .map_err(invalid);
        }
        let key = NewKey::generate()?;
        self.replace(KEY, &key.private)?;
        Ok(key)
    }

    /// Stores a new cluster's authority, for the node to pass on to the catalog.
    ///
    /// # Errors
    /// Those of the file system.
    pub fn store_authority(&self, authority: &Authority) -> io::Result<()> {
        self.replace(AUTHORITY_KEY, &authority.stored().key)
    }

    /// Returns the authority that [`Self::store_authority`] has stored, if it is still here.
    ///
    /// # Errors
    /// Those of the file system; if the files are not an authority's.
    pub fn authority(&self) -> io::Result<Option<Authority>> {
        let Some(key) = read_if_there(&self.0.join(AUTHORITY_KEY))? else {
            return Ok(None);
        };
        let certificate = read(&self.0.join(AUTHORITIES))?;
        Authority::from_stored(StoredAuthority {
            certificate,
            key,
            ..Default::default()
        })
        .map(Some)
    }

    /// Removes the authority's key.
    ///
    /// # Errors
    /// Those of the file system.
    pub fn remove_authority(&self) -> io::Result<()> {
        let path = self.0.join(AUTHORITY_KEY);
        if path.exists() {
            fs::remove_file(&path).map_err(|error| with_path(&path, &error))
        } else {
            Ok(())
        }
    }

    /// Replaces a file atomically and durably. Only the owner can read a key.
    fn replace(&self, name: &str, contents: &str) -> io::Result<()> {
        let path = self.0.join(name);
        let temporary = self.0.join(format!("{name}.tmp"));
        let write = || {
            DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(&self.0)?;
            let mode = if name.ends_with(".key") { 0o600 } else { 0o644 };
            let mut file = File::options()
                .write(true)
                .create(true)
                .truncate(true)
                .mode(mode)
                .open(&temporary)?;
            file.write_all(contents.as_bytes())?;
            file.sync_all()?;
            fs::rename(&temporary, &path)?;
            File::open(&self.0)?.sync_all()
        };
        write().map_err(|error| with_path(&path, &error))
    }
}

fn with_path(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

fn read(path: &Path) -> io::Result<String> {
    fs::read_to_string(path).map_err(|error| with_path(path, &error))
}

fn read_if_there(path: &Path) -> io::Result<Option<String>> {
    match read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}
