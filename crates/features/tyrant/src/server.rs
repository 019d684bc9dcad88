//! Tokyo Tyrant's functions for the server itself: its clock, log, locks and compiler. Scripts may
//! not access its files.

use std::time::{Duration, Instant};

use cirrus_lua::LogLevel;
use cirrus_lua::extension::{
    Access, Answer, Levels, Operation, Raised, Safepoints, bytecode, check_budget, expect_text,
    one, string, type_name, write_line,
};
use mlua::chunk::ChunkMode;
use mlua::{Lua, Value};

use super::expect_number;

pub(super) const OPERATIONS: &[Operation] = &[
    Operation::global("_time", 0..=0, time),
    Operation::global("_sleep", 1..=1, sleep),
    Operation::global("_log", 1..=2, write_log),
    Operation::global("_lock", 1..=1, lock),
    Operation::global("_unlock", 1..=1, lock),
    Operation::global("_stat", 1..=1, refuse),
    Operation::global("_glob", 1..=1, refuse),
    Operation::global("_remove", 1..=1, refuse),
    Operation::global("_mkdir", 1..=1, refuse),
    Operation::internal("_eval", 1..=1, 2, load),
];

/// Maximum time that `_sleep` sleeps between two checks of the call's limits.
const SLEEP_SLICE: Duration = Duration::from_millis(5);

/// `_time()`: returns the time of the node's clock, in seconds since 1970, with a fraction. Unlike
/// `now()`, it advances while a call runs.
fn time(access: &mut Access<'_, '_>, _lua: &Lua, _arguments: &[Value]) -> Answer {
    access.transaction.note_time_dependence();

    // Keys that are made from the time must be the same in the next run of a transaction across
    // shards.
    let now = match access.transaction.fixed_time_ms() {
        Some(now_ms) => Duration::from_millis(now_ms),
        None => access.platform.now(),
    };
    one(Value::Number(now.as_secs_f64()))
}

/// `_sleep(seconds)`: sleeps, then returns true. Returns false immediately if the number is
/// negative. The shard is blocked while the call sleeps. Sleeping counts towards the call's limit
/// on elapsed time, so a call that sleeps too long is killed.
fn sleep(access: &mut Access<'_, '_>, _lua: &Lua, arguments: &[Value]) -> Answer {
    let seconds = expect_number(&arguments[0])?;
    if seconds.is_nan() || seconds < 0.0 {
        return one(Value::Boolean(false));
    }

    // Other tasks cannot wait for that. A call that runs out of time here is repeated on a thread
    // of its own.
    if access.transaction.is_thread_shared() {
        access.budget.exhaust();
    }

    // Sleep in slices, so that the call can be killed in between.
    let length = Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX);
    let start = Instant::now();
    loop {
        check_budget(access.budget)?;
        let left = length.saturating_sub(start.elapsed());
        if left.is_zero() {
            return one(Value::Boolean(true));
        }
        std::thread::sleep(left.min(SLEEP_SLICE));
    }
}

/// `_log(message[, level])`: writes a line to the node's log. Returns nothing. Levels: 0 debug, 1
/// information (the default), 2 error, 3 system, which is written as information.
fn write_log(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    // `write_line` would accept a message of any type.
    expect_text(lua, "message", &arguments[0])?;

    let level = match arguments.get(1) {
        None | Some(Value::Nil) => LogLevel::Info,
        Some(level) => match expect_number(level)? as i64 {
            0 => LogLevel::Debug,
            2 => LogLevel::Error,
            _ => LogLevel::Info,
        },
    };
    write_line(access, lua, level, &arguments[..1])
}

/// `_lock(k)`, `_unlock(k)`: do nothing and return true. Since calls on a shard run one at a time,
/// a call implicitly holds every lock.
fn lock(_access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    expect_text(lua, "key", &arguments[0])?;
    one(Value::Boolean(true))
}

/// Always fails. It replaces Tokyo Tyrant's file functions, since scripts may not access files.
fn refuse(_access: &mut Access<'_, '_>, _lua: &Lua, _arguments: &[Value]) -> Answer {
    Err(Raised::Misuse(
        "refused: a procedure cannot touch the server's files; store the data in keys instead"
            .to_owned(),
    ))
}

/// The first step of `_eval`: returns the source as a function in the call's environment, or nil
/// and the error. The source may be as long as a library.
fn load(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    // The compiler cannot be interrupted, so check the time before it starts.
    check_budget(access.budget)?;

    let Value::String(source) = &arguments[0] else {
        let actual = type_name(&arguments[0]);
        let problem = format!("the chunk must be a string, got {actual}");
        return Err(Raised::Misuse(problem));
    };
    let source = source.as_bytes();
    let limit = access.transaction.limits().library_bytes;
    if source.len() > limit {
        let problem = format!("the chunk has {} bytes, more than {limit}", source.len());
        return Err(Raised::Misuse(problem));
    }
    let Some(environment) = access.expose_environment() else {
        return Err(Raised::Misuse(
            "the library's global environment is not available yet; call _eval inside a function, \
             not in top-level code"
                .to_owned(),
        ));
    };

    // Do not optimise. Otherwise, Luau would look up some global variables when it loads the chunk,
    // and the chunk's functions would not see later assignments to them.
    let levels = Levels {
        optimization: 0,
        safepoints: Safepoints::Dense,
    };
    let compiled = match bytecode(&source, levels) {
        Ok(compiled) => compiled,
        Err(mlua::Error::SyntaxError { message, .. }) => {
            let error = string(lua, format!("eval:{message}").as_bytes())?;
            return Ok((Value::Nil, error));
        }
        Err(other) => return Err(other.into()),
    };

    let function = lua
        .load(compiled)
        .set_mode(ChunkMode::Binary)
        .set_name("=eval")
        .set_environment(environment)
        .into_function()?;
    one(Value::Function(function))
}
