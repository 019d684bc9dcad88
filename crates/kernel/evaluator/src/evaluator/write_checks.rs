//! The one place where a command's writes are checked, after its evaluation. Only the writes that
//! pass every check count towards quotas, so nothing is ever taken back.

use cirrus_auth::Policy;
use cirrus_kv::{QuotaRule, Savepoint, Transaction, describe};
use cirrus_proto::internal::v1::Command;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::{Failure, Principal};

use super::ShardEvaluator;
use crate::quotas::{Growth, growth_since};

impl ShardEvaluator {
    /// Checks what a command has written since `start`, and counts it. A check may defer the
    /// command or refuse it, and the writes must then be dropped.
    #[inline]
    pub fn accept_writes(
        &mut self,
        command: &Command,
        policy: &Policy,
        transaction: &mut Transaction<'_>,
        start: Savepoint,
    ) -> Result<(), Failure> {
        for feature in &mut self.features {
            feature.check_writes(command, transaction, start)?;
        }
        let growth = self.check_quotas(command, policy, transaction, start)?;
        if !self.cordons.is_empty() {
            self.cordons.check_writes(command, transaction, start)?;
        }

        if let Some(growth) = growth {
            self.node.stored.count(self.shard_id, &growth);
        }
        Ok(())
    }

    /// Checks the quotas on stored bytes. Returns what is to be counted, if anything is.
    fn check_quotas(
        &self,
        command: &Command,
        policy: &Policy,
        transaction: &Transaction<'_>,
        start: Savepoint,
    ) -> Result<Option<Growth>, Failure> {
        if !policy.has_byte_quotas() || transaction.is_discarded() {
            return Ok(None);
        }
        let rule = describe(command).properties().quota_rule;
        if rule == QuotaRule::EnforcedForClients
            && matches!(command.principal(), Principal::Cluster)
        {
            return Ok(None);
        }

        let growth = growth_since(policy, transaction, start)?;
        if let Some(Kind::Call(call)) = &command.kind
            && let Principal::Client(caller) = command.principal()
            && caller.is_guest
            && let Some(guest) = caller.end_user()
        {
            self.node.stored.check_guest_call(
                self.shard_id,
                policy,
                guest,
                call,
                &growth,
                transaction,
            )?;
        }
        if rule != QuotaRule::CountedOnly {
            self.node.stored.check(self.shard_id, &growth)?;
        }
        Ok(Some(growth))
    }
}
