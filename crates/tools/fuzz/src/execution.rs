//! Targets that execute their input on a shard in memory. Each input gets a new shard and a new
//! interpreter, so that it reproduces a crash by itself.

use std::sync::LazyLock;

use bytes::Bytes;
use cirrus_kv::{AnyKey, MemoryShard};
use cirrus_lua::{Arguments, Inspected, Invocation, LibrarySource, Runtime};
use cirrus_lua_extensions::EXTENSIONS;
use cirrus_lua_redis::Interpreter;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Command, RedisExecute};
use cirrus_proto::limits::{Limits, SqlLimits};
use cirrus_proto::v1::{CallRequest, LuaValue, RedisUnit};
use cirrus_proto::{Failure, Principal, Reason};
use cirrus_redis_commands::{RunMode, Runner};
use cirrus_sql::{Cell, DatabaseId, Databases, Parameters, Request, Statement};
use prost::Message as _;

const NOW_MS: u64 = 1_800_000_000_000;

/// Bounds the time of an input whose requests all reach their limits.
const LINES_MAX: usize = 32;

/// With short limits, many requests are stopped halfway.
const LIMITS: Limits = Limits {
    call_cpu_ms: 20,
    ..Limits::DEFAULT
};
const SQL_LIMITS: SqlLimits = SqlLimits {
    cpu_ms: 100,
    ..SqlLimits::DEFAULT
};

const LIBRARY: &[u8] = include_bytes!("procedures.lua");

static INSPECTED: LazyLock<Inspected> = LazyLock::new(|| {
    let inspected = cirrus_lua::inspect("app", LIBRARY, &Limits::DEFAULT, EXTENSIONS, &|_, _| {
        Ok(Vec::new())
    });
    inspected.expect("the library is valid")
});

fn lines(bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    let all = bytes.split(|byte| *byte == b'\n');
    all.filter(|line| !line.is_empty()).take(LINES_MAX)
}

/// A request may fail, but no input excuses an internal error.
fn assert_no_internal_error<T>(outcome: Result<T, Failure>) {
    if let Err(failure) = outcome {
        assert_ne!(failure.reason, Reason::Internal, "{failure}");
    }
}

/// Calls each function of `procedures.lua` with the lines as its arguments: first as strings, and
/// then as typed values.
pub(crate) fn call(bytes: &[u8]) {
    let strings: Vec<Bytes> = lines(bytes).map(Bytes::copy_from_slice).collect();
    call_each_function(Arguments::Strings(&strings));

    let request = CallRequest {
        procedure: "app.echo".to_owned(),
        key: "{ada}".into(),
        values: lines(bytes).filter_map(typed_value).collect(),
        ..CallRequest::default()
    };
    let command = Command::own(Kind::Call(request.clone()));
    if cirrus_kv::validate(&command, &LIMITS).is_ok() {
        call_each_function(Arguments::Values(&request.values));
    }
}

/// Decodes an argument as HTTP does, or else as gRPC does.
fn typed_value(line: &[u8]) -> Option<LuaValue> {
    match serde_json::from_slice::<serde_json::Value>(line) {
        Ok(json) => cirrus_proto::json::from_json(&json).ok(),
        Err(_) => LuaValue::decode(line).ok(),
    }
}

fn call_each_function(arguments: Arguments<'_>) {
    let library = LibrarySource {
        name: "app".to_owned(),
        version: 1,
        source: Bytes::from_static(LIBRARY),
        requires: Vec::new(),
        modules: Vec::new(),
    };
    let key = Bytes::from_static(b"{ada}");
    let mut shard = MemoryShard::starting_at(NOW_MS, LIMITS);
    let mut runtime = Runtime::new(LIMITS, EXTENSIONS, 0);

    for function in &INSPECTED.functions {
        let mut declarations = INSPECTED.declarations.iter();
        let invocation = Invocation {
            library: &library,
            required: &[],
            function,
            declaration: declarations.find(|declared| declared.name == *function),
            principal: Principal::Cluster,
            key: &key,
            more_keys: &[],
            arguments,
            typed_result: true,
            strict_returns: true,
            handlers: None,
            trace: None,
            patience: None,
        };
        let outcome =
            shard.try_run(|transaction| runtime.call(invocation, transaction, &AnyKey, None));
        assert_no_internal_error(outcome);
    }
}

/// Executes each line as an inline command of Redis, which may be a script.
pub(crate) fn redis_commands(bytes: &[u8]) {
    let mut shard = MemoryShard::starting_at(NOW_MS, LIMITS);
    let mut runner = Runner::<Interpreter>::default();

    for line in lines(bytes) {
        let unit = RedisUnit {
            commands: [line, b"\r\n"].concat().into(),
            resp3: bytes.len().is_multiple_of(2),
            ..RedisUnit::default()
        };
        let request = RedisExecute {
            key: "key".into(),
            units: vec![unit],
            ..RedisExecute::default()
        };
        let outcome = shard.try_run(|transaction| {
            let start = transaction.savepoint();
            runner.begin_command(transaction);
            runner.run(&request, transaction, &AnyKey, RunMode::OwnThread)?;
            runner.end_command(transaction, start);
            Ok(())
        });
        assert_no_internal_error(outcome);

        // Some keys expire between two commands.
        shard.advance_to(shard.head.clock_ms + 1000);
    }
}

/// Executes each line as a request of SQL.
pub(crate) fn sql(bytes: &[u8]) {
    let statements = lines(bytes).map(|line| Statement::script(String::from_utf8_lossy(line)));
    execute_each(statements);
}

/// Executes each line of `statements.sql`, with the input's first two lines as `:a` and `:b`.
pub(crate) fn sql_parameters(bytes: &[u8]) {
    let mut cells = Vec::new();
    for (name, line) in ["a", "b"].into_iter().zip(lines(bytes)) {
        let cell = match str::from_utf8(line) {
            Ok(text) => Cell::Text(text.to_owned()),
            Err(_) => Cell::Blob(Bytes::copy_from_slice(line)),
        };
        cells.push((name.to_owned(), cell));
    }

    let statements = include_str!("statements.sql").lines().map(|sql| Statement {
        parameters: Parameters::Named(cells.clone()),
        ..Statement::new(sql)
    });
    execute_each(statements);
}

fn execute_each(statements: impl Iterator<Item = Statement>) {
    let id = DatabaseId::new(0, "ada", "notes");
    let mut shard = MemoryShard::starting_at(NOW_MS, LIMITS);
    let mut databases = Databases::new(SQL_LIMITS).expect("SQLite has our patches");

    for statement in statements {
        let request = Request::new(&id, std::slice::from_ref(&statement));
        let outcome = shard.try_run(|transaction| databases.execute(transaction, request));
        assert_no_internal_error(outcome);
    }
}
