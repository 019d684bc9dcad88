//! The runner's part in [large units](crate::large).

use std::collections::BTreeSet;

use bytes::Bytes;
use cirrus_kv::{AnyKey, Transaction, staged_changes};
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::redis_commit::Step;
use cirrus_proto::internal::v1::{RedisCommit, RedisExecute, RedisFinish, RedisJob, RedisKeyLock};
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::{RedisExecuteResponse, RedisResult, RedisWait};

use super::{
    RequestRun, RunMode, Runner, Scope, ScriptSupervisor, Scripts, UnitRun, aborted, is_too_large,
};
use crate::arguments::is;
use crate::blocked::postponed;
use crate::large::{Answer, Replies};
use crate::{Context, Error};

impl<S: Scripts> Runner<S> {
    /// Runs a request's only unit on a snapshot, with a runner of its own. The transaction must
    /// have the [limits of large units](crate::large::limits). Watched keys are checked by the last
    /// step.
    ///
    /// # Errors
    /// INTERNAL, NOT_READY. Other failures abort the unit.
    pub fn run_large(
        mut self,
        request: &RedisExecute,
        transaction: &mut Transaction<'_>,
        scope: &dyn Scope,
        supervisor: &dyn ScriptSupervisor,
    ) -> Result<Answer, Failure> {
        let [unit] = &request.units[..] else {
            return Err(Failure::bug(
                "a large request must have exactly one command or transaction",
            ));
        };
        let run = RequestRun::begin(request, transaction, scope, RunMode::OwnThread, supervisor);
        run.clock.allow(run.unit_time(transaction.limits()));

        let mut context = run.context_for(unit, &mut self.cursors, transaction);
        context.is_large = true;

        let mut unit_run = UnitRun {
            run: &run,
            unit,
            scripts: Some(&mut self.scripts),
            missing_keys: &mut self.missing_keys,
        };
        match unit_run.execute_large(&mut context) {
            Ok(answer) => Ok(answer),
            Err(Error::Failure(failure)) if failure.is_node_fault() => Err(*failure),
            Err(error) => Ok(Answer {
                is_out_of_memory: is_out_of_memory(&error),
                result: aborted(&error.into(), unit),
                replies: None,
            }),
        }
    }

    /// Takes a step of a large unit in the executor. Only the last one has a result, and one that
    /// is postponed.
    ///
    /// # Errors
    /// CONDITION_FAILED if the unit's keys have changed since its snapshot.
    pub fn take_step(
        &mut self,
        command: &RedisCommit,
        transaction: &mut Transaction<'_>,
    ) -> Result<RedisExecuteResponse, Failure> {
        let user = routing_key(&command.key);
        match &command.step {
            Some(Step::Lock(lock)) => return self.lock(user, lock, transaction),
            Some(Step::Stage(part)) => staged_changes::stage(user, part, transaction)?,
            Some(Step::Finish(finish)) => return self.finish(command, finish, transaction),
            Some(Step::Discard(sets)) => {
                staged_changes::end_staging(user, sets, transaction)?;
            }
            None => {
                return Err(Failure::invalid_internal_field("step", "must be set"));
            }
        }
        Ok(RedisExecuteResponse::default())
    }

    fn lock(
        &mut self,
        user: &[u8],
        lock: &RedisKeyLock,
        transaction: &Transaction<'_>,
    ) -> Result<RedisExecuteResponse, Failure> {
        // Blocked clients go before the lock, since they could not pop while it is held.
        let job = lock.job.unwrap_or_default();
        let keys = lock.keys.iter().chain(&lock.claimed_keys);
        let own_keys = keys.filter(|key| routing_key(key) == user);
        if let Some(response) = self.yield_to_waiters(&job, own_keys, transaction)? {
            // The user's lock is granted for a moment, and must not cover an earlier unit's keys.
            self.key_locks.remove(user);
            return Ok(response);
        }

        self.key_locks.add(user, lock);
        Ok(RedisExecuteResponse::default())
    }

    /// Returns the response of a postponed step if one of the keys has data for a blocked client.
    fn yield_to_waiters<'k>(
        &mut self,
        job: &RedisJob,
        keys: impl Iterator<Item = &'k Bytes>,
        transaction: &Transaction<'_>,
    ) -> Result<Option<RedisExecuteResponse>, Failure> {
        let mut claimed_keys = BTreeSet::new();
        for key in keys {
            if self.wait_queues.must_yield_key(job, key, transaction)? {
                claimed_keys.insert(key.clone());
            }
        }
        // The next request must not pay for this search.
        self.wait_queues.take_work();
        if claimed_keys.is_empty() {
            return Ok(None);
        }

        let result = RedisResult {
            is_aborted: true,
            wait: Some(RedisWait {
                keys: Vec::from_iter(claimed_keys),
                ..RedisWait::default()
            }),
            ..postponed()
        };
        Ok(Some(RedisExecuteResponse {
            results: vec![result],
        }))
    }

    fn finish(
        &mut self,
        command: &RedisCommit,
        finish: &RedisFinish,
        transaction: &mut Transaction<'_>,
    ) -> Result<RedisExecuteResponse, Failure> {
        if let Some(watches) = &finish.watches {
            let check = RedisExecute {
                key: command.key.clone(),
                units: vec![watches.clone()],
                ..RedisExecute::default()
            };
            // WATCH has checked the rights to these keys.
            let response = self.run(&check, transaction, &AnyKey, RunMode::OwnThread)?;
            if response.results[0].is_aborted {
                return Ok(response);
            }
        }

        if let Some(commit) = &finish.commit {
            // A script may have written keys that it has not named.
            let user = routing_key(&command.key);
            let written_keys = commit.writes.iter().map(|write| &write.key);
            if let Some(job) = self.key_locks.holder(user)
                && let Some(response) = self.yield_to_waiters(&job, written_keys, transaction)?
            {
                return Ok(response);
            }
            staged_changes::commit(user, commit, transaction)?;
        }
        Ok(RedisExecuteResponse {
            results: Vec::from_iter(finish.result.clone()),
        })
    }
}

impl UnitRun<'_> {
    /// Like [`Self::execute`], but the replies are only limited by the unit's memory.
    fn execute_large(&mut self, context: &mut Context<'_, '_>) -> crate::Result<Answer> {
        let resp3 = self.unit.resp3;
        let mut replies = Replies::default();
        let result = self.run_commands(context, |context, reply| {
            if let Some(range) = context.streamed.take() {
                replies.push_streamed(range);
            } else {
                // The strings are in memory twice while they are encoded.
                context.release_work(replies.memory_bytes());
                context.spend(2 * reply.bulk_bytes())?;
                replies.push_encoded(reply.to_bytes(resp3));
            }
            context.release_work(replies.memory_bytes());
            Ok(())
        })?;

        if result.is_aborted {
            return Ok(result.into());
        }
        Ok(replies.into_answer(result, context.transaction.limits()))
    }
}

/// Whether a command cannot be part of a large unit.
pub(super) fn needs_executor(words: &[Bytes]) -> bool {
    // Only the executor's runner can tell whether a missing key has stayed so.
    is(&words[0], "watch")
}

/// Whether more memory could help a unit that has failed.
fn is_out_of_memory(error: &Error) -> bool {
    let Error::Failure(failure) = error else {
        return false;
    };
    let is_out_of_time = failure
        .metadata
        .get("field")
        .is_some_and(|field| field == "cpu_ms");
    is_too_large(failure) && !is_out_of_time
}
