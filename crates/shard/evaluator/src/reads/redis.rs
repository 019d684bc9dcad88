//! Answers Redis's reads from the leader's applied state, so that they need no log entry.

use cirrus_auth::needs;
use cirrus_kv::transactions::{Interruption, Isolation};
use cirrus_kv::{Transaction, describe, split};
use cirrus_platform::chance::Seed;
use cirrus_proto::internal::v1::{Command, RedisExecute, reply};
use cirrus_proto::limits::Limits;
use cirrus_proto::v1::ReadConsistency;
use cirrus_proto::{Failure, Principal, Reason};
use cirrus_redis_commands::RunMode;
use cirrus_replication::{BriefView, Shard};
use tokio::time::Instant;

use super::across_shards::ReadRun;
use crate::calls::CallContext;
use crate::quotas::Claim;
use crate::redis::{Runner, run};

/// Runs a request on the leader's state in memory. The executor must run it if it writes, fails,
/// meets a lock, or needs time or the disk.
pub(crate) async fn read(
    context: &CallContext,
    shard: &Shard,
    command: &Command,
    request: &RedisExecute,
    seed: Seed,
    limits: &Limits,
    deadline: Instant,
) -> Result<ReadRun, Failure> {
    let CallContext {
        rights,
        shares,
        catalog,
        quarantine,
        ..
    } = context;

    shard.read_barrier(deadline).await?;
    let policy = rights
        .for_read(shard, ReadConsistency::Linearizable, deadline)
        .await?;
    if let Principal::Client(caller) = command.principal() {
        rights.check_quietly(&policy, caller, |check| needs::of_command(command, check))?;
    }

    // Only the executor's runner keeps the cursors of SCAN.
    let view = BriefView::without_scans(shard.state());
    let Some(mut head) = shard.head_in_memory() else {
        return Ok(ReadRun::NeedsExecutor);
    };
    split::check_slots(command, &head)?;
    let stored_clock_ms = head.clock_ms;
    head.advance_to(shard.clock().now());

    let isolation = Isolation::new(
        &view,
        &head,
        catalog.boundary(shard.id(), &head)?,
        describe(command).scope(),
    );
    let mut transaction = Transaction::isolated(&isolation, head, limits);
    transaction.set_read_only(true);
    transaction.set_seed(Some(seed));
    let response = shares.measure(Claim::of_command(command), || {
        run(
            &mut Runner::default(),
            rights,
            quarantine,
            command,
            request,
            &mut transaction,
            RunMode::Read,
        )
    });

    let has_tried_to_write = response
        .as_ref()
        .is_err_and(|failure| failure.reason == Reason::ReadOnly);
    if view.has_given_up() || has_tried_to_write {
        return Ok(ReadRun::NeedsExecutor);
    }
    match isolation.take_interruption() {
        Some(Interruption::Incomplete(needs)) if !needs.has_ranges() => {
            return Ok(ReadRun::Incomplete(needs));
        }
        Some(_) => return Ok(ReadRun::NeedsExecutor),
        None => {}
    }

    // The answer must not rely on an expiry that the shard's stored clock has not reached yet.
    let relies_on_clock = transaction.expiry().latest_ms() > stored_clock_ms;
    match response {
        Ok(response) if !relies_on_clock => Ok(ReadRun::Done(reply::Kind::Redis(response))),
        Ok(_) | Err(_) => Ok(ReadRun::NeedsExecutor),
    }
}
