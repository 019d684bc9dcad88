//! Operators can see, pause, drop, export and import timers and messages, and each command does all
//! that it says.

use anyhow::{Result, ensure};
use cirrus_client::Client;
use cirrus_client::v1::JobState;
use cirrus_proto::CATALOG_SHARD;
use cirrus_proto::internal::v1::control_timers::Change;
use cirrus_proto::internal::v1::node_client::NodeClient;
use cirrus_proto::internal::v1::{
    Command, ControlTimers, ExecuteRequest, command, execute_request,
};
use cirrus_proto::v1::{
    ChangeMatchingTimersRequest, ListTimersRequest, SplitShardsRequest, TimerAction, TimerState,
};
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::outcome::TestResult;
use cirrus_tests::post::{self, Obstacle, arm, mail, user};
use cirrus_tests::tier::size;
use cirrus_tests::wait::eventually;

async fn start(nodes: u64) -> Result<(TestCluster, Client)> {
    let cluster = TestCluster::start(ClusterOptions {
        nodes,
        shards: 2,
        // A call that sends many messages must not fail on a busy machine.
        config: "[limits]\ncall_cpu_ms = 10000\n".to_owned(),
        ..ClusterOptions::default()
    })
    .await?;
    let client = cluster.client(true).await?;
    client
        .admin()
        .upload_library(post::LIBRARY_NAME, post::LIBRARY)
        .await?;
    Ok((cluster, client))
}

/// Waits until exactly this many timers and messages have not run, and checks that a pause covers
/// each of them.
async fn await_held(client: &Client, count: usize) -> Result<()> {
    eventually("only those that are paused are left", async || {
        let page = client.admin().list_timers(ListTimersRequest::default());
        let timers = page.await?.timers;
        let are_paused = timers.iter().all(|timer| !timer.pause.is_empty());
        ensure!(timers.len() == count && are_paused, "{timers:?}");
        Ok(())
    })
    .await
}

async fn await_all_run(client: &Client) -> Result<(u64, u64)> {
    eventually("everything has taken effect once", async || {
        post::check(client).await
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pause_holds_through_a_failover_and_a_split_until_it_is_resumed() -> TestResult {
    let (mut cluster, client) = start(3).await?;
    let cirrus = cluster.command_line();
    let [ada, bob, eve] = [0, 1, 2].map(user);
    let pause = ["proc", "timers", "pause", "--user", &ada];
    assert_eq!(cirrus.succeeds(&pause).await?, "paused user:post0\n");

    arm(&client, &ada, (1, 2), 0).await?;
    mail(&client, (&ada, &bob), 3, 0).await?;
    mail(&client, (&bob, &ada), 4, 0).await?;
    mail(&client, (&bob, &eve), 5, 0).await?;
    await_held(&client, 9).await?;

    let leader = cluster.leader_of(&ada).await?;
    cluster.kill9(leader).await?;
    cluster.restart(leader).await?;
    cluster.wait_ready().await?;
    let split = SplitShardsRequest {
        shard_count: 4,
        ..SplitShardsRequest::default()
    };
    client.admin().split_shards(split).await?;
    eventually("the shards have split", async || {
        ensure!(client.admin().status().await?.shards.len() == 5);
        Ok(())
    })
    .await?;

    // The shards of the paused ones still run other messages.
    mail(&client, (&bob, &eve), 5, 0).await?;
    await_held(&client, 9).await?;
    let status = cirrus.succeeds(&["status"]).await?;
    assert!(status.contains("cirrus proc timers resume"), "{status}");

    let other = ["proc", "timers", "resume", "--user", &bob];
    assert!(cirrus.fails(&other).await?.contains("there is no pause"));
    let resume = ["proc", "timers", "resume", "--user", &ada];
    cirrus.succeeds(&resume).await?;
    assert_eq!(await_all_run(&client).await?, (2, 17));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_blocked_queue_is_reported_shown_whole_and_dropped_whole() -> TestResult {
    let (cluster, client) = start(1).await?;
    let cirrus = cluster.command_line();
    let count = size(2500, 9000);
    post::doom(&client, "doomed", count, Obstacle::FirstMessage).await?;

    let warning = format!("1 queue with {count} messages blocked");
    eventually("the status names the blocked queue", async || {
        let status = cirrus.succeeds(&["status"]).await?;
        ensure!(status.contains(&warning), "{status}");
        Ok(())
    })
    .await?;
    eventually("the metrics count it", async || {
        ensure!(cluster.metric(1, "cirrus_messages_blocked").await? == count as f64);
        Ok(())
    })
    .await?;

    let show = ["proc", "timers", "show", "--state", "retrying"];
    let shown = cirrus.json(&show).await?;
    assert_eq!(shown["timers"][0]["value"]["fails"], true, "{shown}");
    assert_eq!(shown["timers"][0]["error"]["message"], "blocked", "{shown}");

    let dropped = cirrus.json(&["proc", "timers", "delete", "--all"]).await?;
    assert_eq!(dropped["dropped"], count);
    await_held(&client, 0).await?;
    assert!(!post::has_delivered_doomed(&client, "doomed").await?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cluster_finishes_a_drop_whose_node_was_killed() -> TestResult {
    let (mut cluster, client) = start(1).await?;
    let count = 9000;
    post::doom(&client, "doomed", count, Obstacle::FirstMessage).await?;

    // The job is abandoned as soon as its first message has gone. A quick machine may have finished
    // it by then, and the outcome must be the same.
    let job = post::drop_doomed("doomed");
    let has_begun = eventually("the first message is dropped", async || {
        let request = ListTimersRequest {
            page_size: 1,
            ..ListTimersRequest::default()
        };
        let first = client.admin().list_timers(request).await?.timers.pop();
        ensure!(
            first
                .and_then(|timer| timer.id)
                .is_none_or(|id| id.sequence > 1)
        );
        Ok(())
    });
    tokio::select! {
        outcome = client.admin().change_matching_timers(job.clone()) => assert_eq!(outcome?, count),
        outcome = has_begun => outcome?,
    }
    cluster.kill9(1).await?;
    cluster.restart(1).await?;

    await_held(&client, 0).await?;
    assert!(!post::has_delivered_doomed(&client, "doomed").await?);
    assert_eq!(client.admin().change_matching_timers(job).await?, count);
    Ok(())
}

/// Stores a drop of all in a state in the catalog of a single node, and does not work on it. It is
/// then like one that waits for a shard. Returns the request that continues it.
async fn begin_stalled_drop(
    cluster: &TestCluster,
    state: TimerState,
) -> Result<ChangeMatchingTimersRequest> {
    let job = ChangeMatchingTimersRequest {
        job_id: "stalled".to_owned(),
        action: TimerAction::Drop.into(),
        state: state.into(),
        ..ChangeMatchingTimersRequest::default()
    };
    let begin = command::Kind::ControlTimers(Box::new(ControlTimers {
        change: Some(Change::BeginJob(job.clone())),
    }));

    let mut node = NodeClient::connect(format!("http://{}", cluster.endpoint(1)?)).await?;
    node.execute(ExecuteRequest {
        shard_id: CATALOG_SHARD,
        kind: Some(execute_request::Kind::Command(Command::own(begin))),
    })
    .await?;
    Ok(job)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drop_that_has_to_wait_takes_nothing_that_is_stored_meanwhile() -> TestResult {
    let (cluster, client) = start(1).await?;
    let cirrus = cluster.command_line();
    let [ada, bob] = [0, 1].map(user);
    post::doom(&client, "doomed", 7, Obstacle::FirstMessage).await?;
    cirrus
        .succeeds(&["proc", "timers", "pause", "--all"])
        .await?;

    let job = begin_stalled_drop(&cluster, TimerState::Unspecified).await?;
    arm(&client, &ada, (1, 2), 0).await?;
    mail(&client, (&ada, &bob), 3, 0).await?;
    assert_eq!(client.admin().change_matching_timers(job).await?, 7);

    cirrus
        .succeeds(&["proc", "timers", "resume", "--all"])
        .await?;
    assert_eq!(await_all_run(&client).await?, (2, 3));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drop_of_retrying_timers_spares_one_that_fails_only_later() -> TestResult {
    const LIBRARY: &str = "function arm(key) timer.set('once', 0, 'late.fail') return 1 end
        function fail() error('FAILED_PRECONDITION', 'not yet') end";
    let (cluster, client) = start(1).await?;
    let cirrus = cluster.command_line();
    client.admin().upload_library("late", LIBRARY).await?;
    cirrus
        .succeeds(&["proc", "timers", "pause", "--all"])
        .await?;
    cirrus
        .succeeds(&["call", "late.arm", "--key", "ada"])
        .await?;

    let job = begin_stalled_drop(&cluster, TimerState::Retrying).await?;
    cirrus
        .succeeds(&["proc", "timers", "resume", "--all"])
        .await?;
    eventually("the timer has failed", async || {
        let listed = cirrus.json(&["proc", "timers"]).await?;
        ensure!(listed["timers"][0]["state"] == "retrying", "{listed}");
        Ok(())
    })
    .await?;
    assert_eq!(client.admin().change_matching_timers(job).await?, 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_a_cancelled_drop_has_held_back_runs() -> TestResult {
    let (cluster, client) = start(1).await?;
    let cirrus = cluster.command_line();
    let [ada, bob] = [0, 1].map(user);
    cirrus
        .succeeds(&["proc", "timers", "pause", "--all"])
        .await?;
    mail(&client, (&ada, &bob), 3, 0).await?;
    let job = begin_stalled_drop(&cluster, TimerState::Unspecified).await?;
    cirrus
        .succeeds(&["proc", "timers", "resume", "--all"])
        .await?;

    let listed = cirrus.json(&["proc", "timers", "jobs"]).await?;
    assert_eq!(listed["jobs"][0]["id"], "stalled", "{listed}");
    assert_eq!(listed["jobs"][0]["selects"], "all", "{listed}");
    let cancel = ["proc", "timers", "cancel", "--job", "stalled"];
    let running = client.admin().find_job("timers-stalled").await?;
    assert_eq!(running.map(|job| job.state()), Some(JobState::Running));
    assert_eq!(cirrus.json(&cancel).await?["changed_at_most"], 0);

    let followed = cirrus.run(&["jobs", "follow", "timers-stalled"]).await?;
    assert_eq!(followed.code, 1, "{followed:?}");
    assert!(followed.errors.contains("cancelled"), "{followed:?}");
    assert_eq!(client.admin().list_jobs().await?.jobs, []);

    let Err(error) = client.admin().change_matching_timers(job).await else {
        panic!("the cancelled drop has reported a success");
    };
    assert_eq!(error.reason_name(), "CHANGE_REFUSED", "{error}");
    assert_eq!(client.admin().list_timer_jobs().await?, []);
    assert_eq!(await_all_run(&client).await?, (0, 3));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_import_brings_them_back_once_and_only_when_it_is_complete() -> TestResult {
    let (old, old_client) = start(1).await?;
    let [ada, bob] = [0, 1].map(user);
    let pause = ["proc", "timers", "pause", "--all"];
    old.command_line().succeeds(&pause).await?;
    arm(&old_client, &ada, (11, 13), 0).await?;
    mail(&old_client, (&ada, &bob), 20, 0).await?;
    let export = old.command_line().succeeds(&["export"]).await?;

    let new = TestCluster::start(ClusterOptions {
        nodes: 1,
        ..ClusterOptions::default()
    })
    .await?;
    let client = new.client(true).await?;
    let cirrus = new.command_line();
    let import = ["import", "json", "-", "--if-absent"];

    // This lacks the last five messages, and the line that ends an export.
    let lines: Vec<&str> = export.lines().collect();
    let cut_off = lines[..lines.len() - 6].join("\n");
    let run = cirrus.run_with_input(&import, &cut_off).await?;
    assert!(run.code != 0, "{run:?}");
    await_held(&client, 18).await?;

    // The keys are not imported a third time, since the handlers have deleted some of them.
    let is_no_key = |line: &&str| !line.contains(r#""type":"key""#);
    let without_keys: Vec<&str> = export.lines().filter(is_no_key).collect();
    for input in [export.clone(), without_keys.join("\n")] {
        let run = cirrus.run_with_input(&import, &input).await?;
        assert!(run.code == 0, "{run:?}");
        assert_eq!(await_all_run(&client).await?, (3, 20));
    }
    assert_eq!(client.admin().list_timer_pauses().await?, []);
    Ok(())
}
