//! An operator can evaluate Lua code on a user's data. The command line makes a dry run by default,
//! and the code has its caller's rights.

use anyhow::{Context as _, ensure};
use cirrus_proto::Reason;
use cirrus_proto::v1::{CallRequest, LuaCode, RequestId};
use cirrus_tests::cluster::TestCluster;
use cirrus_tests::node_client::reason;
use cirrus_tests::outcome::TestResult;
use cirrus_tests::wait::eventually;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn evaluated_code_writes_nothing_until_it_is_committed() -> TestResult {
    let cluster = TestCluster::of_any_size().await?;
    let node = cluster.node(1)?;
    let cirrus = cluster.command_line();
    node.put("{ada}/name", "Ada").await?;

    let expression = "kv.get('{' .. key .. '}/name') -- a comment";
    let read = cirrus.run(&["eval", "--key", "ada", expression]).await?;
    assert_eq!((read.code, read.output.as_str()), (0, "Ada\n"), "{read:?}");

    let statements = "kv.put('{ada}/name', 'Eve') log('renamed')
                      sql.exec('notes', 'CREATE TABLE t (n)')
                      return json.decode('[1]')";
    let dry = cirrus.run(&["eval", "--key", "ada", statements]).await?;
    for expected in ["renamed", "Eve", "change database", "--commit"] {
        assert!(dry.errors.contains(expected), "{expected}: {dry:?}");
    }
    assert!(!dry.errors.contains("version 1"), "{dry:?}");
    assert_eq!(node.value("{ada}/name").await?, Some(b"Ada".to_vec()));

    let commit = ["eval", "--key", "ada", statements, "--commit"];
    assert_eq!(cirrus.json(&commit).await?["value"][0], 1);
    assert_eq!(node.value("{ada}/name").await?, Some(b"Eve".to_vec()));

    for (code, expected) in [
        ("local a\nerror('no')", "(eval):2: no"),
        ("end, other = function()", "INVALID_FIELD"),
        ("require('notes')", "cannot use require"),
        ("while true do end", "CALL_TIMEOUT"),
    ] {
        let failed = cirrus.run(&["eval", "--key", "ada", code]).await?;
        assert!(
            failed.code == 2 && failed.errors.contains(expected),
            "{failed:?}"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_evaluation_takes_effect_once() -> TestResult {
    let cluster = TestCluster::of_any_size().await?;
    let node = cluster.node(1)?;
    let request = |source: &str| CallRequest {
        eval: Some(Box::new(LuaCode {
            source: source.to_owned(),
        })),
        key: "ada".into(),
        args: vec!["x".into()],
        request_id: Some(RequestId {
            client_id: "c".into(),
            sequence: 1,
            ..RequestId::default()
        }),
        ..Default::default()
    };

    let mut procedures = node.procedures.clone();
    for _ in 0..2 {
        let append = request("kv.put(key, (kv.get(key) or '') .. (...))");
        procedures.call(append).await?;
    }
    assert_eq!(node.value("ada").await?, Some(b"x".to_vec()));

    let other = procedures.call(request("1")).await;
    let refused = other.err().context("other code has got the first answer")?;
    assert_eq!(reason(&refused), Some(Reason::RequestIdReused));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn evaluated_code_has_its_callers_rights_and_is_audited() -> TestResult {
    let cluster = TestCluster::secure(1, 1, "").await?;
    let rules = [
        "allow upload",
        "allow call procedure=redis.eval",
        "allow read,write user=ada",
        "deny write prefix={ada}/locked",
        "deny ddl",
    ];
    let token = cluster.account("support", &rules).await?;
    let support = cluster.command_line_with(&[("CIRRUS_TOKEN", token.as_str())])?;

    let allowed = "kv.put('{ada}/name', 'Ada') return sql.query('notes', 'SELECT 7 AS n')[1].n";
    let committed = support
        .json(&["eval", "--key", "ada", allowed, "--commit"])
        .await?;
    assert_eq!(committed["value"], 7);

    for code in [
        "kv.get('{bob}/name')",
        "kv.scan('{bob}/')",
        "kv.put('{ada}/locked', 'x')",
        "kv.delete_user('ada')",
        "sql.query({dbname = 'notes', user = 'bob'}, 'SELECT 1')",
        "sql.exec('notes', 'CREATE TABLE t (n)')",
        "timer.set('t', 0, 'app.ring')",
    ] {
        let failed = support
            .run(&["eval", "--key", "ada", code, "--commit"])
            .await?;
        assert!(
            failed.errors.contains("PERMISSION_DENIED"),
            "{code}: {failed:?}"
        );
    }

    let admin = cluster.command_line();
    eventually("the evaluation is in the audit log", async || {
        let follow = [
            "audit",
            "follow",
            "--since",
            "1 hour ago",
            "--until-now",
            "-o",
            "json",
        ];
        let events = admin.run(&follow).await?;
        ensure!(events.output.contains("eval with key ada"), "{events:?}");
        Ok(())
    })
    .await?;
    Ok(())
}
