//! Runs the units of a request on a shard's leader.
//!
//! A unit is a series of commands that run with nothing in between, such as those between MULTI and
//! EXEC. A response may have fewer results than its request has units. The other units have then
//! not taken effect.

mod large;
mod read_ahead;

use std::time::Duration;

use bytes::Bytes;
use cirrus_kv::{KeyScope, Savepoint, Transaction};
use cirrus_proto::internal::v1::{RedisExecute, RedisJob, Table};
use cirrus_proto::limits::{Limits, check_response_bytes};
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::{RedisExecuteResponse, RedisResult, RedisRoute, RedisScript, RedisUnit};
use cirrus_proto::{Failure, Reason};

use crate::arguments::flush_mode;
use crate::blocked::{Jobs, Notes, Tracker, WaitQueues, postponed};
use crate::context::ELEMENT_WORK;
use crate::large::{KeyLocks, rerouted};
use crate::names::sha1_hex;
use crate::time_limit::RequestClock;
use crate::watches::MissingKeys;
use crate::{Context, Cursors, Error, Kind, Reply, Result, Spec, fail, request, table};

/// A request takes no further unit after this much work.
const WORK_TARGET: usize = 2 << 20;
/// A request takes no further unit after this many bytes of writes and replies.
const BYTES_TARGET: usize = 512 << 10;
/// A unit may handle this many times as much as it may write.
const WORK_PER_WRITTEN_BYTE: usize = 64;
/// The same for a unit that can be rerouted. Its script's heap must not fill up before that.
const REROUTED_WORK_PER_WRITTEN_BYTE: usize = 8;

/// A unit is rerouted after this much CPU time, if it can be.
const REROUTED_AFTER: Duration = Duration::from_millis(40);
/// A large unit gets this much CPU time, in addition to that of its scripts.
const LARGE_UNIT_TIME: Duration = Duration::from_secs(30);
/// The CPU time of a whole request while other tasks wait for its thread.
const SHARED_THREAD_TIME: Duration = Duration::from_millis(4);
/// On a thread of its own, a request takes no further unit after this much CPU time.
const TIME_TARGET: Duration = Duration::from_millis(20);
/// A unit gets this much CPU time however little procedures get, so that every stored element can
/// be read and removed.
const UNIT_TIME_MIN: Duration = Duration::from_millis(150);
/// A script gets this many times the time of a procedure, since those of job queues move thousands
/// of jobs at once.
pub const SCRIPT_CPU_FACTOR: u64 = 10;

/// Identifies callers who may know each other's data. Only their scripts may share memory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct ScriptOwner(pub Vec<u8>);

/// Runs the commands of the group "scripting".
pub trait Scripts {
    /// Like [`Context::call`].
    ///
    /// # Errors
    /// See [`Error`].
    fn run(
        &mut self,
        context: &mut Context<'_, '_>,
        owner: ScriptOwner,
        spec: &Spec,
        words: &[Bytes],
        sources: &[RedisScript],
    ) -> Result<Reply>;
}

/// What a request's caller may do.
pub trait Scope: KeyScope {
    /// Fails if the caller may not run code of its own with this key.
    ///
    /// # Errors
    /// PERMISSION_DENIED.
    fn check_scripts(&self, _key: &[u8]) -> std::result::Result<(), Failure> {
        Ok(())
    }

    /// Returns whose scripts these are. Where no rights are checked, all have one owner.
    fn script_owner(&self) -> ScriptOwner {
        ScriptOwner::default()
    }
}

impl Scope for cirrus_kv::AnyKey {}

/// How long a request may take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunMode {
    /// Like `SharedThread`, but outside the executor, with a runner that is then dropped. Any
    /// failure means that the executor must run it, unless it has missed keys in memory.
    Read,
    /// Other tasks wait for its thread. If it has a script or much work, it asks the scheduler for
    /// the shard's own thread.
    SharedThread,
    /// As long as the limits allow.
    OwnThread,
}

/// Surrounds each command that compiles or runs a script.
pub trait ScriptSupervisor {
    /// Calls `work` once, unless it refuses the script. `script` is its digest, or its function's
    /// name.
    ///
    /// # Errors
    /// If `work` has not run to its end.
    fn supervise(&self, script: &[u8], work: &mut dyn FnMut()) -> std::result::Result<(), Failure>;
}

/// Runs scripts as they are.
pub struct Unsupervised;

impl ScriptSupervisor for Unsupervised {
    fn supervise(&self, _: &[u8], work: &mut dyn FnMut()) -> std::result::Result<(), Failure> {
        work();
        Ok(())
    }
}

/// What one shard's leader keeps between requests. All of it may be lost.
#[derive(Default)]
pub struct Runner<S> {
    scripts: S,
    cursors: Cursors,
    missing_keys: MissingKeys,
    /// The keys that large units are changing.
    pub key_locks: KeyLocks,
    wait_queues: WaitQueues,
}

impl<S: Scripts> Runner<S> {
    /// Must be called before each of the shard's commands, of whatever kind.
    pub fn begin_command(&mut self, transaction: &Transaction<'_>) {
        self.missing_keys.begin_command(transaction);
        if !self.wait_queues.is_empty() {
            self.wait_queues.begin_command(transaction.now_ms());
        }
    }

    /// Must be called after each of them that takes effect.
    pub fn end_command(&mut self, transaction: &Transaction<'_>, start: Savepoint) {
        if !self.missing_keys.is_empty() {
            self.missing_keys.end_command(transaction, start);
        }
        if !self.wait_queues.is_empty() {
            self.wait_queues.end_command();
        }
    }

    /// Drops the cursors of erased users, and all compiled scripts, whose sources come with each
    /// request anyway.
    pub fn forget_users(&mut self, is_erased: &dyn Fn(&[u8]) -> bool)
    where
        S: Default,
    {
        self.cursors.forget_users(is_erased);
        self.scripts = S::default();
    }

    /// Runs a request that was validated.
    ///
    /// # Errors
    /// INTERNAL, NOT_READY, and see [`RunMode`]. Other failures abort only their unit.
    pub fn run(
        &mut self,
        request: &RedisExecute,
        transaction: &mut Transaction<'_>,
        scope: &dyn Scope,
        mode: RunMode,
    ) -> std::result::Result<RedisExecuteResponse, Failure> {
        self.run_supervised(request, transaction, scope, mode, &Unsupervised)
    }

    /// Like [`Self::run`], with the same errors. Scripts run through `supervisor`.
    pub fn run_supervised(
        &mut self,
        request: &RedisExecute,
        transaction: &mut Transaction<'_>,
        scope: &dyn Scope,
        mode: RunMode,
        supervisor: &dyn ScriptSupervisor,
    ) -> std::result::Result<RedisExecuteResponse, Failure> {
        let mut run = RequestRun::begin(request, transaction, scope, mode, supervisor);
        let mut results = Vec::with_capacity(request.units.len());
        let mut jobs = Jobs::of(request);

        for unit in &request.units {
            let Some(job) = jobs.advance() else {
                results.push(postponed());
                continue;
            };

            let is_first = results.is_empty();
            let result = match self.run_unit(&mut run, job, unit, transaction) {
                Ok(result) => result,
                Err(Error::Failure(failure)) if run.is_ended_by(&failure, transaction) => {
                    if mode == RunMode::Read && transaction.scheduling().needs_prefetch() {
                        self.read_ahead(&run, &request.units[results.len()..], transaction);
                    }
                    return Err(*failure);
                }
                // Earlier units must not make it fail, so it begins the next request.
                Err(Error::Failure(failure)) if !is_first && may_succeed_alone(&failure) => break,
                Err(Error::Failure(failure)) if run.may_reroute() && is_too_large(&failure) => {
                    rerouted(RedisRoute::Large)
                }
                Err(error) => aborted(&error.into(), unit),
            };
            if result.is_postponed {
                if request.jobs.is_empty() {
                    break;
                }
                jobs.postpone();
            }

            // The next unit may be of the same connection, and must not overtake a rerouted one.
            let is_rerouted = result.reroute.is_some();
            run.reply_bytes += result.replies.iter().map(Bytes::len).sum::<usize>();
            results.push(result);
            if is_rerouted || run.has_reached_target(transaction) {
                break;
            }
        }

        // This runner is about to be dropped, and the tokens that it has handed out with it.
        if mode == RunMode::Read && !self.missing_keys.is_empty() {
            return Err(Failure::new(
                Reason::ConditionFailed,
                "WATCH of a missing key ran on the read-only path; this is a bug in Cirrus, please \
                 report it",
            ));
        }
        Ok(RedisExecuteResponse { results })
    }

    /// Runs a unit, and adds its work to the request's. If it fails or is postponed, its writes are
    /// undone.
    fn run_unit(
        &mut self,
        run: &mut RequestRun<'_>,
        job: &RedisJob,
        unit: &RedisUnit,
        transaction: &mut Transaction<'_>,
    ) -> Result<RedisResult> {
        // Elsewhere, no script runs, and all units share the time of the request.
        let mut scripts: Option<&mut dyn Scripts> = None;
        if run.mode == RunMode::OwnThread {
            run.clock.allow(run.unit_time(transaction.limits()));
            scripts = Some(&mut self.scripts);
        }

        let unit_start = transaction.savepoint();
        let mut context = run.context_for(unit, &mut self.cursors, transaction);
        context.tracker = self.wait_queues.tracker_for(job);

        let mut unit_run = UnitRun {
            run,
            unit,
            scripts,
            missing_keys: &mut self.missing_keys,
        };
        let mut outcome = unit_run.execute(&mut context);
        let unit_work = context.work_spent();
        let notes = context.tracker.map(Tracker::into_notes);
        run.work_spent = run.work_spent.saturating_add(unit_work);

        // The units of other connections must not wait with this one.
        if run.route == RedisRoute::Batched
            && outcome.is_ok()
            && self
                .key_locks
                .find_conflict(transaction, unit_start)
                .is_some()
        {
            transaction.rollback_to(unit_start);

            // A blocked client must wait on its own node, which notices if it leaves.
            return Ok(match job.waiter {
                Some(_) => postponed(),
                None => rerouted(RedisRoute::Alone),
            });
        }

        if let Some(notes) = notes {
            outcome =
                outcome.and_then(|result| self.take_turn(run, job, &notes, result, transaction));
        }

        let takes_effect = matches!(&outcome, Ok(result) if !result.is_postponed);
        if !takes_effect {
            transaction.rollback_to(unit_start);
        }
        outcome
    }

    /// Returns a unit's result, unless a blocked client must go first. If the unit is itself that
    /// of a blocked client, updates its place.
    fn take_turn(
        &mut self,
        run: &mut RequestRun<'_>,
        job: &RedisJob,
        notes: &Notes,
        mut result: RedisResult,
        transaction: &Transaction<'_>,
    ) -> Result<RedisResult> {
        let queues = &mut self.wait_queues;
        if queues.must_postpone(job, notes, transaction.now_ms()) {
            result = postponed();
        }
        run.work_spent = run.work_spent.saturating_add(queues.take_work());

        if let Some(waiter) = &job.waiter {
            let concerns_place = waiter.ticket != 0 || result.wait.is_some();
            if run.mode == RunMode::Read && concerns_place {
                let message = "a blocking command ran on the read-only path; this is a bug in \
                               Cirrus, please report it";
                return Err(Failure::new(Reason::ConditionFailed, message).into());
            }
            queues.update(waiter, notes, &mut result, transaction);
        }
        Ok(result)
    }
}

/// A request while it runs: what its units share, and what they have used so far.
struct RequestRun<'r> {
    request: &'r RedisExecute,
    scope: &'r dyn Scope,
    mode: RunMode,
    route: RedisRoute,
    supervisor: &'r dyn ScriptSupervisor,
    /// The [`Context::prefix`] with which each unit begins.
    prefix: Bytes,
    unit_work_max: usize,
    /// Where the request began.
    start: Savepoint,
    clock: RequestClock,
    work_spent: usize,
    reply_bytes: usize,
}

impl<'r> RequestRun<'r> {
    fn begin(
        request: &'r RedisExecute,
        transaction: &mut Transaction<'_>,
        scope: &'r dyn Scope,
        mode: RunMode,
        supervisor: &'r dyn ScriptSupervisor,
    ) -> Self {
        let route = request.route();
        let limits = transaction.limits();
        let unit_work_max = match route {
            _ if mode != RunMode::OwnThread => WORK_TARGET,
            RedisRoute::Unspecified => limits.write_set_bytes * WORK_PER_WRITTEN_BYTE,
            RedisRoute::Batched | RedisRoute::Alone => {
                limits.write_set_bytes * REROUTED_WORK_PER_WRITTEN_BYTE
            }
            RedisRoute::Large => limits.redis_memory_bytes,
        };

        let clock = RequestClock::default();
        clock.allow(SHARED_THREAD_TIME);

        RequestRun {
            request,
            scope,
            mode,
            route,
            supervisor,
            prefix: prefix_of(request),
            unit_work_max,
            start: transaction.savepoint(),
            clock,
            work_spent: 0,
            reply_bytes: 0,
        }
    }

    #[inline]
    fn context_for<'a, 'v>(
        &'a self,
        unit: &RedisUnit,
        cursors: &'a mut Cursors,
        transaction: &'a mut Transaction<'v>,
    ) -> Context<'a, 'v> {
        let mut context =
            Context::new(transaction, self.scope, self.unit_work_max).with_time_limit(&self.clock);
        context.prefix = self.prefix.clone();
        context.resp3 = unit.resp3;
        context.audience = self.request.audience.as_deref();
        context.stream_block_entries = self.request.stream_block_entries;
        context.cursors = Some(cursors);
        context
    }

    /// Whether the sender takes back a unit that is too large for the executor.
    fn may_reroute(&self) -> bool {
        matches!(self.route, RedisRoute::Batched | RedisRoute::Alone)
    }

    /// Returns the CPU time of a unit without scripts, on a thread of its own.
    fn unit_time(&self, limits: &Limits) -> Duration {
        match self.route {
            RedisRoute::Unspecified => Duration::from_millis(limits.call_cpu_ms).max(UNIT_TIME_MIN),
            RedisRoute::Batched | RedisRoute::Alone => REROUTED_AFTER,
            RedisRoute::Large => LARGE_UNIT_TIME,
        }
    }

    /// Returns the CPU time that a unit with scripts gets in addition.
    fn script_time(&self, limits: &Limits) -> Duration {
        if self.may_reroute() {
            return Duration::ZERO;
        }
        Duration::from_millis(limits.call_cpu_ms * SCRIPT_CPU_FACTOR)
    }

    /// Whether a unit's failure is that of the whole request.
    fn is_ended_by(&self, failure: &Failure, transaction: &Transaction<'_>) -> bool {
        let must_run_elsewhere = self.mode == RunMode::Read || transaction.needs_own_thread();
        must_run_elsewhere || failure.is_node_fault()
    }

    /// Whether the request has done enough, and takes no further unit.
    fn has_reached_target(&self, transaction: &Transaction<'_>) -> bool {
        self.work_spent >= WORK_TARGET
            || self.reply_bytes + transaction.write_set_bytes() >= BYTES_TARGET
            || self.clock.used() >= TIME_TARGET
    }
}

/// A unit while it runs: what it needs besides its context.
struct UnitRun<'r> {
    run: &'r RequestRun<'r>,
    unit: &'r RedisUnit,
    /// `None` unless the request has the shard's own thread.
    scripts: Option<&'r mut dyn Scripts>,
    missing_keys: &'r mut MissingKeys,
}

impl UnitRun<'_> {
    fn execute(&mut self, context: &mut Context<'_, '_>) -> Result<RedisResult> {
        if self.has_watched_key_changed(context)? {
            return Ok(aborted(&Reply::NullArray, self.unit));
        }

        let resp3 = self.unit.resp3;
        let mut replies = Vec::with_capacity(1);
        let mut reply_bytes = 0;
        // Over gRPC, the earlier units are in the same message. Their tags and lengths at most
        // double their size.
        let mut message_bytes = 2 * self.run.reply_bytes;
        let mut result = self.run_commands(context, |context, reply| {
            // Encoding cannot be stopped, so it only begins if the strings fit.
            let limit = context.transaction.limits().call_reply_bytes;
            let bytes_min = reply_bytes + reply.bulk_bytes();
            Failure::check_size(Reason::ResultTooLarge, "reply", bytes_min, limit)?;
            let encoded = reply.to_bytes(resp3);
            reply_bytes += encoded.len();
            message_bytes += 1 + prost::length_delimiter_len(encoded.len()) + encoded.len();
            replies.push(encoded);
            Failure::check_size(Reason::ResultTooLarge, "reply", reply_bytes, limit)?;
            Ok(check_response_bytes(message_bytes, limit)?)
        })?;
        result.replies = replies;
        Ok(result)
    }

    /// Runs the unit's commands, and returns its result without their replies.
    #[inline]
    fn run_commands(
        &mut self,
        context: &mut Context<'_, '_>,
        mut keep_reply: impl FnMut(&mut Context<'_, '_>, &Reply) -> Result<()>,
    ) -> Result<RedisResult> {
        let mut commands = self.unit.commands.clone();
        while !commands.is_empty() {
            // Splitting is work beside the command's own, and cannot be stopped. Counted in
            // advance, it runs on the clock, and a long one never on a shared thread.
            context.spend(request::announced_words(&commands) * ELEMENT_WORK)?;
            let words = request::take(&mut commands)?;

            if context.is_large {
                if large::needs_executor(&words) {
                    return Ok(rerouted(RedisRoute::Unspecified));
                }
                // The commands within a script must return their elements to it.
                context.may_stream = table::find(&words).is_ok_and(|spec| spec.is_callable());
            }

            // One of Redis's errors is usually only that command's reply. A failure ends the unit.
            let reply = match self.run_command(context, &words) {
                Ok(reply) => reply,
                Err(error) if self.unit.abort_on_error => return Err(error),
                Err(error @ Error::Reply(_)) => error.into(),
                Err(failure @ Error::Failure(_)) => return Err(failure),
            };

            keep_reply(context, &reply)?;
        }

        Ok(RedisResult {
            wait: context.wait.take(),
            compiled_commands: context.take_compiled_commands(),
            ..RedisResult::default()
        })
    }

    fn run_command(&mut self, context: &mut Context<'_, '_>, words: &[Bytes]) -> Result<Reply> {
        // Only a unit's last command can make it wait.
        context.wait = None;
        context.begun_commands += 1;

        let spec = table::find(words)?;
        if spec.kind == Kind::Write && self.run.request.needs_no_space {
            let problem = format!(
                "must not be set for {}, which may need disk space",
                spec.name
            );
            return Err(Failure::invalid_internal_field("needs_no_space", problem).into());
        }

        if spec.is_callable() {
            context.call(spec, words)
        } else if spec.kind == Kind::Local {
            // The connection's node flushes its cache afterwards, and replaces this reply.
            if spec.name == "script|flush" && flush_mode(&words[2..]).is_ok() {
                context.flush_scripts();
            }
            fail(format!(
                "'{}' is available only on a client connection to the Redis port",
                spec.name
            ))
        } else if spec.name == "watch" {
            self.watch(context, &words[1..])
        } else {
            self.run_script(context, spec, words)
        }
    }

    /// Runs a command of the group "scripting".
    fn run_script(
        &mut self,
        context: &mut Context<'_, '_>,
        spec: &Spec,
        words: &[Bytes],
    ) -> Result<Reply> {
        let run = self.run;
        let Some(scripts) = &mut self.scripts else {
            context.transaction().require_own_thread()?;
            return Err(
                Failure::bug("a script ran on a path that does not support scripts").into(),
            );
        };

        // The request's own key may be that of another command, which was only sent together with
        // this one.
        let key = match spec.keys_of(words).next() {
            Some(first_key) => context.stored_key(first_key),
            None if context.prefix.is_empty() => run.request.key.clone(),
            None => context.prefix.clone(),
        };
        run.scope.check_scripts(&key)?;

        let limits = context.transaction.limits();
        run.clock
            .raise_limit(run.unit_time(limits) + run.script_time(limits));

        let prefix_before = context.prefix.clone();
        let mut outcome = None;
        let mut work = || {
            let owner = run.scope.script_owner();
            outcome = Some(scripts.run(context, owner, spec, words, &run.request.scripts));
        };
        match script_id(spec, words) {
            Some(script) => run.supervisor.supervise(&script, &mut work)?,
            None => work(),
        }
        let outcome = outcome.expect("a supervisor runs the script, or fails");

        // A script's choice of database and protocol ends with it, and it never waits.
        context.prefix = prefix_before;
        context.resp3 = self.unit.resp3;
        context.wait = None;
        outcome
    }

    /// `WATCH key [key ...]`. It answers with a token for each key, which comes back in a later
    /// unit.
    fn watch(&mut self, context: &Context<'_, '_>, keys: &[Bytes]) -> Result<Reply> {
        let mut tokens = Vec::new();
        for key in keys {
            let token = self.watch_token(context, &context.stored_key(key))?;
            tokens.push(Reply::Integer(token));
        }
        Ok(Reply::Array(tokens))
    }

    fn has_watched_key_changed(&mut self, context: &Context<'_, '_>) -> Result<bool> {
        let request = self.run.request;
        for watched in &self.unit.watched {
            let token = self.watch_token(context, &watched.key)?;
            if token == watched.token {
                continue;
            }

            // Only its own shard knows the token of a missing key. For another user's key, it is
            // therefore enough that it is still missing.
            let is_still_missing = token < 0 && watched.token < 0;
            let is_of_other_user =
                request.within_user && routing_key(&watched.key) != routing_key(&request.key);
            if !(is_still_missing && is_of_other_user) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns a number that changes with a key: its version, or a negative one if it is missing.
    fn watch_token(&mut self, context: &Context<'_, '_>, stored_key: &Bytes) -> Result<i64> {
        if let Some(value) = context.read_stored(stored_key)? {
            return Ok(value.version as i64);
        }

        // The tokens learn of this request's writes only when it has ended.
        let transaction = context.transaction();
        context.spend(transaction.write_set_bytes() / 16)?;
        let mut writes = transaction.written_after(self.run.start, Table::Data);
        if writes.any(|(written_key, _)| written_key == stored_key) {
            let message = "WATCH cannot run in the same batch of commands that deleted the key; \
                           send WATCH separately";
            return Err(Failure::new(Reason::ConditionFailed, message).into());
        }

        Ok(self.missing_keys.token(stored_key, context.now_ms()))
    }
}

/// Whether a unit may have failed only because of what earlier units of its request have written.
fn may_succeed_alone(failure: &Failure) -> bool {
    matches!(
        failure.reason,
        Reason::WriteSetTooLarge | Reason::ConditionFailed
    )
}

/// Whether a unit has exceeded a limit that is higher for large units.
fn is_too_large(failure: &Failure) -> bool {
    matches!(
        failure.reason,
        Reason::WriteSetTooLarge | Reason::ResultTooLarge
    )
}

/// Returns what a request's stored keys begin with.
#[inline]
pub(crate) fn prefix_of(request: &RedisExecute) -> Bytes {
    if !request.within_user {
        return Bytes::new();
    }
    let hash_tag_bytes = routing_key(&request.key).len() + "{}".len();
    request.key.slice(..hash_tag_bytes)
}

/// Identifies a command's script by its digest, however it is sent, or a function by its name.
/// `None` if no code runs.
fn script_id(spec: &Spec, words: &[Bytes]) -> Option<Vec<u8>> {
    match spec.name {
        "function|delete" | "function|flush" => None,
        "eval" | "eval_ro" => Some(sha1_hex(words.get(1)?).into_bytes()),
        "script|load" | "function|load" => Some(sha1_hex(words.last()?).into_bytes()),
        _ => Some(words.get(1)?.to_ascii_lowercase()),
    }
}

/// Returns the result of a unit that has not taken effect.
fn aborted(reply: &Reply, unit: &RedisUnit) -> RedisResult {
    RedisResult {
        replies: vec![reply.to_bytes(unit.resp3)],
        is_aborted: true,
        ..RedisResult::default()
    }
}
