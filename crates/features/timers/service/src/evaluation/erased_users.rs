//! Keeps a timer or a message from giving data to a user who was erased while it was waiting.
//!
//! This is checked at each run, so it does not matter whether the record was paused meanwhile, or
//! has come back through a restore or an import.

use std::sync::Arc;

use cirrus_catalog::CatalogSnapshot;
use cirrus_encryption::KeyRing;
use cirrus_evaluator::ShardEvaluator;
use cirrus_kv::tables::{owner_of, with_user_data};
use cirrus_kv::timers::Timer;
use cirrus_kv::{Savepoint, Transaction};
use cirrus_proto::{Failure, Reason};

/// The users who were erased while one timer or message was waiting.
pub(super) struct ErasedUsers<'t> {
    timer: &'t Timer,
    ring: Arc<KeyRing>,
    catalog: Arc<CatalogSnapshot>,
}

impl<'t> ErasedUsers<'t> {
    /// Returns `None` if there are no such users.
    pub(super) fn since(
        timer: &'t Timer,
        evaluator: &ShardEvaluator,
        transaction: &Transaction<'_>,
    ) -> Result<Option<Self>, Failure> {
        let Some(ring) = evaluator.node.rights.keys().ring()? else {
            return Ok(None);
        };
        let catalog = evaluator.node.required_catalog(transaction.head())?;
        if catalog.erasure_times()?.latest_ms < Some(timer.waiting_since_ms()) {
            return Ok(None);
        }
        Ok(Some(ErasedUsers {
            timer,
            ring,
            catalog,
        }))
    }

    fn contains(&self, user: &[u8]) -> Result<bool, Failure> {
        // An erasure destroys its user's own records, so an operator has imported this one.
        if user == self.timer.id.user {
            return Ok(false);
        }

        let times = self.catalog.erasure_times()?;
        let mut erased_at_ms = times.own.get(&self.ring.leaf(user));
        for former in &times.former {
            let leaf = KeyRing::leaf_with_salt(&former.salt, user);
            erased_at_ms = erased_at_ms.max(former.erased_at_ms.get(&leaf));
        }
        Ok(erased_at_ms >= Some(&self.timer.waiting_since_ms()))
    }

    /// Whether the record is a message to one of these users.
    pub(super) fn include_receiver(&self) -> Result<bool, Failure> {
        let receiver = &self.timer.id.receiver;
        Ok(!receiver.is_empty() && self.contains(receiver)?)
    }

    /// Fails if the handler, which began at `start`, has stored data of one of these users.
    /// Otherwise puts the timers and messages that it has stored under the same restriction.
    pub(super) fn check_handler(
        &self,
        transaction: &mut Transaction<'_>,
        start: Savepoint,
    ) -> Result<(), Failure> {
        let with_pages = true;
        for table in with_user_data() {
            for (key, stored) in transaction.written_after(start, table) {
                if stored.is_some()
                    && let Some(owner) = owner_of(table, key, with_pages)
                    && self.contains(&owner)?
                {
                    // The record keeps this text, which must therefore not name the user.
                    let text = "the handler writes to a user who was erased while the timer or \
                                message was waiting; make the handler skip users who do not \
                                exist, or run `cirrus proc timers delete`";
                    return Err(Failure::new(Reason::ChangeRefused, text));
                }
            }
        }
        cirrus_timer_engine::note_origin_of_written_after(transaction, start, self.timer)
    }
}
