//! EVAL and FCALL.

use std::sync::atomic::Ordering::Relaxed;

use anyhow::Result;
use cirrus_redis_commands::request;
use cirrus_tests::redis::RealRedis;

use crate::client::connect;
use crate::memory::Node;

#[tokio::test]
async fn scripts_return_what_they_return_in_a_real_redis() -> Result<()> {
    let (_server, mut real) = RealRedis::start().await?;
    let mut own = connect(&Node::new());
    for (protocol, script) in [2, 3].into_iter().flat_map(|protocol| {
        include_str!("scripts.txt")
            .lines()
            .map(move |script| (protocol, script))
    }) {
        for client in [&mut real, &mut own] {
            client.call(&format!("HELLO {protocol}")).await?;
            client
                .write(&request::to_bytes(&[
                    "EVAL", script, "1", "key", "argument",
                ]))
                .await?;
        }
        assert_eq!(own.read().await?, real.read().await?, "{script}");
    }
    Ok(())
}

#[tokio::test]
async fn a_script_that_exceeds_a_limit_changes_nothing_even_if_it_catches_the_error() -> Result<()>
{
    let mut client = connect(&Node::new());
    let cases = [
        (
            "pcall(function() while true do end end)",
            "-ERR CALL_TIMEOUT…",
        ),
        (
            "pcall(redis.call, 'rpush', 'k', 1, ('x'):rep(2^21))",
            "-ERR VALUE_TOO_LARGE…",
        ),
        ("return ('x'):rep(2^29)", "-ERR RESULT_TOO_LARGE…"),
        ("local t = {} t[1], t[2] = t, t return t", "-ERR …"),
    ];
    for (rest, error) in cases {
        client
            .expect(
                &format!("EVAL \"redis.call('rpush', 'k', 1) {rest}\" 0"),
                error,
            )
            .await?;
        client.expect("EXISTS k", "0").await?;
    }
    let brief = "EVAL \"for _ = 1, 1e6 do end\" 0\n".repeat(5000);
    client
        .expect(&format!("MULTI\n{brief}EXEC"), "-ERR CALL_TIMEOUT…")
        .await?;
    client
        .expect(
            "EVAL_RO \"redis.call('del', 'k')\" 0",
            "-ERR Write commands are not allowed…",
        )
        .await
}

#[tokio::test]
async fn a_script_that_computes_between_a_few_commands_becomes_large() -> Result<()> {
    let node = Node::new();
    let script = "for _ = 1, 8 do for _ = 1, 4e6 do end redis.call('get', 'k') end \
                  return redis.call('incr', 'k')";
    let command = format!("EVAL \"{script}\" 1 k");
    connect(&node).expect(&command, "1").await?;
    assert!(node.requests.load(Relaxed) > 1, "it was not rerouted");
    Ok(())
}

#[tokio::test]
async fn a_library_is_replaced_as_a_whole_and_outlives_a_flush() -> Result<()> {
    let mut client = connect(&Node::new());
    let library = |name, function| {
        format!(
            r##""#!lua name={name}\nredis.register_function('{function}', function(keys) return keys end)""##
        )
    };
    client
        .expect(
            &format!(
                "FUNCTION LOAD {}\nFLUSHALL\nFCALL old 1 k",
                library("a", "old")
            ),
            "[k]",
        )
        .await?;
    client
        .expect(
            &format!("FUNCTION LOAD {}", library("b", "old")),
            "-ERR Function old already exists",
        )
        .await?;
    client
        .expect(
            &format!("FUNCTION LOAD REPLACE {}\nFCALL old 0", library("a", "new")),
            "-ERR Function not found",
        )
        .await?;
    client
        .expect(
            "FUNCTION LIST",
            "[[library_name a engine LUA functions [[name new description nil flags []]]]]",
        )
        .await?;
    client
        .expect("FUNCTION DELETE a\nFUNCTION LIST", "[]")
        .await
}

#[tokio::test]
async fn a_function_never_sees_what_another_call_did_to_its_library() -> Result<()> {
    let library = "#!lua name=state
        local count, seen, LIMITS = 0, {}, {small = 1}
        local add = loadstring('local sum = 0 return function() sum += 1 return sum end')()
        local function read() return count + #seen + LIMITS.small end
        redis.register_function('read', read)
        redis.register_function('count', function() count += 1 return count end)
        redis.register_function('insert', function() table.insert(seen, 1) return #seen end)
        redis.register_function('raise', function() LIMITS.small += 1 return read() - 1 end)
        redis.register_function('loaded', function() return add() end)";
    let mut client = connect(&Node::new());
    client
        .write(&request::to_bytes(&["FUNCTION", "LOAD", library]))
        .await?;
    client.read().await?;

    for _ in 0..3 {
        for function in ["read", "count", "insert", "raise", "loaded"] {
            client.expect(&format!("FCALL {function} 0"), "1").await?;
        }
    }
    Ok(())
}
