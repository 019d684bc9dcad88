//! Connects a call to the attached databases. A call that uses none never reaches them.

use std::time::Duration;

use cirrus_catalog::Found;
use cirrus_kv::Transaction;
use cirrus_lua::{SqlDatabases, SqlOutcome, SqlRequest};

use crate::features::{AttachedDatabases, not_attached};

/// One call's access to databases.
pub(super) struct CallDatabases<'a> {
    engine: AttachedDatabases<'a>,
    found: &'a Found,
    was_used: bool,
}

impl<'a> CallDatabases<'a> {
    pub(super) fn new(engine: AttachedDatabases<'a>, found: &'a Found) -> Self {
        CallDatabases {
            engine,
            found,
            was_used: false,
        }
    }

    /// Whether the call has used any database.
    pub(super) fn was_used(&self) -> bool {
        self.was_used
    }
}

impl SqlDatabases for CallDatabases<'_> {
    fn run(&mut self, transaction: &mut Transaction<'_>, request: SqlRequest<'_>) -> SqlOutcome {
        let Some(engine) = &mut self.engine else {
            return SqlOutcome {
                results: Err(not_attached()),
                upgrade: Duration::ZERO,
            };
        };

        if !self.was_used {
            self.was_used = true;
            engine.begin_call();
        }
        engine.run_for_call(self.found, transaction, request)
    }
}
