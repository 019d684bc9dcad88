//! Decides which keys a call may access.

use cirrus_proto::routing::{key_of_user, routing_key};
use cirrus_proto::v1::{SlotRange, SqlDatabase};
use cirrus_proto::{Failure, Reason};

/// Decides which keys a call may access: only those of its shard, and perhaps only some of these.
pub trait KeyScope {
    /// Fails with [`Reason::CrossShard`] if the key belongs to another shard, or if the call may not read it.
    fn check(&self, key: &[u8]) -> Result<(), Failure>;

    /// Fails if the call may read the key, but not change it.
    fn check_write(&self, key: &[u8]) -> Result<(), Failure>;

    /// Whether a scan shows a key of the shard.
    fn shows(&self, _key: &[u8]) -> bool {
        true
    }

    /// Fails if the call may not use the stash, which all users of the shard share.
    fn check_stash(&self) -> Result<(), Failure> {
        Ok(())
    }

    /// Like [`KeyScope::check`], but for a database.
    fn check_database(&self, database: &SqlDatabase, _writes: bool) -> Result<(), Failure> {
        let user = &database.user;
        self.check(&key_of_user(user)).map_err(|failure| {
            let user = String::from_utf8_lossy(user);
            let message = format!("the databases of user {user:?} are those of another shard: {}", failure.message);
            Failure { message, ..failure }.with("user", user)
        })
    }
}

impl<F: Fn(&[u8]) -> Result<(), Failure>> KeyScope for F {
    fn check(&self, key: &[u8]) -> Result<(), Failure> {
        self(key)
    }

    fn check_write(&self, _key: &[u8]) -> Result<(), Failure> {
        Ok(())
    }
}

/// Allows only the keys of one shard of a cluster.
#[derive(Clone, Copy, Debug)]
pub struct ShardScope<'a> {
    shard_id: u32,
    slots: SlotRange,
    /// The call's routing key, which is the part of its key that determines the shard; `None` if that is another shard. Most keys that a
    /// call uses have the same routing key, so they need no further check.
    routing_key: Option<&'a [u8]>,
}

impl<'a> ShardScope<'a> {
    /// Allows the keys of shard `shard_id`, which has these slots. `key` is the call's key.
    pub fn new(shard_id: u32, slots: SlotRange, key: &'a [u8]) -> Self {
        ShardScope { shard_id, slots, routing_key: slots.has_key(key).then(|| routing_key(key)) }
    }
}

impl KeyScope for ShardScope<'_> {
    fn check(&self, key: &[u8]) -> Result<(), Failure> {
        if self.routing_key == Some(routing_key(key)) || self.slots.has_key(key) {
            return Ok(());
        }
        let (key, tag) = (String::from_utf8_lossy(key), String::from_utf8_lossy(routing_key(key)));
        Err(Failure::new(
            Reason::CrossShard,
            format!(
                "key {key:?} is in another shard (by the hash of {tag:?}), the call runs in shard {}; give keys that belong \
                 together one {{tag}}",
                self.shard_id
            ),
        )
        .with("key", key))
    }

    fn check_write(&self, _key: &[u8]) -> Result<(), Failure> {
        Ok(())
    }
}
