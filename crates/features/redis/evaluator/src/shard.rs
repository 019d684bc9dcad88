//! Redis's part in a shard's executor.

use bytes::Bytes;
use cirrus_evaluator::{NodeContext, ShardFeature};
use cirrus_kv::{Deferral, Savepoint, Transaction, WaitLimit};
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::redis_commit::Step;
use cirrus_proto::internal::v1::{Command, Lock, RedisCommit, Reply, reply};
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::RedisExecuteResponse;
use cirrus_proto::{Failure, Principal, Reason};
use cirrus_redis_commands::{RunMode, inspection};
use cirrus_replication::Attempt;

use crate::guard::{self, Runner};

/// One shard's scripts, cursors, blocked clients and locks.
pub(crate) struct ShardRedis {
    node: NodeContext,
    /// Created for the first of Redis's commands.
    runner: Option<Box<Runner>>,
}

impl ShardRedis {
    pub(crate) fn new(node: &NodeContext) -> ShardRedis {
        ShardRedis {
            node: node.clone(),
            runner: None,
        }
    }

    /// Takes one step of a large unit's commit.
    fn take_step(
        &mut self,
        step: &RedisCommit,
        transaction: &mut Transaction<'_>,
    ) -> Result<RedisExecuteResponse, Failure> {
        if self.node.rights.erasures_of(routing_key(&step.key))? != step.erasures {
            let message = "the user was erased while its command ran (`cirrus erase-user`); retry \
                           only if you want to store new data for that user";
            return Err(Failure::new(Reason::ChangeRefused, message));
        }
        let runner = self.runner.get_or_insert_default();
        runner.take_step(step, transaction)
    }
}

impl ShardFeature for ShardRedis {
    fn is_quick(&self, command: &Command) -> bool {
        matches!(&command.kind, Some(Kind::Redis(request)) if request.scripts.is_empty())
    }

    fn named_keys(&self, command: &Command, count_max: usize) -> Option<Vec<Bytes>> {
        match &command.kind {
            Some(Kind::Redis(request)) => Some(inspection::stored_keys(request, count_max)),
            _ => None,
        }
    }

    fn begin_run(
        &mut self,
        _: &Command,
        transaction: &Transaction<'_>,
        _: Attempt,
    ) -> Result<(), Failure> {
        if let Some(runner) = &mut self.runner {
            runner.begin_command(transaction);
        }
        Ok(())
    }

    fn evaluate(
        &mut self,
        command: &Command,
        transaction: &mut Transaction<'_>,
    ) -> Option<Result<reply::Kind, Failure>> {
        let response = match command.kind.as_ref()? {
            Kind::Redis(request) => {
                let runner = self.runner.get_or_insert_default();
                let mode = if transaction.is_thread_shared() {
                    RunMode::SharedThread
                } else {
                    RunMode::OwnThread
                };
                guard::run(runner, &self.node, command, request, transaction, mode)
            }
            Kind::RedisCommit(step) => self.take_step(step, transaction),
            _ => return None,
        };
        Some(response.map(reply::Kind::Redis))
    }

    fn leaves_id_unused(
        &self,
        command: &Command,
        reply: &Reply,
        transaction: &Transaction<'_>,
    ) -> bool {
        match &command.kind {
            // The first step of a commit changes nothing.
            Some(Kind::RedisCommit(commit)) => {
                matches!(commit.step, Some(Step::Lock(_))) || is_postponed(reply)
            }
            // Its first unit is postponed, and it comes again with the same id.
            Some(Kind::Redis(_)) if has_no_results(reply) => true,
            // A first attempt that writes nothing needs no record. Its client either gets this
            // reply, or ignores it and sends an attempt whose reply is stored. Idle workers thus
            // write nothing.
            Some(Kind::Redis(request)) => {
                request.is_first_attempt && transaction.write_set_bytes() == 0
            }
            _ => false,
        }
    }

    /// Makes clients and handlers wait if a large unit has locked a key that they have written.
    fn check_writes(
        &mut self,
        command: &Command,
        transaction: &mut Transaction<'_>,
        start: Savepoint,
    ) -> Result<(), Failure> {
        let Some(runner) = &mut self.runner else {
            return Ok(());
        };
        let respects_locks = match command.kind {
            Some(Kind::RedisCommit(_)) => false,
            Some(Kind::RunTimer(_) | Kind::RunSchedule(_) | Kind::RunBackfill(_)) => true,
            _ => matches!(command.principal(), Principal::Client(_)),
        };

        if respects_locks
            && let Some(lock_name) = runner.key_locks.find_conflict(transaction, start)
        {
            return Err(wait_for(lock_name, transaction));
        }
        Ok(())
    }

    fn observe_writes(&mut self, transaction: &Transaction<'_>, start: Savepoint) {
        if let Some(runner) = &mut self.runner {
            runner.end_command(transaction, start);
        }
    }

    fn check_lock(
        &mut self,
        lock: &Lock,
        transaction: &mut Transaction<'_>,
    ) -> Result<(), Failure> {
        if let Some(runner) = &self.runner
            && let Some(lock_name) = runner.key_locks.find_held(&lock.users, transaction)
        {
            return Err(wait_for(lock_name, transaction));
        }
        Ok(())
    }

    fn forget_erased(&mut self) {
        if let Some(runner) = &mut self.runner {
            let erasures = self.node.erasures();
            runner.forget_users(&|user| erasures.of_user(user) > 0);
        }
    }
}

fn wait_for(lock_name: Bytes, transaction: &Transaction<'_>) -> Failure {
    transaction.defer(Deferral::LocalLock {
        key: lock_name,
        limit: WaitLimit::Deadline,
    })
}

/// Whether a large unit's step has yielded to blocked clients. It comes again with the same id.
fn is_postponed(reply: &Reply) -> bool {
    let Some(reply::Kind::Redis(response)) = &reply.kind else {
        return false;
    };
    response.results.iter().any(|result| result.is_postponed)
}

fn has_no_results(reply: &Reply) -> bool {
    matches!(&reply.kind, Some(reply::Kind::Redis(response)) if response.results.is_empty())
}
