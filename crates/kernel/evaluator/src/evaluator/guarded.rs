//! What surrounds a data shard's command: the caller's rights, its share of the node, and the
//! users' quotas.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::Guard;
use cirrus_auth::{Action, Policy, Resource, needs};
use cirrus_catalog::CATALOG_WAIT;
use cirrus_kv::{Cost, Transaction, describe};
use cirrus_proto::internal::v1::Command;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::{Principal, Reason};
use cirrus_replication::{Attempt, Deferral, Outcome, Stopped, ThreadKind};

use super::{ShardEvaluator, end_stopped};
use crate::quotas::Claim;

impl ShardEvaluator {
    /// Runs a command if its caller may send it, and charges it. The cluster's own commands only
    /// wait for the rights and the keys. The writes of both are checked.
    pub(super) fn run_guarded(
        &mut self,
        command: &Command,
        transaction: &mut Transaction<'_>,
        attempt: Attempt,
    ) -> Outcome {
        let thread = attempt.thread;
        let policy = self.required_policy(transaction, thread)?;
        let Principal::Client(caller) = command.principal() else {
            return self.run_own(command, &policy, transaction, thread);
        };
        self.rights
            .check_quietly(&policy, caller, |check| needs::of_command(command, check))?;

        let claim = Claim::of_command(command);
        let before = transaction.savepoint();
        let mut evaluated = if is_measured(command, thread) {
            self.run_measured(command, claim, transaction, attempt)?
        } else {
            // What the command has read is charged even if it fails.
            let outcome = self.run_unguarded(command, transaction, thread);
            self.shares
                .charge_bytes(claim, transaction.read_bytes(), false);
            outcome?
        };

        if let Err(stopped) = self.accept_writes(command, &policy, transaction, before) {
            return end_stopped(command, stopped, transaction, before);
        }
        self.shares
            .charge_bytes(claim, transaction.write_set_bytes(), true);

        // A caller may have the right to change a key, but not to read it.
        if let Some(reply) = &mut evaluated.reply.kind {
            let may_read = |key: &[u8]| {
                let decision = policy.decide(caller, Action::Read, &Resource::Key(key));
                decision.allowed
            };
            describe(command).redact(reply, &may_read);
        }
        Ok(evaluated)
    }

    /// Runs one of the cluster's own commands.
    fn run_own(
        &mut self,
        command: &Command,
        policy: &Policy,
        transaction: &mut Transaction<'_>,
        thread: ThreadKind,
    ) -> Outcome {
        let before = transaction.savepoint();
        let evaluated = self.run_unguarded(command, transaction, thread)?;

        // A timer has had its handler's writes checked, since it must record a refusal.
        let is_checked = matches!(
            command.kind,
            Some(Kind::RunTimer(_) | Kind::DeliverMessages(_))
        );
        if !is_checked
            && let Err(stopped) = self.accept_writes(command, policy, transaction, before)
        {
            return end_stopped(command, stopped, transaction, before);
        }
        Ok(evaluated)
    }

    /// Returns a policy that is as new as the shard's log requires. Only the shard's own thread may
    /// wait for it, so the command moves there if this node's catalog lags.
    #[inline]
    fn required_policy(
        &self,
        transaction: &Transaction<'_>,
        thread: ThreadKind,
    ) -> Result<Guard<Arc<Policy>>, Stopped> {
        let wait = match thread {
            ThreadKind::Own => CATALOG_WAIT,
            ThreadKind::Shared => Duration::ZERO,
        };
        match self.rights.for_command(transaction.head(), wait) {
            Ok(policy) => Ok(policy),
            Err(failure) if failure.reason == Reason::NotReady && thread == ThreadKind::Shared => {
                Err(Deferral::OwnThread.into())
            }
            Err(failure) => Err(failure.into()),
        }
    }

    /// Runs a command unless its caller is in debt, and charges its processor time.
    #[inline]
    fn run_measured(
        &mut self,
        command: &Command,
        claim: Claim<'_>,
        transaction: &mut Transaction<'_>,
        attempt: Attempt,
    ) -> Outcome {
        if !is_exempt_from_debt(command, transaction, attempt) {
            self.shares.check_debt(claim)?;
        }

        let thread = attempt.thread;
        let shares = self.shares.clone();
        shares.measure(claim, || self.run_unguarded(command, transaction, thread))
    }
}

/// Whether a command may run although its caller is in debt. That holds for a run that continues
/// earlier ones: if it were refused for their debt, the call would start over, and never finish.
///
/// It does not hold for a command that has merely waited for a lock. Otherwise a user could line up
/// slow commands behind its own SQL transaction, and have all of them run.
#[inline]
fn is_exempt_from_debt(command: &Command, transaction: &Transaction<'_>, attempt: Attempt) -> bool {
    attempt.is_prepared
        || transaction.is_across_shards()
        || matches!(command.kind, Some(Kind::ReadCall(_)))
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

#[cfg(test)]
mod tests {
    use cirrus_kv::MemoryShard;
    use cirrus_proto::v1::CallRequest;

    use super::*;

    #[test]
    fn a_call_that_has_only_waited_is_still_checked_for_debt() {
        let shard = MemoryShard::default();
        let mut transaction = shard.begin();
        transaction.mark_repeated();
        let call = Command::own(Kind::Call(CallRequest::default()));

        let after_wait = Attempt {
            thread: ThreadKind::Own,
            is_prepared: false,
            may_yield: true,
            prefetched_bytes: 0,
        };
        assert!(!is_exempt_from_debt(&call, &transaction, after_wait));

        let after_preparation = Attempt {
            is_prepared: true,
            ..after_wait
        };
        assert!(is_exempt_from_debt(&call, &transaction, after_preparation));
    }
}
