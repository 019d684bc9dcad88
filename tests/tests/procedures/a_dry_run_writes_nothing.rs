//! A dry run returns the steps and effects of a procedure call, but changes nothing. A traced call
//! returns its steps, and takes effect.
#![allow(clippy::unwrap_used)]

use cirrus_proto::Reason;
use cirrus_proto::v1::{CallRequest, CallResponse, RequestId};
use cirrus_tests::cluster::TestCluster;
use cirrus_tests::node_client::{NodeClient, reason};
use cirrus_tests::outcome::TestResult;
use tonic::{Code, Status};

const LIBRARY: &str = r#"
function move(key, to)
    local value = kv.get(key)
    kv.put(to, value, {ttl_ms = 60000})
    kv.put(to, value .. "!")
    kv.delete(key)
    log("moved", key)
    return value
end
function fail(key)
    kv.put(key, "changed")
    error("on purpose")
end
function busy(key)
    kv.put(key, "changed")
    while true do end
end
function large(key)
    kept = string.rep(key, 333334)
    return #kept
end
function rank(key)
    redis.call("zadd", key .. "z", 5, "secret")
    return #redis.call("ZRANGE", key .. "z", 0, -1)
end
function many(key)
    for i = 1, 2000 do kv.get(key) end
    return "done"
end
"#;

async fn call(
    node: &NodeClient,
    function: &str,
    dry_run: bool,
    trace: bool,
) -> Result<CallResponse, Status> {
    let request = CallRequest {
        procedure: format!("mover.{function}"),
        key: "{a}1".into(),
        args: vec!["{a}2".into()],
        // All calls have the same request id, since a dry run does not use it up.
        request_id: Some(RequestId {
            client_id: "c".into(),
            sequence: 1,
            ..RequestId::default()
        }),
        dry_run,
        trace,
        ..Default::default()
    };
    Ok(node.procedures.clone().call(request).await?.into_inner())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_a_call_would_do_is_told_and_not_done() -> TestResult {
    let cluster = TestCluster::three_nodes().await?;
    cluster.node(1)?.upload("mover", LIBRARY).await?;
    cluster.node(1)?.put("{a}1", "value").await?;
    for node in cluster.all_nodes()? {
        let dry = call(&node, "move", true, false).await?;
        assert_eq!(
            (dry.result.as_ref(), dry.library_version),
            (&b"value"[..], 1)
        );
        let large = call(&node, "large", true, false).await?.memory_bytes;
        assert!((1_000_000..10_000_000).contains(&large), "{large} bytes");
        let operations: Vec<_> = dry
            .steps
            .iter()
            .map(|step| step.operation.as_str())
            .collect();
        assert_eq!(
            operations,
            ["kv.get", "kv.put", "kv.put", "kv.delete", "log"]
        );
        assert_eq!(
            (dry.steps[1].key.as_ref(), dry.steps[4].text.as_str()),
            (&b"{a}2"[..], "moved {a}1")
        );
        assert!(
            dry.steps
                .windows(2)
                .all(|pair| pair[0].at_us <= pair[1].at_us),
            "{dry:?}"
        );
        let effects = dry.dry_run.unwrap().effects;
        let effects: Vec<_> = effects
            .iter()
            .map(|e| (e.key.as_ref(), e.deleted, e.value.as_ref()))
            .collect();
        assert_eq!(
            effects,
            [(&b"{a}2"[..], false, &b"value!"[..]), (b"{a}1", true, b"")]
        );
        assert_eq!(node.value("{a}1").await?, Some(b"value".to_vec()));
        assert_eq!(node.value("{a}2").await?, None);

        for (function, expected) in [
            ("fail", Reason::ProcedureFailed),
            ("busy", Reason::CallTimeout),
            ("nothing", Reason::FunctionNotFound),
        ] {
            let dry = call(&node, function, true, false).await?.dry_run.unwrap();
            let failure = dry.failure.unwrap();
            assert_eq!(
                (failure.reason.as_str(), dry.effects.len()),
                (expected.as_str(), 0),
                "{function}"
            );
            assert_eq!(failure.code, i32::from(expected.code()), "{function}");
        }

        let ranking = call(&node, "rank", true, false).await?.steps;
        let commands = ranking
            .iter()
            .map(|step| (&step.key[..], step.text.as_str()));
        assert_eq!(
            Vec::from_iter(commands),
            [(&b"{a}1z"[..], "ZADD"), (&b"{a}1z"[..], "ZRANGE")]
        );
        assert_eq!(call(&node, "many", true, false).await?.steps.len(), 1000);
        assert_eq!(node.value("{a}1").await?, Some(b"value".to_vec()));
    }
    let node = cluster.node(2)?;
    let traced = call(&node, "move", false, true).await?;
    assert_eq!((traced.steps.len(), traced.dry_run), (5, None));
    assert_eq!(node.value("{a}2").await?, Some(b"value!".to_vec()));
    // With `failure_in_response`, the response to a failed call contains its steps.
    for (function, sequence, reason) in [
        ("fail", 2, Reason::ProcedureFailed),
        ("busy", 3, Reason::CallTimeout),
    ] {
        let request = CallRequest {
            procedure: format!("mover.{function}"),
            key: "{a}3".into(),
            request_id: Some(RequestId {
                client_id: "c".into(),
                sequence,
                ..RequestId::default()
            }),
            trace: true,
            failure_in_response: true,
            ..Default::default()
        };
        let failed = node
            .procedures
            .clone()
            .call(request.clone())
            .await?
            .into_inner();
        let failure = failed.failure.clone().unwrap();
        assert_eq!(
            (failure.reason.as_str(), failed.library_version),
            (reason.as_str(), 1),
            "{failure:?}"
        );
        assert_eq!(
            (failed.steps.len(), failed.steps[0].operation.as_str()),
            (1, "kv.put"),
            "{failed:?}"
        );
        assert!(failed.cpu_us > 0 && failed.memory_bytes > 0, "{failed:?}");
        assert_eq!(node.value("{a}3").await?, None);
        // The procedure's own error is remembered under the request id. Any other failure leaves
        // the id unused.
        match reason {
            Reason::ProcedureFailed => {
                assert_eq!(
                    node.procedures.clone().call(request).await?.into_inner(),
                    failed
                );
            }
            _ => {
                let other = CallRequest {
                    procedure: "mover.large".into(),
                    ..request
                };
                assert_eq!(
                    node.procedures
                        .clone()
                        .call(other)
                        .await?
                        .into_inner()
                        .failure,
                    None
                );
            }
        }
    }
    let failed = call(&node, "nothing", false, true).await.unwrap_err();
    // The traced call to `move` has used the request id.
    assert_eq!(
        (failed.code(), reason(&failed)),
        (Code::InvalidArgument, Some(Reason::RequestIdReused))
    );
    Ok(())
}
