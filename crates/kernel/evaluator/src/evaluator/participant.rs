//! Lock and Unlock, together with what the engine does not know about the locked users: their keys
//! and their quotas.

use cirrus_encryption::KeyRing;
use cirrus_kv::transactions::participant;
use cirrus_kv::{Transaction, effect};
use cirrus_proto::Failure;
use cirrus_proto::cipher::{is_sealed, no_cipher};
use cirrus_proto::internal::v1::{Effect, Lock, Unlock, Unlocked, reply};
use cirrus_replication::{Evaluated, Outcome};

use super::{ShardEvaluator, evaluated};

impl ShardEvaluator {
    /// Locks users for another shard's transaction, once the features allow that. The reply has
    /// each user's stored bytes, for the quota check, and its key generation, which is how often it
    /// has been erased.
    pub(super) fn lock(
        &mut self,
        command: &Lock,
        transaction: &mut Transaction<'_>,
    ) -> Result<reply::Kind, Failure> {
        for feature in &mut self.features {
            feature.check_lock(command, transaction)?;
        }

        // The key ring is taken before the values are read. If a user is erased in between, the
        // transaction's own shard sees an old generation, and begins again.
        let ring = self.node.rights.keys().ring()?;
        let token = rand::random::<u64>().max(1);
        let mut locked = participant::lock(command, token, transaction)?;

        for user in &mut locked.users {
            user.stored_bytes = self.node.stored.of_user(self.shard_id, &user.name);
            user.generation = ring
                .as_ref()
                .map_or(0, |ring| ring.generation(ring.leaf(&user.name)));
        }
        Ok(reply::Kind::Locked(locked))
    }

    /// Releases the locks of another shard's transaction. Applies its writes, if it has committed.
    pub(super) fn unlock(&self, command: &Unlock, transaction: &mut Transaction<'_>) -> Outcome {
        let ring = self.node.rights.keys().ring()?;
        let open = |write: &Effect| unseal(ring.as_deref(), write);
        participant::unlock(command, open, transaction)?;

        let unlocked = Unlocked {
            clock_ms: transaction.now_ms(),
        };
        let procedure = command
            .origin
            .as_ref()
            .map(|origin| (origin.procedure.clone(), origin.library_version));
        Ok(Evaluated {
            procedure,
            ..evaluated(reply::Kind::Unlocked(unlocked))
        })
    }
}

/// Returns a write with its plain value, or `None` if its user has been erased.
fn unseal(ring: Option<&KeyRing>, write: &Effect) -> Result<Option<Effect>, Failure> {
    let sealed = match effect::value_after(write) {
        Some(value) if is_sealed(value) => value,
        _ => return Ok(Some(write.clone())),
    };

    let ring = ring.ok_or_else(no_cipher)?;
    let Some(plain) = ring.open(write.table(), &write.key, sealed)? else {
        return Ok(None);
    };
    Ok(Some(effect::put(write.table(), write.key.clone(), plain)))
}
