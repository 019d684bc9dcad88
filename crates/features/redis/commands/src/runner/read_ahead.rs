//! Goes on with a read that has missed a key in memory, and is therefore discarded. Its view notes
//! each further miss, so the disk can read for all of the request's clients at once.

use bytes::Bytes;
use cirrus_kv::Transaction;
use cirrus_proto::v1::RedisUnit;

use super::{RequestRun, Runner};
use crate::context::{ELEMENT_WORK, KEY_WORK};
use crate::{Context, Kind, Result, request, table};

impl<S> Runner<S> {
    /// Makes the reads of these units, and drops their results. They all share the limit on one
    /// unit's work, and the rest of the request's time.
    #[cold]
    pub(super) fn read_ahead(
        &mut self,
        run: &RequestRun<'_>,
        units: &[RedisUnit],
        transaction: &mut Transaction<'_>,
    ) {
        let Some(first_unit) = units.first() else {
            return;
        };
        let mut context = run.context_for(first_unit, &mut self.cursors, transaction);
        for unit in units {
            context.prefix = run.prefix.clone();
            if read_commands(&mut context, unit.commands.clone()).is_err() {
                return;
            }
        }
    }
}

/// Fails at a limit, or at a malformed command. Other errors are left to the run that counts.
fn read_commands(context: &mut Context<'_, '_>, mut commands: Bytes) -> Result<()> {
    while !commands.is_empty() {
        context.spend(KEY_WORK + request::announced_words(&commands) * ELEMENT_WORK)?;
        let words = request::take(&mut commands)?;
        let spec = table::find(&words)?;

        // A command would stop at the first of its keys that it misses.
        let mut has_all_keys = true;
        let mut has_collection = false;
        for key in spec.keys_of(&words) {
            context.spend(KEY_WORK)?;
            match context.get(key) {
                Ok(value) => {
                    has_collection |= value.is_some_and(|value| value.collection.is_some())
                }
                Err(_) => has_all_keys = false,
            }
        }

        // Only the command knows which pages of a collection it needs.
        if has_all_keys && has_collection && spec.kind == Kind::Read {
            let _ = context.call(spec, &words);
        }
    }
    Ok(())
}
