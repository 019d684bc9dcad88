//! Runs calls to read-only procedures, which any replica can serve, on a limited number of Luau
//! runtimes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use cirrus_kv::transactions::Isolation;
use cirrus_kv::{Scope, ShardHead, Transaction};
use cirrus_proto::internal::v1::{CallWithReads, Query, query_result};
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::{CallRequest, ReadConsistency};
use cirrus_proto::{Failure, Reason};
use cirrus_quarantine::{Code, Leak};
use cirrus_replication::{Shard, SnapshotView, Stopped, is_final};
use tokio::time::Instant;

use super::outcome::ReadOutcome;
use super::timed::{ReadTime, Timed};
use crate::calls::{CallContext, CallControls, CallRunner, RuntimeId};
use crate::databases::{Owner, Schemas, SqlCommands};
use crate::pool::ReadPool;
use crate::quotas::Claim;

/// Runs this node's read-only calls.
pub(crate) struct ReadCalls {
    context: CallContext,
    controls: Arc<CallControls>,
    sql: SqlLimits,
    pool: ReadPool<Reader>,
    /// Number of runtimes created so far.
    made: AtomicU32,
}

/// A runtime, and the databases that its calls have opened. `databases.rs` explains how outdated
/// ones are recognised.
struct Reader {
    runner: CallRunner,
    sql: SqlCommands,
}

impl Leak for Reader {
    fn leak(&mut self) {
        self.runner.leak();
        self.sql.leak();
    }
}

impl ReadCalls {
    pub(crate) fn new(context: CallContext, controls: Arc<CallControls>, sql: SqlLimits) -> Self {
        ReadCalls {
            context,
            controls,
            sql,
            pool: ReadPool::new("call"),
            made: AtomicU32::new(0),
        }
    }

    /// Drops all runtimes, and their open databases.
    pub(crate) fn discard_caches(&self) {
        self.pool.discard_all();
    }

    /// Runs the call on this node's newest state. Waits for its turn until the deadline.
    ///
    /// # Errors
    /// NOT_READ_ONLY if the version to run does not declare the function read-only;
    /// PROCEDURE_SUSPENDED, LIBRARY_BUSY, LIBRARY_BUDGET_EXCEEDED; DEADLINE_EXCEEDED. The answer
    /// contains the call's own errors, and CROSS_SHARD if the call has met a lock or needs other
    /// shards. It must then run as a transaction.
    pub(super) async fn run(
        &self,
        shard: &Shard,
        request: CallRequest,
        query: &Query,
        time: ReadTime,
        deadline: Instant,
    ) -> Result<Timed<Result<ReadOutcome, Failure>>, Failure> {
        self.context.governor.admit_arriving(
            &self.context.catalog,
            shard,
            query.principal(),
            &request,
        )?;
        let shard_id = shard.id();
        let limits = self.context.limits;
        let clock = shard.clock().clone();
        let shares = self.context.shares.clone();
        let key = request.key.clone();
        let catalog = self.context.catalog.clone();
        let principal = query.principal().into_owned();
        let reports_reads = query.reports_reads;
        let is_stale = request.consistency() == ReadConsistency::Stale;
        let quarantine = self.context.quarantine.clone();
        let read = move |reader: &mut Reader, view: &SnapshotView<'_>| {
            reader.runner.serve(shard_id);
            let stored = ShardHead::load(view)?;
            let mut head = stored;
            if time == ReadTime::Now {
                head.advance_to(clock.now());
            }
            let boundary = catalog.boundary(shard_id, &head)?;
            // A stale read ignores locks.
            let locks = ShardHead {
                lock_buckets: if is_stale { 0 } else { head.lock_buckets },
                ..head
            };
            let isolation = Isolation::new(
                view,
                &locks,
                boundary,
                Scope::Keys(&request.key, &request.more_keys),
            );
            let mut transaction = Transaction::isolated(&isolation, head, &limits);
            let principal = principal.as_principal();
            let claim = Claim::new(principal, routing_key(&request.key));
            shares.check_debt(claim)?;
            let call = |Reader { runner, sql }: &mut Reader| {
                runner.read(principal, &request, reports_reads, &mut transaction, sql)
            };
            let suspect = claim.suspect(Code::Call(&request));
            let answer =
                match shares.measure(claim, || quarantine.run_with(&suspect, reader, call))? {
                    Ok((response, None)) => Ok(query_result::Kind::Call(response)),
                    Ok((response, reads)) => Ok(query_result::Kind::CallWithReads(CallWithReads {
                        response: Some(response),
                        reads,
                    })),
                    Err(Stopped::Failed(failure)) => Err(failure),
                    Err(Stopped::Deferred(_)) => {
                        Err(Failure::internal("a read-only call gave up its own thread"))
                    }
                };
            // A call that was killed must not run again.
            let is_final = answer
                .as_ref()
                .is_err_and(|failure| is_final(failure.reason));
            let was_killed = answer
                .as_ref()
                .is_err_and(|failure| failure.reason == Reason::CallKilled);
            if transaction.is_discarded() && !was_killed {
                return Ok(Timed {
                    answer: Ok(ReadOutcome::Deferred),
                    relies_on_clock: false,
                });
            }
            let relies_on_clock = !is_final && transaction.expiry().latest_ms() > stored.clock_ms;
            Ok(Timed {
                answer: answer.map(ReadOutcome::from),
                relies_on_clock,
            })
        };
        self.pool
            .run(
                shard,
                routing_key(&key),
                deadline,
                || Ok(self.reader()),
                read,
            )
            .await
    }

    fn reader(&self) -> Reader {
        let runner = CallRunner::new(0, &self.context);
        self.controls.register(
            RuntimeId::Reader(self.made.fetch_add(1, Relaxed)),
            runner.control(),
        );
        Reader {
            runner,
            sql: SqlCommands::new(
                Owner::Queries,
                self.sql,
                Schemas::Catalog(self.context.catalog.clone()),
            ),
        }
    }
}
