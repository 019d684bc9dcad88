//! Runs a command that only reads, outside its shard's executor, and so without a log entry.

use cirrus_auth::needs;
use cirrus_kv::transactions::{Clocks, Footprint, Interruption, Isolation, Needs, RemoteData};
use cirrus_kv::{ShardHead, Transaction, View, describe, split};
use cirrus_platform::chance::Seed;
use cirrus_proto::internal::v1::{Command, reply};
use cirrus_proto::limits::Limits;
use cirrus_proto::v1::ReadConsistency;
use cirrus_proto::{Failure, Principal, Reason};
use cirrus_replication::{MissedKeys, Shard, ShardClock, is_final};
use tokio::time::Instant;

use crate::context::NodeContext;
use crate::features::Attachments;
use crate::quotas::Claim;
use crate::rights::Rights;

/// How a read's run outside the executor has ended, unless the request has failed.
pub enum ReadRun {
    /// It has its answer.
    Done(reply::Kind),
    /// It has met locks on these users of its home shard.
    Blocked(Footprint),
    /// It has missed data of other shards.
    Incomplete(Needs),
    /// Only the shard's executor can run it.
    NeedsExecutor,
}

/// One run of such a command, on the leader of its home shard.
pub struct CommandRead<'a> {
    pub(super) context: &'a NodeContext,
    /// The command, whose rights have been checked.
    pub command: &'a Command,
    pub(super) seed: Option<Seed>,
    pub(super) limits: &'a Limits,
    pub(super) shard_id: u32,
    pub(super) clock: &'a ShardClock,
    /// The home shard's state.
    pub(super) view: &'a dyn View,
    /// What the view has not found in memory; `None` if it waits for the disk.
    pub(super) missed: Option<&'a MissedKeys>,
    /// The head that is stored in the home shard's state.
    pub head: ShardHead,
    /// What was fetched from other shards; `None` in a first run, which only sees its own.
    pub(super) remote: Option<&'a RemoteData>,
    /// The earliest clock that one of those shards has stored, in Unix milliseconds.
    pub(super) remote_clock_ms: Option<u64>,
}

/// Checks a command against rights that are at least as new as its shard requires.
pub async fn check_rights(
    rights: &Rights,
    shard: &Shard,
    command: &Command,
    deadline: Instant,
) -> Result<(), Failure> {
    let policy = rights
        .for_read(shard, ReadConsistency::Linearizable, deadline)
        .await?;
    if let Principal::Client(caller) = command.principal() {
        rights.check_quietly(&policy, caller, |check| needs::of_command(command, check))?;
    }
    Ok(())
}

impl CommandRead<'_> {
    /// Offers the command to each feature, until one runs it.
    pub(super) fn run_in_feature(&self, attachments: &Attachments) -> ReadRun {
        for feature in &attachments.features {
            if let Some(run) = feature.try_as_read(self) {
                return run;
            }
        }
        ReadRun::NeedsExecutor
    }

    /// Lets `work` evaluate the command, in a transaction that refuses writes, and charges it.
    pub fn run(
        &self,
        work: impl FnOnce(&mut Transaction<'_>) -> Result<reply::Kind, Failure>,
    ) -> Result<ReadRun, Failure> {
        let mut head = self.head;
        split::check_slots(self.command, &head)?;
        head.advance_to(self.clock.now());

        // Only a transaction knows what to do about clocks that are far apart.
        let uses_other_shards = self.remote_clock_ms.is_some();
        if uses_other_shards && !self.clock.is_followed_everywhere(head.clock_ms) {
            return Ok(ReadRun::NeedsExecutor);
        }

        let shard_slots = self.context.catalog.slots_of(self.shard_id, &head)?;
        let scope = describe(self.command).scope();
        let mut isolation = Isolation::new(self.view, &head, shard_slots, scope);
        if let Some(remote) = self.remote {
            isolation = isolation.with_remote(remote, Clocks::Shared);
        }
        let mut transaction = Transaction::isolated(&isolation, head, self.limits);
        transaction.set_read_only(true);
        transaction.set_seed(self.seed);
        if let Some(missed) = self.missed {
            transaction.set_scheduling(missed);
        }
        let remote_clock_ms = self.remote_clock_ms.unwrap_or(u64::MAX);
        transaction.set_durable_clock(self.head.clock_ms.min(remote_clock_ms));
        if self.remote.is_some() {
            transaction.mark_repeated();
        }

        let claim = Claim::of_command(self.command);
        let shares = &self.context.shares;
        let (answer, cpu) = shares.measure_and_report(claim, || work(&mut transaction));

        // A call that was killed must not run again.
        let reason = answer.as_ref().err().map(|failure| failure.reason);
        if reason != Some(Reason::CallKilled) {
            match isolation.take_interruption() {
                Some(Interruption::Blocked(blocked)) => {
                    return Ok(ReadRun::Blocked(blocked.footprint));
                }
                Some(Interruption::Incomplete(mut needs)) => {
                    needs.cpu = cpu;
                    return Ok(ReadRun::Incomplete(needs));
                }
                None => {}
            }
        }

        if transaction.relies_on_clock() && !reason.is_some_and(is_final) {
            return Ok(ReadRun::NeedsExecutor);
        }
        Ok(ReadRun::Done(answer?))
    }
}
