//! The Lua and the SQL that the bench runs on Cirrus, their requests, and the checks of their
//! results. Unary calls and pipelines share them.

use bytes::Bytes;
use cirrus_proto::v1::{
    CallRequest, SqlDatabase, SqlExecuteRequest, SqlExecuteResponse, SqlStatement,
};

use crate::recorder::OperationError;

/// The library that `--op call` uses: a read-modify-write of two keys, in the style of LightCloud's
/// scripts.
pub(super) const LIBRARY: &str = "bench";
pub(super) const LIBRARY_SOURCE: &str = "\
function incr(key, amount)
    local sum = tonumber(_get(key) or '0') + tonumber(amount)
    _put(key, tostring(sum))
    local total = '{' .. key .. '}/total'
    _put(total, tostring(tonumber(_get(total) or '0') + tonumber(amount)))
    return sum
end

function transfer(from, to, amount)
    _put(from, tostring(tonumber(_get(from) or '0') - tonumber(amount)))
    _put(to, tostring(tonumber(_get(to) or '0') + tonumber(amount)))
    return 1
end

function cycle(queue, job)
    local function append()
        kv.put(string.format('{%s}/job/%012d', queue, kv.incr('{' .. queue .. '}/count')), job)
    end
    local first = kv.scan('{' .. queue .. '}/job/', {limit = 1})[1]
    if first then
        kv.delete(first.key)
    else
        for _ = 1, 99 do append() end
    end
    append()
    return 1
end
";
/// `--op queue` calls this. The queue always has 100 jobs.
const QUEUE_PROCEDURE: &str = "bench.cycle";
const QUEUE: &[u8] = b"bench/queue";
const PROCEDURE: &str = "bench.incr";
/// `--op transfer` calls this. It reads and writes as many keys as [`PROCEDURE`].
const TRANSFER_PROCEDURE: &str = "bench.transfer";

/// The library of `--op cart`. Its source follows [`crate::cart::ADD_ITEM`].
pub(super) const CART_LIBRARY: &str = "bench_cart";
pub(super) const CART_SOURCE: &str = "
function add(key)
    local cart = json.decode(kv.get(key))
    local total = add_item(cart)
    kv.put(key, json.encode(cart))
    return total
end
";
const CART_PROCEDURE: &str = "bench_cart.add";

/// The user and the name of the database of `--op sql-update`.
pub(super) const DATABASE_USER: &[u8] = b"bench";
const DATABASE_NAME: &str = "counter";
const CREATE_COUNTER: [&str; 2] = [
    "CREATE TABLE IF NOT EXISTS counters (id INTEGER PRIMARY KEY, n INTEGER)",
    "INSERT OR IGNORE INTO counters VALUES (1, 0)",
];
const UPDATE_COUNTER: &str = "UPDATE counters SET n = n + 1 WHERE id = 1";

fn call(procedure: &str, key: Bytes, args: Vec<Bytes>) -> CallRequest {
    CallRequest {
        procedure: procedure.to_owned(),
        key,
        args,
        ..Default::default()
    }
}

pub(super) fn increment(key: Bytes) -> CallRequest {
    call(PROCEDURE, key, vec![Bytes::from_static(b"1")])
}

/// Checks the result of [`increment`]. The call has added one, so the counter must be positive.
pub(super) fn check_sum(sum: &[u8]) -> Result<(), OperationError> {
    let sum = String::from_utf8_lossy(sum);
    match sum.parse::<i64>() {
        Ok(1..) => Ok(()),
        _ => Err(OperationError::new(
            "WRONG_RESULT",
            format!("an increment returned {sum:?}; expected a positive number"),
        )),
    }
}

pub(super) fn transfer(from: Bytes, to: Bytes) -> CallRequest {
    CallRequest {
        more_keys: vec![to],
        ..call(TRANSFER_PROCEDURE, from, vec![Bytes::from_static(b"1")])
    }
}

pub(super) fn add_to_cart(key: Bytes) -> CallRequest {
    call(CART_PROCEDURE, key, Vec::new())
}

/// Reads the result of [`add_to_cart`].
pub(super) fn cart_total(result: &[u8]) -> Result<i64, OperationError> {
    let total = String::from_utf8_lossy(result);
    total.parse().map_err(|_| {
        let problem = format!("the cart procedure returned {total:?}; expected a number");
        OperationError::new("WRONG_RESULT", problem)
    })
}

pub(super) fn cycle(job: Bytes) -> CallRequest {
    call(QUEUE_PROCEDURE, QUEUE.into(), vec![job])
}

pub(super) fn create_counter() -> SqlExecuteRequest {
    execute_request(&CREATE_COUNTER)
}

pub(super) fn update_counter() -> SqlExecuteRequest {
    execute_request(&[UPDATE_COUNTER])
}

/// Checks the response to [`update_counter`].
pub(super) fn check_update(response: &SqlExecuteResponse) -> Result<(), OperationError> {
    let first = response.results.first();
    match first.map_or(0, |result| result.affected_rows) {
        1 => Ok(()),
        count => Err(OperationError::new(
            "WRONG_RESULT",
            format!("an UPDATE changed {count} rows; expected 1"),
        )),
    }
}

/// Returns a request that runs these statements on the shared database.
fn execute_request(statements: &[&str]) -> SqlExecuteRequest {
    let database = SqlDatabase {
        dbfile: 0,
        user: Bytes::from_static(DATABASE_USER),
        dbname: DATABASE_NAME.to_owned(),
    };
    let statement = |sql: &&str| SqlStatement {
        sql: (*sql).to_owned(),
        ..Default::default()
    };
    SqlExecuteRequest {
        database: Some(database),
        statements: statements.iter().map(statement).collect(),
        request_id: None,
    }
}
