//! Scripts that were written for one machine, in the style of Tokyo Tyrant's examples and
//! LightCloud's, need not know about shards.

use anyhow::{Context as _, Result};
use cirrus_client::Client;
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::node_client::call_request;
use cirrus_tests::outcome::TestResult;
use cirrus_tests::placement::{check_split, set};
use cirrus_tests::wait::eventually;

use super::setup::outcome;

const QUEUE: &str = include_str!("../../pages/queue.lua");

/// An inverted index, with a key for each word, as in `usherette.lua`.
const INDEX: &str = r#"
function add(id, text)
    for word in text:gmatch("%S+") do _putcat(word, _pack("w", tonumber(id))) end
    return "ok"
end
function search(phrase)
    local found
    for word in phrase:gmatch("%S+") do
        local ids = _unpack("w*", _get(word) or "")
        found = found and _isect(found, ids) or ids
    end
    table.sort(found)
    return table.concat(found, ",")
end"#;

/// The key has the list's limit in front, as LightCloud's clients send it.
const LISTS: &str = r#"
function list_add(key, values)
    local limit, name = key:match("^(%d+)|(.*)")
    local list = _split((_get(name) or "") .. values, "~")
    table.remove(list)
    while #list > tonumber(limit) do table.remove(list, 1) end
    _put(name, table.concat(list, "~") .. "~")
    return _get(name)
end"#;

/// The functions for the whole database, as in `senatus.lua`.
const WHOLE: &str = r#"
function fill(key, count)
    for number = 1, tonumber(count) do _put(key .. number, "v" .. number) end
    return _rnum()
end
function rnum() return _rnum() end
function size() return _size() end
function fwmkeys(prefix, max) return table.concat(_fwmkeys(prefix, tonumber(max)), " ") end
function iterate()
    local keys = {}
    _iterinit()
    for key in function() return _iternext() end do table.insert(keys, key) end
    return #keys .. " " .. keys[1] .. " " .. keys[#keys]
end
function find(pattern)
    local found = ""
    _foreach(function(key, value)
        if key:match(pattern) then found = found .. key .. "=" .. value .. ";" end
        return true
    end)
    return found
end
function lengths()
    local counts = ""
    _mapreduce(function(key, value, emit) emit(#key, 1) return true end,
        function(length, ones) counts = counts .. length .. ":" .. #ones .. ";" return true end)
    return counts
end
function getlist(key, others) return table.concat(_misc("getlist", _split(others, " ")), " ") end
function vanish() return _vanish() and _rnum() end"#;

/// The stash, as in `senatus.lua` and `usherette.lua`. More than a page of words goes into it.
const STASH: &str = r#"
function put(key, value) return _stashputcat(key, value) and _stashget(key) end
function keep(key, value) return tostring(_stashputkeep(key, value)) end
function out(key) return tostring(_stashout(key)) end
function make(key, count)
    for number = 1, tonumber(count) do _stashput(key .. number, ("x"):rep(2000)) end
    return "ok"
end
function list()
    local keys = {}
    _stashforeach(function(key) table.insert(keys, key) return true end)
    return #keys .. " " .. table.concat(keys, " ", 1, math.min(#keys, 3))
end
function fail(key) _stashput(key, "lost") error("on purpose") end
function vanish() return tostring(_stashvanish()) end"#;

/// Procedure, key, argument and result.
const CALLS: &[(&str, &str, &str, &str)] = &[
    ("queue.enqueue", "jobs", "one", "ok"),
    ("queue.enqueue", "jobs", "two", "ok"),
    ("queue.enqueue", "jobs", "three", "ok"),
    ("queue.queuesize", "jobs", "", "3"),
    ("queue.dequeue", "jobs", "2", "one\ntwo"),
    ("queue.queuesize", "jobs", "", "1"),
    ("index.add", "1", "the quick brown fox", "ok"),
    ("index.add", "2", "the lazy dog and a fox", "ok"),
    ("index.search", "the fox", "", "1,2"),
    ("index.search", "lazy fox", "", "2"),
    ("lists.list_add", "3|ll_hello", "a~b~", "a~b~"),
    ("lists.list_add", "300|ll_hello", "c~d~", "a~b~c~d~"),
    ("lists.list_add", "3|ll_hello", "e~", "c~d~e~"),
    ("stash.put", "a", "1", "1"),
    ("stash.put", "b", "2", "2"),
    ("stash.put", "a", "3", "13"),
    ("stash.keep", "b", "4", "false"),
    ("stash.keep", "c", "5", "true"),
    ("stash.fail", "d", "", "PROCEDURE_FAILED"),
    ("stash.list", "e", "", "3 a b c"),
    ("stash.list", "_stash", "", "3 a b c"),
    ("stash.out", "b", "", "true"),
    ("stash.out", "b", "", "false"),
    ("stash.make", "word", "400", "ok"),
    ("stash.list", "f", "", "402 a c word1"),
    ("whole.rnum", "any", "", "11"),
    ("stash.vanish", "g", "", "true"),
    ("stash.list", "h", "", "0 "),
    ("stash.put", "i", "stays", "stays"),
    ("whole.vanish", "any", "", "0"),
    ("whole.fill", "k", "120", "120"),
    ("whole.size", "any", "", "744"),
    ("whole.fwmkeys", "k1", "4", "k1 k10 k100 k101"),
    ("whole.iterate", "any", "", "120 k1 k99"),
    (
        "whole.find",
        "^k.7$",
        "",
        "k17=v17;k27=v27;k37=v37;k47=v47;k57=v57;k67=v67;k77=v77;k87=v87;k97=v97;",
    ),
    ("whole.lengths", "any", "", "2:9;3:90;4:21;"),
    ("whole.getlist", "any", "k1 none k2", "k1 v1 k2 v2"),
];

/// Starts a node with all the scripts.
async fn start(shards: u32) -> Result<(TestCluster, Client)> {
    let cluster = TestCluster::start(ClusterOptions {
        nodes: 1,
        shards,
        ..Default::default()
    })
    .await?;
    let client = cluster.client(true).await?;
    for (name, source) in [
        ("queue", QUEUE),
        ("index", INDEX),
        ("lists", LISTS),
        ("whole", WHOLE),
        ("stash", STASH),
    ] {
        client.admin().upload_library(name, source).await?;
    }
    Ok((cluster, client))
}

async fn check_results(client: &Client, calls: &[(&str, &str, &str, &str)], when: &str) {
    for (procedure, key, argument, expected) in calls {
        let found = outcome(client, call_request(procedure, key, &[argument])).await;
        assert_eq!(found, *expected, "{procedure}({key}, {argument}) {when}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn on_eight_shards() -> TestResult {
    let mut contents = Vec::new();
    for shards in [1, 8] {
        let (cluster, client) = start(shards).await?;
        check_results(&client, CALLS, &format!("on {shards} shards")).await;
        contents.push(cluster.contents().await?);
    }
    assert_eq!(contents[0], contents[1]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_the_only_shard_has_split_by_itself() -> TestResult {
    let (_cluster, client) = start(1).await?;
    // By then, the stash has entries that the later calls read and change.
    let middle = CALLS.iter().position(|call| call.0 == "stash.fail");
    let (before, after) = CALLS.split_at(middle.context("no such call")?);
    check_results(&client, before, "before the split").await;

    // Databases make the shard large without adding keys, which the scripts would count.
    for number in 0..12 {
        let database = client.database(format!("filler{number}"), "blobs");
        let create = "CREATE TABLE blobs AS SELECT randomblob(110000) AS bytes";
        database.execute(create, ()).await?;
    }
    set(&client, "split_mib", 1).await?;
    eventually("the shard has split", async || {
        check_split(&client, 2).await
    })
    .await?;

    // The later calls fill the stash, which is no reason for another split here.
    set(&client, "split_mib", 0).await?;
    check_results(&client, after, "after the split").await;
    Ok(())
}
