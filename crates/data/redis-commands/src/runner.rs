//! Runs the units of a request on a shard's leader.

use std::time::Duration;

use bytes::Bytes;
use cirrus_kv::{KeyScope, Savepoint, Transaction};
use cirrus_proto::internal::v1::Table;
use cirrus_proto::limits::Limits;
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::{
    RedisExecuteRequest, RedisExecuteResponse, RedisResult, RedisScript, RedisUnit,
};
use cirrus_proto::{Failure, Reason};

use crate::context::ELEMENT_WORK;
use crate::names::sha1_hex;
use crate::time_limit::RequestClock;
use crate::watches::MissingKeys;
use crate::{Context, Cursors, Error, Kind, Reply, Result, Spec, request, table};

/// A request takes no further unit after this much work, or after this many bytes of writes and
/// replies.
const WORK_TARGET: usize = 2 << 20;
const BYTES_TARGET: usize = 512 << 10;
/// A unit may handle this many times as much as it may write.
const WORK_PER_WRITTEN_BYTE: usize = 64;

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
        cx: &mut Context<'_, '_>,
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
    /// failure means that the executor must run it.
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

struct Unsupervised;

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
    missing: MissingKeys,
}

/// What a unit needs besides its context.
struct Unit<'r> {
    request: &'r RedisExecuteRequest,
    unit: &'r RedisUnit,
    scope: &'r dyn Scope,
    scripts: Option<&'r mut dyn Scripts>,
    supervisor: &'r dyn ScriptSupervisor,
    missing: &'r mut MissingKeys,
    clock: &'r RequestClock,
    /// Where the request began.
    start: Savepoint,
}

impl<S: Scripts> Runner<S> {
    /// Must be called before each of the shard's commands, of whatever kind.
    pub fn begin_command(&mut self, tx: &Transaction<'_>) {
        self.missing.begin_command(tx);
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

    /// Must be called after each of them that takes effect.
    pub fn end_command(&mut self, tx: &Transaction<'_>, start: Savepoint) {
        if !self.missing.is_empty() {
            self.missing.end_command(tx, start);
        }
    }

    /// Runs a request that was validated.
    ///
    /// # Errors
    /// INTERNAL, NOT_READY, and see [`RunMode::Brief`]. Other failures abort only their unit.
    pub fn run(
        &mut self,
        request: &RedisExecuteRequest,
        tx: &mut Transaction<'_>,
        scope: &dyn Scope,
        mode: RunMode,
    ) -> std::result::Result<RedisExecuteResponse, Failure> {
        self.run_supervised(request, tx, scope, mode, &Unsupervised)
    }

    /// Like [`Self::run`], with the same errors. Scripts run through `supervisor`.
    pub fn run_supervised(
        &mut self,
        request: &RedisExecuteRequest,
        tx: &mut Transaction<'_>,
        scope: &dyn Scope,
        mode: RunMode,
        supervisor: &dyn ScriptSupervisor,
    ) -> std::result::Result<RedisExecuteResponse, Failure> {
        let prefix = request.key.slice(
            ..if request.within_user {
                routing_key(&request.key).len() + 2
            } else {
                0
            },
        );
        let work_max = if mode != RunMode::OwnThread {
            WORK_TARGET
        } else {
            tx.limits().write_set_bytes * WORK_PER_WRITTEN_BYTE
        };
        let mut results = Vec::with_capacity(request.units.len());
        let mut work = 0;
        let mut reply_bytes = 0;
        let start = tx.savepoint();
        let clock = &RequestClock::default();
        clock.allow(SHARED_THREAD_TIME);
        for unit in &request.units {
            if mode == RunMode::OwnThread {
                clock.allow(unit_time(tx.limits()));
            }
            let before = tx.savepoint();
            let is_first = results.is_empty();
            let mut cx = Context::new(tx, scope, work_max).with_time_limit(clock);
            cx.prefix = prefix.clone();
            cx.resp3 = unit.resp3;
            cx.cursors = Some(&mut self.cursors);
            let scripts =
                (mode == RunMode::OwnThread).then_some(&mut self.scripts as &mut dyn Scripts);
            let outcome = Unit {
                request,
                unit,
                scope,
                scripts,
                supervisor,
                missing: &mut self.missing,
                clock,
                start,
            }
            .run(&mut cx);
            work = cx.work.get().saturating_add(work);
            let result = match outcome.inspect_err(|_| tx.rollback_to(before)) {
                Ok(result) => result,
                Err(Error::Failure(failure)) => match failure.reason {
                    _ if mode == RunMode::Read || tx.scheduling().needs_own_thread() => {
                        return Err(*failure);
                    }
                    Reason::Internal | Reason::NotReady => return Err(*failure),
                    // Earlier units must not make it fail, so it begins the next request.
                    Reason::WriteSetTooLarge | Reason::ConditionFailed if !is_first => break,
                    _ => aborted(&Error::Failure(failure).into(), unit),
                },
                Err(malformed) => aborted(&malformed.into(), unit),
            };
            reply_bytes += result.replies.iter().map(Bytes::len).sum::<usize>();
            results.push(result);
            if work >= WORK_TARGET
                || reply_bytes + tx.write_set_bytes() >= BYTES_TARGET
                || clock.used() >= TIME_TARGET
            {
                break;
            }
        }
        if mode == RunMode::Read && !self.missing.is_empty() {
            return Err(Failure::new(
                Reason::ConditionFailed,
                "only the executor can watch a missing key",
            ));
        }
        Ok(RedisExecuteResponse { results })
    }
}

/// Returns the CPU time of a unit without scripts.
fn unit_time(limits: &Limits) -> Duration {
    Duration::from_millis(limits.call_cpu_ms).max(UNIT_TIME_MIN)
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

fn check_reply_bytes(bytes: usize, limits: &Limits) -> Result<()> {
    if bytes > limits.call_reply_bytes {
        return Err(Failure::too_large(
            Reason::ResultTooLarge,
            "reply",
            bytes,
            limits.call_reply_bytes,
        )
        .into());
    }
    Ok(())
}

fn aborted(reply: &Reply, unit: &RedisUnit) -> RedisResult {
    RedisResult {
        replies: vec![reply.to_bytes(unit.resp3)],
        is_aborted: true,
        wait: None,
    }
}

impl Unit<'_> {
    fn run(&mut self, cx: &mut Context<'_, '_>) -> Result<RedisResult> {
        for watched in &self.unit.watched {
            let token = self.token(cx, &watched.key)?;
            // Only its own shard knows the token of a missing key.
            let is_still_missing = token.max(watched.token) < 0
                && routing_key(&watched.key) != routing_key(&self.request.key)
                && self.request.within_user;
            if token != watched.token && !is_still_missing {
                return Ok(aborted(&Reply::NullArray, self.unit));
            }
        }
        let mut commands = self.unit.commands.clone();
        let mut replies = Vec::with_capacity(1);
        let mut bytes = 0;
        while !commands.is_empty() {
            // Splitting is work beside the command's own, and cannot be stopped. Counted in
            // advance, it runs on the clock, and a long one never on a shared thread.
            cx.spend(request::announced_words(&commands) * ELEMENT_WORK)?;
            let words = request::take(&mut commands)?;

            let reply = match self.command(cx, &words) {
                Err(error @ Error::Reply(_)) => error.into(),
                outcome => outcome?,
            };

            // Encoding cannot be stopped either, so it only begins if the strings fit.
            check_reply_bytes(bytes + reply.bulk_bytes(), cx.tx.limits())?;
            let reply = reply.to_bytes(self.unit.resp3);
            bytes += reply.len();
            check_reply_bytes(bytes, cx.tx.limits())?;
            replies.push(reply);
        }
        Ok(RedisResult {
            replies,
            is_aborted: false,
            wait: cx.wait.take(),
        })
    }

    fn command(&mut self, cx: &mut Context<'_, '_>, words: &[Bytes]) -> Result<Reply> {
        cx.wait = None;
        let spec = table::find(words)?;
        match (spec.kind, &mut self.scripts) {
            (Kind::Write, _) if self.request.needs_no_space => Err(Failure::invalid_field(
                "needs_no_space",
                format!("{} needs space", spec.name),
            )
            .into()),
            _ if spec.is_callable() => cx.call(spec, words),
            (Kind::Local, _) => crate::fail(format!(
                "'{}' needs a connection to the port for Redis's clients",
                spec.name
            )),
            _ if spec.name == "watch" => words[1..]
                .iter()
                .map(|key| self.token(cx, &cx.stored_key(key)))
                .collect::<Result<Vec<_>>>()
                .map(Reply::array),
            (_, None) => {
                cx.require_own_thread()?;
                Err(Failure::internal("only the executor runs scripts").into())
            }
            (_, Some(scripts)) => {
                // The request's own key may be that of another command, which was only sent
                // together with this one.
                let key = match spec.keys_of(words).next() {
                    Some(first) => cx.stored_key(first),
                    None if cx.prefix.is_empty() => self.request.key.clone(),
                    None => cx.prefix.clone(),
                };
                self.scope.check_scripts(&key)?;
                let script_time =
                    Duration::from_millis(cx.tx.limits().call_cpu_ms * SCRIPT_CPU_FACTOR);
                self.clock
                    .raise_limit(unit_time(cx.tx.limits()) + script_time);
                let prefix = cx.prefix.clone();
                let mut outcome = None;
                let mut run = || {
                    outcome = Some(scripts.run(
                        cx,
                        self.scope.script_owner(),
                        spec,
                        words,
                        &self.request.scripts,
                    ));
                };
                match script_id(spec, words) {
                    Some(script) => self.supervisor.supervise(&script, &mut run)?,
                    None => run(),
                }
                let outcome = outcome.expect("a supervisor runs the script, or fails");
                cx.prefix = prefix;
                cx.resp3 = self.unit.resp3;
                cx.wait = None;
                outcome
            }
        }
    }

    fn token(&mut self, cx: &Context<'_, '_>, key: &Bytes) -> Result<i64> {
        if let Some(value) = cx.read(key)? {
            return Ok(value.version as i64);
        }
        // The tokens learn of this request's writes only when it has ended.
        cx.spend(cx.tx.write_set_bytes() / 16)?;
        if cx
            .tx
            .written_after(self.start, Table::Data)
            .any(|(written, _)| written == key)
        {
            return Err(Failure::new(
                Reason::ConditionFailed,
                "a unit cannot watch a key that it has deleted",
            )
            .into());
        }
        Ok(self.missing.token(key))
    }
}
