//! Lock and Release, together with what the engine does not know about the locked users: their keys
//! and their quotas.

use cirrus_kv::transactions::participant;
use cirrus_kv::{Transaction, effect};
use cirrus_proto::Failure;
use cirrus_proto::cipher::{is_sealed, no_cipher};
use cirrus_proto::internal::v1::{Effect, Lock, Locked, Release, Released};

use crate::quotas::StoredBytes;
use crate::rights::Rights;

/// A shard that takes part in other shards' transactions.
pub(super) struct Participant<'e> {
    pub(super) shard_id: u32,
    pub(super) rights: &'e Rights,
    pub(super) stored: &'e StoredBytes,
}

impl Participant<'_> {
    pub(super) fn lock(
        &self,
        command: &Lock,
        transaction: &mut Transaction<'_>,
    ) -> Result<Locked, Failure> {
        // The key ring is taken before the values are read. If a user is erased in between, home
        // sees an old generation, and begins again.
        let ring = self.rights.keys().ring()?;
        let mut locked = participant::lock(command, rand::random::<u64>().max(1), transaction)?;
        for user in &mut locked.users {
            user.stored_bytes = self.stored.of_user(self.shard_id, &user.name);
            user.generation = ring
                .as_ref()
                .map_or(0, |ring| ring.generation(ring.leaf(&user.name)));
        }
        Ok(locked)
    }

    pub(super) fn release(
        &self,
        command: &Release,
        transaction: &mut Transaction<'_>,
    ) -> Result<Released, Failure> {
        let ring = self.rights.keys().ring()?;
        let before = transaction.savepoint();
        let open = |write: &Effect| match effect::value_after(write)
            .filter(|value| is_sealed(value))
        {
            None => Ok(Some(write.clone())),
            Some(sealed) => {
                let opened =
                    ring.as_ref()
                        .ok_or_else(no_cipher)?
                        .open(write.table(), &write.key, sealed)?;
                Ok(opened.map(|plain| effect::put(write.table(), write.key.clone(), plain)))
            }
        };
        participant::release(command, open, transaction)?;
        let policy = self.rights.policy();
        if policy.has_byte_quotas() {
            self.stored
                .count_committed(self.shard_id, &policy, transaction, before)?;
        }
        Ok(Released {
            clock_ms: transaction.now_ms(),
        })
    }
}
