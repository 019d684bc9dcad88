//! `cirrus doctor` finds damage in a stopped node's directory, and `cirrus recover` goes on with a
//! minority.

use anyhow::{Context as _, Result, ensure};
use cirrus_tests::backups::{files_below, wait_archived};
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::outcome::TestResult;
use cirrus_tests::placement::check_replicated;
use cirrus_tests::wait::eventually;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_doctor_finds_damage_and_changes_nothing() -> TestResult {
    let (mut cluster, client) = TestCluster::with_shape(1, 1).await?;
    let cirrus = cluster.command_line();
    let directory = cluster.data_directory(1)?.to_owned();
    let doctor = ["doctor", directory.to_str().context("a path")?];
    for number in 0..200 {
        client
            .put(
                format!("key{number}"),
                format!("marker {number} {}", rand::random::<u128>()),
            )
            .await?;
    }
    assert!(cirrus.fails(&doctor).await?.contains("stop the node first"));
    cluster.stop(1).await?;
    let contents = || {
        files_below(&directory)?
            .into_iter()
            .map(|path| Ok((std::fs::read(&path)?, path)))
            .collect::<Result<Vec<_>>>()
    };
    let before = contents()?;
    assert_eq!(cirrus.json(&doctor).await?["is_sound"], true);
    assert!(contents()? == before, "the doctor has changed a file");

    for part in ["IDENTITY", "log/", "shards/1/"] {
        let of_part = before
            .iter()
            .filter(|(_, path)| path.to_string_lossy().contains(part));
        let is_data = |path: &std::path::Path| {
            part != "shards/1/" || path.extension().is_some_and(|ending| ending == "sst")
        };
        let (whole, path) = of_part
            .filter(|(_, path)| is_data(path))
            .max_by_key(|(bytes, _)| bytes.len())
            .context(part)?;
        let mut flipped = whole.clone();
        flipped[whole
            .windows(6)
            .position(|text| text == b"marker")
            .unwrap_or(10)] ^= 0x40;
        std::fs::write(path, flipped)?;
        let found = cirrus.run(&doctor).await?;
        assert!(
            found.code == 1 && found.output.contains("DAMAGED"),
            "{part}: {found:?}"
        );
        std::fs::write(path, whole)?;
    }
    assert!(
        cirrus
            .fails(&["doctor", "/"])
            .await?
            .contains("has no file IDENTITY")
    );
    cluster.restart(1).await?;
    assert!(client.get("key7").await?.is_some());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_survivor_of_three_goes_on_after_consent() -> TestResult {
    let (mut cluster, client) = TestCluster::with_shape(3, 3).await?;
    for number in 0..30 {
        client.put(format!("key{number}"), "value").await?;
    }
    let url = cluster.begin_archive().await?;
    wait_archived(&cluster).await?;
    cluster.identical_replicas(vec![]).await?;
    let cirrus = cluster.command_line();
    let contents = cluster.contents().await?;
    let position = client
        .raw()
        .watch(Default::default())
        .next()
        .await?
        .context("a message")?
        .position;
    assert!(
        cirrus
            .succeeds(&["recover"])
            .await?
            .contains("nothing to recover")
    );
    cluster.kill9(1).await?;
    cluster.kill9(3).await?;
    let plan = cirrus.succeeds(&["recover"]).await?;
    assert!(
        plan.contains("cirrus recover --lost 1,3 --accept-data-loss"),
        "{plan}"
    );
    assert!(
        cirrus
            .fails(&["recover", "--lost", "1", "--accept-data-loss"])
            .await?
            .contains("must list exactly the nodes that do not answer")
    );
    cirrus
        .succeeds(&["recover", "--lost", "1,3", "--accept-data-loss"])
        .await?;
    assert_eq!(cluster.contents().await?, contents);
    client.put("key0", "after").await?;
    assert!(
        cirrus
            .fails(&["backup", "create", &url])
            .await?
            .contains("before its recovery")
    );
    assert!(
        cirrus
            .fails(&["watch", "--position", &position])
            .await?
            .contains("HISTORY_PURGED")
    );

    // A lost node that returns must not take the shards back.
    cluster.start_again(1)?;
    cluster.kill9(2).await?;
    cluster.restart(2).await?;
    assert_eq!(
        cluster.client(true).await?.get("key0").await?,
        Some("after".into())
    );
    eventually("the lost node gives up", async || {
        ensure!(!cluster.is_running(1)? || cluster.log_of(1)?.contains("removed"));
        Ok(())
    })
    .await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_survivors_of_five_go_on_if_every_shard_has_a_replica() -> TestResult {
    let (mut cluster, client) = TestCluster::with_shape(5, 2).await?;
    let spread = async || check_replicated(&client, &[1, 2, 3, 4, 5]).await;
    let status = eventually("the replicas have spread", spread).await?;
    for number in 0..30 {
        client.put(format!("key{number}"), "value").await?;
    }
    cluster
        .command_line()
        .succeeds(&["cluster", "verify"])
        .await?;
    let contents = cluster.contents().await?;
    let first = status.shards[1].voters[0];
    let second = *status.shards[2]
        .voters
        .iter()
        .find(|id| **id != first)
        .context("a voter")?;
    let lost: Vec<u64> = (1..=5).filter(|id| ![first, second].contains(id)).collect();
    for node_id in &lost {
        cluster.discard(*node_id).await?;
    }
    let named = lost
        .iter()
        .map(u64::to_string)
        .collect::<Vec<_>>()
        .join(",");
    let recover = ["recover", "--lost", &named, "--accept-data-loss"];
    let run = cluster.command_line().run(&recover).await?;
    // Its list of harmed users may be incomplete, since a replica that has moved has a short log.
    assert_eq!(run.code, 0, "{run:?}");
    assert_eq!(cluster.contents().await?, contents);
    cluster.add_node(6, &[]).await?;
    let client = cluster.client(true).await?;
    eventually("the cluster is whole again", async || {
        check_replicated(&client, &[first, second, 6]).await
    })
    .await?;
    cluster.identical_replicas(vec![]).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recover_reports_an_unread_archive_and_its_own_interruption() -> TestResult {
    let mut cluster = TestCluster::start(ClusterOptions {
        shards: 1,
        faults: true,
        ..Default::default()
    })
    .await?;
    let cirrus = cluster.command_line();
    let url = cluster.begin_archive().await?;
    cluster.identical_replicas(vec![]).await?;
    cluster.kill9(1).await?;
    cluster.kill9(3).await?;
    std::fs::rename(&url, format!("{url}.away"))?;
    let plan = cirrus.succeeds(&["recover"]).await?;
    assert!(
        plan.contains("unknown") && plan.contains("may have more, but cannot be read"),
        "{plan}"
    );

    // The node dies once the catalog has lost its other voters, and before the layout says why.
    let recover = ["recover", "--lost", "1,3", "--accept-data-loss"];
    cluster.kill_at("continues without the lost replicas")?;
    tokio::select! {
        run = cirrus.run(&recover) => panic!("the recovery was not interrupted: {run:?}"),
        killed = cluster.killed() => assert_eq!(killed?, 2),
    }
    cluster.start_again(2)?;
    eventually("the interruption is reported", async || {
        let plan = cirrus.run(&["recover", "-o", "json"]).await?;
        ensure!(
            serde_json::from_str::<serde_json::Value>(&plan.output)?["was_interrupted"] == true,
            "{plan:?}"
        );
        Ok(())
    })
    .await?;
    cirrus.succeeds(&recover).await?;
    cluster.client(true).await?.put("key", "after").await?;
    assert_eq!(cirrus.json(&["recover"]).await?["was_interrupted"], false);
    Ok(())
}
