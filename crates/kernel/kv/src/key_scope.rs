//! Decides which keys a call may access.

use cirrus_proto::Failure;
use cirrus_proto::routing::key_of_user;
use cirrus_proto::v1::{SqlDatabase, SqlStatement};

use crate::transactions::Reach;

/// Decides which keys a call may access. It is asked before a key is read, so a key that it refuses
/// is never locked.
pub trait KeyScope {
    /// Fails if the call may not read the key.
    fn check(&self, key: &[u8]) -> Result<(), Failure>;

    /// Fails if the call may read the key, but not change it.
    fn check_write(&self, _key: &[u8]) -> Result<(), Failure> {
        Ok(())
    }

    /// Returns whose keys a scan must look at.
    fn reach(&self) -> Reach<'_> {
        Reach::Cluster
    }

    /// Fails if a scan asks for other users' keys, and could not show any of them. Its result would
    /// look complete.
    fn check_scan(&self, _start: &[u8], _end: Option<&[u8]>) -> Result<(), Failure> {
        Ok(())
    }

    /// Whether a scan shows a key.
    fn shows(&self, _key: &[u8]) -> bool {
        true
    }

    /// Notes that the call has asked who its caller is.
    fn note_caller_read(&self) {}

    /// Fails if the call may not use the stash, which all users share.
    fn check_stash(&self) -> Result<(), Failure> {
        Ok(())
    }

    /// Fails unless the call may read and change all of a user's data.
    fn check_whole_user(&self, user: &[u8]) -> Result<(), Failure> {
        let key = key_of_user(user);
        self.check(&key)?;
        self.check_write(&key)
    }

    /// Like [`KeyScope::check`], but for a database.
    fn check_database(&self, database: &SqlDatabase, _writes: bool) -> Result<(), Failure> {
        self.check(&key_of_user(&database.user))
    }

    /// Fails if the call may use the database, but not with these statements.
    fn check_statements(
        &self,
        _database: &SqlDatabase,
        _statements: &[SqlStatement],
    ) -> Result<(), Failure> {
        Ok(())
    }
}

impl<F: Fn(&[u8]) -> Result<(), Failure>> KeyScope for F {
    fn check(&self, key: &[u8]) -> Result<(), Failure> {
        self(key)
    }
}

/// Allows all keys and databases, as a cluster without roles does.
#[derive(Clone, Copy, Debug)]
pub struct AnyKey;

impl KeyScope for AnyKey {
    fn check(&self, _key: &[u8]) -> Result<(), Failure> {
        Ok(())
    }

    fn check_database(&self, _database: &SqlDatabase, _writes: bool) -> Result<(), Failure> {
        Ok(())
    }
}
