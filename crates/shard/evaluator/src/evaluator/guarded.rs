//! What surrounds a data shard's command: the caller's rights, its share of the node, and the
//! users' quotas.

use std::time::Duration;

use cirrus_auth::{Action, Resource, needs};
use cirrus_catalog::CATALOG_WAIT;
use cirrus_kv::{Cost, Transaction, describe};
use cirrus_proto::internal::v1::Command;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::{Principal, Reason};
use cirrus_replication::{Attempt, Deferral, Outcome, ThreadKind};

use super::ShardEvaluator;
use crate::quotas::Claim;

impl ShardEvaluator {
    pub(super) fn run_guarded(
        &mut self,
        command: &Command,
        transaction: &mut Transaction<'_>,
        attempt: Attempt,
    ) -> Outcome {
        let thread = attempt.thread;
        let wait = if thread == ThreadKind::Own {
            CATALOG_WAIT
        } else {
            Duration::ZERO
        };
        let policy = match self.rights.for_command(transaction.head(), wait) {
            Err(failure) if failure.reason == Reason::NotReady && thread == ThreadKind::Shared => {
                return Err(Deferral::OwnThread.into());
            }
            other => other?,
        };
        let Principal::Client(caller) = command.principal() else {
            return self.run_unguarded(command, transaction, thread);
        };
        self.rights
            .check_quietly(&policy, caller, |check| needs::of_command(command, check))?;
        let claim = Claim::of_command(command);
        let before = transaction.savepoint();
        let mut evaluated = if is_measured(command, thread) {
            let shares = self.shares.clone();
            // A call that is refused for the debt of its own earlier runs would begin anew, and
            // never finish.
            let has_run =
                transaction.replay().is_some() || matches!(command.kind, Some(Kind::ReadCall(_)));
            if !attempt.is_prepared && !has_run {
                shares.check_debt(claim)?;
            }
            shares.measure(claim, || self.run_unguarded(command, transaction, thread))?
        } else {
            let outcome = self.run_unguarded(command, transaction, thread);
            self.shares
                .charge_bytes(claim, transaction.read_bytes(), false);
            outcome?
        };
        if policy.has_byte_quotas() && !transaction.is_discarded() {
            self.stored
                .count(self.shard_id, &policy, transaction, before)?;
        }
        self.shares
            .charge_bytes(claim, transaction.write_set_bytes(), true);
        if let Some(reply) = &mut evaluated.reply.kind {
            describe(command).redact(reply, &|key| {
                policy
                    .decide(caller, Action::Read, &Resource::Key(key))
                    .allowed
            });
        }
        Ok(evaluated)
    }
}

/// Whether a command is charged its processor time. The others are so brief that measuring would
/// cost too much.
fn is_measured(command: &Command, thread: ThreadKind) -> bool {
    match describe(command).properties().cost {
        Cost::Procedure | Cost::Sql => true,
        Cost::Values(_) => thread == ThreadKind::Own,
        Cost::Small | Cost::Long => false,
    }
}
