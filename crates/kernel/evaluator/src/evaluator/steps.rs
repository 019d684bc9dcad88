//! The steps that each command passes: its caller's rights and share, its request id, its own code,
//! and the checks of its writes.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::Guard;
use cirrus_auth::{Action, Policy, Resource, needs};
use cirrus_catalog::{CATALOG_SHARD, CATALOG_WAIT};
use cirrus_kv::sessions::{self, Admission};
use cirrus_kv::{Cost, Deferral, Properties, Savepoint, Transaction, describe};
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Caller, Command, Reply, reply};
use cirrus_proto::{Failure, Principal, Reason};
use cirrus_replication::{Attempt, Outcome};

use super::{ShardEvaluator, failure_reply, without_procedure};
use crate::features::{databases_of, not_attached};
use crate::quotas::Claim;

/// A client whose command has been admitted.
#[derive(Clone, Copy)]
struct Client<'c> {
    caller: &'c Caller,
    claim: Claim<'c>,
    /// Whether it is charged its processor time, and not the bytes that it reads.
    is_measured: bool,
}

impl ShardEvaluator {
    /// Evaluates a command whose transaction is still at `start`.
    #[inline]
    pub(super) fn take_steps(
        &mut self,
        command: &Command,
        transaction: &mut Transaction<'_>,
        attempt: Attempt,
        start: Savepoint,
    ) -> Outcome {
        let properties = describe(command).properties();
        self.check_shard(&properties)?;
        for feature in &mut self.features {
            feature.begin_run(command, transaction, attempt)?;
        }
        if self.brings_rights(command) {
            return self.run_once(command, None, transaction, start);
        }

        let policy = self.required_policy(transaction)?;
        let client = self.admit(command, properties.cost, &policy, transaction, attempt)?;
        let mut evaluated = self.run_once(command, client, transaction, start)?;

        if !checks_own_writes(command)
            && let Err(failure) = self.accept_writes(command, &policy, transaction, start)
        {
            return refuse(command, failure, transaction, start);
        }

        if let Some(Client { caller, claim, .. }) = client {
            let is_written = true;
            self.node
                .shares
                .charge_bytes(claim, transaction.write_set_bytes(), is_written);
            redact(command, caller, &policy, &mut evaluated.reply);
        }
        Ok(evaluated)
    }

    #[inline]
    fn check_shard(&self, properties: &Properties) -> Result<(), Failure> {
        if properties.shards.include(self.shard_id) {
            return Ok(());
        }
        Err(Failure::internal(format!(
            "shard {} does not support this command; check that all nodes run the same Cirrus \
             version, and otherwise report this as a bug",
            self.shard_id
        )))
    }

    /// Whether a command is how rights and keys reach a shard, and so must not wait for them.
    #[inline]
    fn brings_rights(&self, command: &Command) -> bool {
        let is_about_catalog =
            self.shard_id == CATALOG_SHARD || matches!(command.kind, Some(Kind::RequireCatalog(_)));
        is_about_catalog && matches!(command.principal(), Principal::Cluster)
    }

    /// Returns a policy that is as new as the shard's log requires. Only the shard's own thread may
    /// wait for it, so the command moves there if this node's catalog lags.
    #[inline]
    fn required_policy(
        &self,
        transaction: &Transaction<'_>,
    ) -> Result<Guard<Arc<Policy>>, Failure> {
        let is_thread_shared = transaction.is_thread_shared();
        let wait = if is_thread_shared {
            Duration::ZERO
        } else {
            CATALOG_WAIT
        };
        match self.node.rights.for_command(transaction.head(), wait) {
            Err(failure) if failure.reason == Reason::NotReady && is_thread_shared => {
                Err(transaction.defer(Deferral::OwnThread))
            }
            outcome => outcome,
        }
    }

    /// Checks a client's rights and debt. Returns `None` for the cluster's own commands.
    #[inline]
    fn admit<'c>(
        &self,
        command: &'c Command,
        cost: Cost,
        policy: &Policy,
        transaction: &Transaction<'_>,
        attempt: Attempt,
    ) -> Result<Option<Client<'c>>, Failure> {
        let Principal::Client(caller) = command.principal() else {
            return Ok(None);
        };
        self.node
            .rights
            .check_quietly(policy, caller, |check| needs::of_command(command, check))?;

        let claim = Claim::of_command(command);
        let is_measured = is_measured(cost, transaction);
        if is_measured && !is_exempt_from_debt(command, transaction, attempt) {
            self.node.shares.check_debt(claim)?;
        }
        Ok(Some(Client {
            caller,
            claim,
            is_measured,
        }))
    }

    /// Runs a command, and stores its reply under its request id. If that id was answered before,
    /// returns the first reply instead. A dry run ignores its id.
    fn run_once(
        &mut self,
        command: &Command,
        client: Option<Client<'_>>,
        transaction: &mut Transaction<'_>,
        start: Savepoint,
    ) -> Outcome {
        let is_dry_run = matches!(&command.kind, Some(Kind::Call(request)) if request.dry_run);
        if !is_dry_run && let Some(reply) = self.first_reply(command, transaction)? {
            return Ok(without_procedure(*reply));
        }

        let outcome = match client {
            Some(client) if client.is_measured => {
                let shares = self.node.shares.clone();
                shares.measure(client.claim, || self.run(command, transaction))
            }
            _ => self.run(command, transaction),
        };
        // What the command has read is charged even if it fails.
        if let Some(client) = client
            && !client.is_measured
        {
            let is_written = false;
            self.node
                .shares
                .charge_bytes(client.claim, transaction.read_bytes(), is_written);
        }

        match outcome {
            _ if is_dry_run => outcome,
            Ok(evaluated) => {
                if self.uses_request_id(command, &evaluated.reply, transaction) {
                    sessions::remember(transaction, command, &evaluated.reply)?;
                }
                Ok(evaluated)
            }
            Err(failure) if failure.reason == Reason::SchemaUpgradeFailed => {
                self.record_upgrade_failure(failure, transaction, start)
            }
            Err(failure) => refuse(command, failure, transaction, start),
        }
    }

    /// Returns the reply that the command's request id has got before, if it has.
    #[inline]
    fn first_reply(
        &self,
        command: &Command,
        transaction: &mut Transaction<'_>,
    ) -> Result<Option<Box<Reply>>, Failure> {
        match sessions::admit(transaction, command) {
            Ok(Admission::New) => Ok(None),
            Ok(Admission::Repeat(reply)) => Ok(Some(reply)),
            Err(failure) => {
                if sessions::is_out_of_order(&failure) {
                    self.node.shares.refund(Claim::of_command(command));
                }
                Err(failure)
            }
        }
    }

    /// Whether a command's reply is to be stored under its request id, if it has one.
    #[inline]
    fn uses_request_id(
        &self,
        command: &Command,
        reply: &Reply,
        transaction: &Transaction<'_>,
    ) -> bool {
        // A failure in the response counts like one that is returned as an error: see `refuse`.
        if let Some(reply::Kind::Call(response)) = &reply.kind
            && let Some(failure) = &response.failure
        {
            return Reason::parse(&failure.reason).is_some_and(Reason::depends_on_data);
        }

        let mut features = self.features.iter();
        !features.any(|feature| feature.leaves_id_unused(command, reply, transaction))
    }

    /// Stores only that a database could not be upgraded to its schema. The request's id stays
    /// unused, so that the client can repeat the request after the schema is fixed.
    #[cold]
    fn record_upgrade_failure(
        &mut self,
        failure: Failure,
        transaction: &mut Transaction<'_>,
        start: Savepoint,
    ) -> Outcome {
        transaction.rollback_to(start);
        let databases = databases_of(&mut self.features).ok_or_else(not_attached)?;
        databases.record_upgrade_failure(transaction, &failure)?;
        Ok(without_procedure(failure_reply(failure)))
    }
}

/// Whether a command has had each handler's writes checked, since it must record a refusal.
#[inline]
fn checks_own_writes(command: &Command) -> bool {
    matches!(
        command.kind,
        Some(Kind::RunTimer(_) | Kind::DeliverMessages(_))
    )
}

/// Ends a command that has failed. A failure that depends on the data replaces the command's writes
/// since `start`, and becomes the reply to the request id. Otherwise a delayed copy could take
/// effect after the client was told of the refusal.
#[cold]
fn refuse(
    command: &Command,
    failure: Failure,
    transaction: &mut Transaction<'_>,
    start: Savepoint,
) -> Outcome {
    let stores_refusals = describe(command).properties().stores_refusals;
    let has_id = sessions::request_id(command).is_some();
    if !stores_refusals || !has_id || !failure.reason.depends_on_data() {
        return Err(failure);
    }

    transaction.rollback_to(start);
    let reply = failure_reply(failure);
    sessions::remember(transaction, command, &reply)?;
    Ok(without_procedure(reply))
}

/// Removes what a reply shows of keys that its caller may change, but not read.
#[inline]
fn redact(command: &Command, caller: &Caller, policy: &Policy, reply: &mut Reply) {
    let may_read = |key: &[u8]| {
        let decision = policy.decide(caller, Action::Read, &Resource::Key(key));
        decision.allowed
    };
    if let Some(reply) = &mut reply.kind {
        describe(command).redact(reply, &may_read);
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
fn is_measured(cost: Cost, transaction: &Transaction<'_>) -> bool {
    match cost {
        Cost::Procedure | Cost::Sql => true,
        Cost::Values(_) => !transaction.is_thread_shared(),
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
