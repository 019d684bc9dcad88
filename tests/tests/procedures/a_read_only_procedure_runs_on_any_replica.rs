//! A procedure that is declared read-only runs as a read: it adds nothing to the log, and any
//! replica serves it with the consistency that the caller chose.
#![allow(clippy::unwrap_used)]

use std::time::Duration;

use anyhow::{Context as _, ensure};
use cirrus_proto::Reason;
use cirrus_proto::v1::{
    CallRequest, CallResponse, KillCallRequest, ListRunningCallsRequest, LuaValue, PutRequest,
    ReadConsistency,
};
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::node_client::{NodeClient, call_request, reason};
use cirrus_tests::outcome::TestResult;
use cirrus_tests::shards::shard_status;
use cirrus_tests::wait::eventually;
use tonic::Status;

const LIBRARY: &str = "
--- The sum of both keys.
---@procedure sum
---@key first
---@key second
---@read_only
function sum(first, second)
    local sum = integer.create(0)
    for _, key in {first, second} do
        sum = integer.add(sum, integer.fromstring(kv.get(key) or '0'))
    end
    return sum
end

--- Takes one from the first and gives so many to the second.
---@procedure move
---@key from
---@key to
---@param count integer
function move(from, to, count)
    kv.incr(from, -1)
    kv.incr(to, count)
    return kv.get(to)
end

---@procedure cheat
---@read_only
function cheat(key) kv.put(key, 'changed') end

---@procedure endless
---@read_only
function endless(key)
    kv.get(key)
    while true do end
end
";

fn request(function: &str, arguments: &[LuaValue], consistency: ReadConsistency) -> CallRequest {
    CallRequest {
        procedure: format!("bank.{function}"),
        key: "{a}1".into(),
        more_keys: if function == "sum" || function == "move" {
            vec!["{a}2".into()]
        } else {
            vec![]
        },
        values: arguments.to_vec(),
        typed_result: true,
        consistency: consistency.into(),
        ..Default::default()
    }
}

async fn call(node: &NodeClient, request: CallRequest) -> Result<CallResponse, Status> {
    Ok(node.procedures.clone().call(request).await?.into_inner())
}

async fn last_index(node: &NodeClient, shard_id: u32) -> anyhow::Result<u64> {
    Ok(shard_status(&node.status().await?, shard_id)?.last_log_index)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn and_leaves_the_log_as_it_is() -> TestResult {
    let cluster = TestCluster::three_nodes().await?;
    let nodes = cluster.all_nodes()?;
    let library = nodes[0].upload("bank", LIBRARY).await?;
    let declared: Vec<_> = library
        .declarations
        .iter()
        .map(|one| (&*one.name, one.read_only, one.keys.len()))
        .collect();
    assert_eq!(
        declared,
        [
            ("cheat", true, 0),
            ("endless", true, 0),
            ("move", false, 2),
            ("sum", true, 2)
        ]
    );

    let large = (1_i64 << 53) + 1;
    let moved = call(
        &nodes[1],
        request("move", &[(large + 1).into()], ReadConsistency::Unspecified),
    )
    .await?;
    assert_eq!(moved.value, Some((large + 1).to_string().into()));
    let shard_id = cluster.shard_of("{a}1").await?;
    let leader = cluster.node(cluster.leader_of_shard(shard_id).await?)?;
    let before = last_index(&leader, shard_id).await?;
    for node in &nodes {
        for consistency in [
            ReadConsistency::Unspecified,
            ReadConsistency::Linearizable,
            ReadConsistency::Lease,
        ] {
            let answer = call(
                node,
                CallRequest {
                    trace: true,
                    ..request("sum", &[], consistency)
                },
            )
            .await?;
            assert_eq!(
                (answer.value, answer.library_version),
                (Some(large.into()), 1)
            );
            assert_eq!(answer.steps.len(), 2, "{:?}", answer.steps);
        }
        let cheated = call(node, request("cheat", &[], ReadConsistency::Unspecified))
            .await
            .unwrap_err();
        assert_eq!(reason(&cheated), Some(Reason::ReadOnly), "{cheated:?}");
        let not_read = call(node, request("move", &[1.into()], ReadConsistency::Stale))
            .await
            .unwrap_err();
        assert_eq!(reason(&not_read), Some(Reason::NotReadOnly), "{not_read:?}");
        // A call is refused before it runs if an argument is invalid.
        let refused = call(
            node,
            request(
                "sum",
                &[1.into(), LuaValue::default()],
                ReadConsistency::Stale,
            ),
        )
        .await;
        assert_eq!(reason(&refused.unwrap_err()), Some(Reason::InvalidField));
    }
    assert_eq!(
        last_index(&leader, shard_id).await?,
        before,
        "reads have entered the log"
    );
    assert_eq!(nodes[0].value("{a}1").await?, Some(b"-1".to_vec()));

    // After the declaration is removed, the next call through any node may write.
    let undeclared = LIBRARY.replace(
        "---@procedure cheat\n---@read_only\n",
        "---@procedure cheat\n",
    );
    nodes[2].upload("bank", undeclared).await?;
    for node in &nodes {
        call(node, request("cheat", &[], ReadConsistency::Unspecified)).await?;
    }
    assert!(last_index(&leader, shard_id).await? > before);
    assert_eq!(nodes[0].value("{a}1").await?, Some(b"changed".to_vec()));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn and_needs_no_majority_where_stale_will_do() -> TestResult {
    let config = "[limits]\ncall_cpu_ms = 60000\n".to_owned();
    let options = ClusterOptions {
        shards: 1,
        config,
        ..ClusterOptions::default()
    };
    let mut cluster = TestCluster::start(options).await?;
    cluster.node(1)?.upload("bank", LIBRARY).await?;
    cluster.node(1)?.put("{a}1", "3").await?;
    cluster.node(1)?.put("{a}2", "4").await?;
    let leader = cluster.leader_of_shard(1).await?;
    let survivor = cluster
        .node_ids()
        .into_iter()
        .find(|&node_id| node_id != leader)
        .unwrap();
    let node = NodeClient::new(&cluster.endpoint(survivor)?, Duration::from_secs(50))?;
    eventually("the survivor-to-be has all", async || {
        let answer = call(&node, request("sum", &[], ReadConsistency::Stale)).await?;
        ensure!(answer.value == Some(7.into()), "{answer:?}");
        Ok(())
    })
    .await?;

    // The follower runs the call itself, so the list names the follower as the call's node. The
    // call can be killed through any node.
    let caller = node.clone();
    let endless = request("endless", &[], ReadConsistency::Stale);
    let called = tokio::spawn(async move { call(&caller, endless).await });
    let running = eventually("the call is listed", async || {
        let running = node
            .procedures
            .clone()
            .list_running_calls(ListRunningCallsRequest {})
            .await?
            .into_inner();
        running.calls.into_iter().next().context("no call runs")
    })
    .await?;
    assert_eq!(
        (running.node_id, running.shard_id, &*running.procedure),
        (survivor, 1, "bank.endless")
    );
    let kill = KillCallRequest {
        call_id: running.call_id,
    };
    assert!(
        cluster
            .node(leader)?
            .procedures
            .clone()
            .kill_call(kill)
            .await?
            .into_inner()
            .killed
    );
    assert_eq!(
        reason(&called.await?.unwrap_err()),
        Some(Reason::CallKilled)
    );

    for node_id in cluster
        .node_ids()
        .into_iter()
        .filter(|&node_id| node_id != survivor)
    {
        cluster.kill9(node_id).await?;
    }
    let answer = call(&node, request("sum", &[], ReadConsistency::Stale)).await?;
    assert_eq!(answer.value, Some(7.into()));
    let impatient = NodeClient::new(&cluster.endpoint(survivor)?, Duration::from_secs(2))?;
    for consistency in [ReadConsistency::Unspecified, ReadConsistency::Lease] {
        let refused = call(&impatient, request("sum", &[], consistency)).await;
        assert!(
            refused.is_err(),
            "a minority answered {refused:?} as if it were current"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn and_only_once_if_it_is_stopped_after_it_found_an_expired_value() -> TestResult {
    let cluster = TestCluster::three_nodes().await?;
    let node = cluster.node(1)?;
    node.upload("bank", LIBRARY).await?;
    let short_lived = PutRequest {
        key: "{a}1".into(),
        value: "1".into(),
        ttl_ms: 50,
        ..PutRequest::default()
    };
    node.put_request(short_lived).await?;
    tokio::time::sleep(Duration::from_millis(60)).await;
    // If a call's answer depends on an expired value, the node stores the shard's clock, so that
    // later leaders agree that the value has expired, and then runs the call again. This call is
    // stopped before it has an answer, so it must not run again.
    let stopped = call(
        &node,
        request("endless", &[], ReadConsistency::Linearizable),
    )
    .await
    .unwrap_err();
    assert_eq!(reason(&stopped), Some(Reason::CallTimeout));
    let mut runs = 0.0;
    for node_id in cluster.node_ids() {
        runs += cluster.metric(node_id, "cirrus_calls_total").await?;
    }
    assert_eq!(runs, 1.0);
    Ok(())
}

/// Quick calls stay on the thread that has received them. One that turns out to need more must
/// begin again elsewhere, without anybody noticing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn and_answers_alike_when_a_quick_one_turns_slow() -> TestResult {
    const QUICK_CALLS: usize = 20;
    let library = "
        ---@procedure fill
        function fill(key)
            for number = 1, 600 do kv.put(key .. number, 'x') end
            return sql.exec('d', 'CREATE TABLE t (x)') and 'filled'
        end

        local WORK = {
            quick = function(key) return kv.get(key .. 1) end,
            loop = function() local n = 0 for _ = 1, 3000000 do n += 1 end return n end,
            scan = function(key) return #_fwmkeys(key) end,
            sql = function() return #sql.query('d', 'SELECT 1') end,
            sleep = function() return _sleep(0.03) end,
        }

---@procedure read
---@read_only
        function read(key, kind) return select(2, pcall(WORK[kind], key)) end";
    let options = ClusterOptions {
        shards: 1,
        config: "[limits]\ncall_cpu_ms = 60000\n".to_owned(),
        ..ClusterOptions::default()
    };
    let cluster = TestCluster::start(options).await?;
    let node = cluster.node(1)?;
    node.upload("work", library).await?;
    call(&node, call_request("work.fill", "{a}", &[])).await?;

    let mut calls = 1;
    for (kind, expected) in [
        ("loop", "3000000"),
        ("scan", "600"),
        ("sleep", "true"),
        ("sql", "1"),
    ] {
        for _ in 0..QUICK_CALLS {
            let answer = call(&node, call_request("work.read", "{a}", &["quick"])).await?;
            assert_eq!(answer.result, "x");
        }
        let answer = call(&node, call_request("work.read", "{a}", &[kind])).await?;
        assert_eq!(answer.result, expected, "{kind}");
        calls += QUICK_CALLS + 1;
    }

    let mut counted = 0.0;
    for node_id in cluster.node_ids() {
        counted += cluster.metric(node_id, "cirrus_calls_total").await?;
    }
    assert_eq!(counted, calls as f64, "a dropped run is no call");
    Ok(())
}
