//! What stays the same when a command is evaluated again, for whatever reason.

use cirrus_kv::{Transaction, describe};
use cirrus_platform::chance::Seed;
use cirrus_proto::internal::v1::Command;
use cirrus_proto::internal::v1::command::Kind;

/// What all runs of one command share.
#[derive(Clone, Copy, Default)]
pub(crate) struct Runs {
    /// `None` before the first run, and if the command cannot draw random numbers.
    pub(crate) seed: Option<Seed>,
    has_run: bool,
}

impl Runs {
    /// Prepares the transaction of the command's next run.
    #[inline]
    pub(crate) fn begin(&mut self, command: &Command, transaction: &mut Transaction<'_>) {
        if self.seed.is_none() {
            self.seed = first_seed(command);
        }
        transaction.set_seed(self.seed);

        let has_run_as_query = matches!(command.kind, Some(Kind::ReadCall(_)));
        if self.has_run || has_run_as_query {
            transaction.mark_repeated();
        }
        self.has_run = true;
    }
}

/// Returns the seed for a client's command that can draw random numbers. The evaluator keeps those
/// of timers, messages and schedules, which may take several commands.
#[inline]
fn first_seed(command: &Command) -> Option<Seed> {
    if let Some(Kind::ReadCall(call)) = &command.kind
        && let Some(seed_of_query) = Seed::from_slice(&call.seed)
    {
        return Some(seed_of_query);
    }
    describe(command).properties().needs_seed.then(Seed::draw)
}
