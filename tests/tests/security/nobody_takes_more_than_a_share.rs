//! A caller who takes all it can get waits for the others, and quotas hold users to their limits.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use bytes::Bytes;
use cirrus_client::{Client, ClientConfig, ClientError, Credentials};
use cirrus_proto::Reason;
use cirrus_proto::v1::change_access_request::Change;
use cirrus_proto::v1::{
    ChangeAccessRequest, CreateTokenRequest, ScanRequest, SetAccount, SqlQueryRequest,
};
use cirrus_tests::cluster::TestCluster;
use cirrus_tests::node_client::call_request;
use cirrus_tests::outcome::TestResult;
use cirrus_tests::sql::{database, execute_request, statement};
use cirrus_tests::wait::eventually;
use futures::future::{join_all, try_join_all};

const ENDLESS_SQL: &str =
    "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM n";

/// Lets all clients put and get for a time. Returns their requests a second, and the 99th
/// percentile of the latency.
async fn measure(clients: &[Client], time: Duration) -> Result<(f64, Duration)> {
    let began = Instant::now();
    let work = clients.iter().enumerate().map(async |(number, client)| {
        let key = Bytes::from(format!("{{user{number}}}.key"));
        let mut times = Vec::new();
        while began.elapsed() < time {
            let sent = Instant::now();
            if times.len() % 2 == 0 {
                client.put(key.clone(), "value").await.map(drop)
            } else {
                client.get(key.clone()).await.map(drop)
            }?;
            times.push(sent.elapsed());
        }
        anyhow::Ok(times)
    });
    let mut times = try_join_all(work).await?.concat();
    times.sort_unstable();
    Ok((
        times.len() as f64 / began.elapsed().as_secs_f64(),
        times[times.len() * 99 / 100],
    ))
}

/// Makes one of the hog's requests, each for another user.
async fn take(hog: &Client, kind: usize, large: &Bytes) -> Result<(), ClientError> {
    let user = format!("hog{}", rand::random::<u8>() % 16);
    let database = database(&user, "main");
    let statements = vec![statement(ENDLESS_SQL, [])];
    match kind {
        0 => hog
            .raw()
            .send(SqlQueryRequest {
                database: Some(database),
                statements,
                ..Default::default()
            })
            .await
            .map(drop),
        1 => hog
            .raw()
            .send(execute_request(database, statements))
            .await
            .map(drop),
        2 => hog
            .raw()
            .send(call_request("hog.endless", &user, &[]))
            .await
            .map(drop),
        3 => hog.put(user, large.clone()).await.map(drop),
        4 => hog.get(user).await.map(drop),
        _ => {
            let mut scan = hog.raw().scan(ScanRequest {
                prefix: "hog".into(),
                ..Default::default()
            });
            futures::StreamExt::next(&mut scan).await.transpose()?;
            tokio::time::sleep(Duration::from_secs(5)).await;
            Ok(())
        }
    }
}

/// Prints figures, on which the test does not depend. `CIRRUS_TEST_SECONDS` sets the time of each
/// measurement, and `CIRRUS_TEST_PAIRS` their number.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: a flood"]
async fn a_caller_who_takes_everything_waits_for_the_others() -> TestResult {
    let setting =
        |name, default| std::env::var(name).map_or(Ok(default), |text| text.parse::<u64>());
    let time = Duration::from_secs(setting("CIRRUS_TEST_SECONDS", 2)?);
    let pairs = setting("CIRRUS_TEST_PAIRS", 1)?;
    let cluster = TestCluster::secure(3, 4, "").await?;
    let admin = cluster.client(true).await?;
    let token = cluster.account("hog", &["allow read,write,call"]).await?;
    let config = cluster.config_as(&Credentials {
        token: Some(token),
        ..cluster.anonymous()?
    })?;
    let config = ClientConfig {
        timeout: Duration::from_secs(2),
        ..config
    };
    let connect = |_| {
        eventually("the hog connects", async || {
            Ok(Client::connect(config.clone()).await?)
        })
    };
    let hogs = try_join_all((0..4).map(connect)).await?;
    let mut others = Vec::new();
    let large = Bytes::from_iter((0..1_000_000).map(|_| rand::random::<u8>()));
    admin
        .admin()
        .upload_library("hog", "function endless(key) while true do end end")
        .await?;
    for number in 0..64 {
        let account = format!("user{number}");
        let user = format!("hog{}", number % 16);
        let change = Some(Change::SetAccount(SetAccount {
            name: account.clone(),
            roles: vec!["hog".into()],
            ..Default::default()
        }));
        admin
            .admin()
            .change_access(ChangeAccessRequest { change })
            .await?;
        others.push(
            cluster
                .client_with_token(
                    &admin
                        .admin()
                        .create_token(CreateTokenRequest {
                            account,
                            ..Default::default()
                        })
                        .await?
                        .token,
                )
                .await?,
        );
        if number < 16 {
            admin
                .raw()
                .send(execute_request(
                    database(&user, "main"),
                    vec![statement("CREATE TABLE t (a)", [])],
                ))
                .await?;
            admin.put(user, large.clone()).await?;
        }
    }
    cluster.wait_spread().await?;
    let outcomes = Mutex::new(BTreeMap::<&str, usize>::new());
    for _ in 0..pairs {
        let alone = measure(&others, time).await?;
        let hogging = join_all((0..48).map(async |task| {
            loop {
                let outcome = take(&hogs[task / 12], task % 6, &large)
                    .await
                    .map_or_else(|error| error.reason_name(), |()| "OK");
                outcomes
                    .lock()
                    .iter_mut()
                    .for_each(|outcomes| *outcomes.entry(outcome).or_default() += 1);
            }
        }));
        let measuring = async {
            let beside = measure(&others, time).await?;
            let is_held_back = || {
                outcomes
                    .lock()
                    .is_ok_and(|outcomes| outcomes.contains_key("SHARE_EXCEEDED"))
            };
            eventually("the hog is refused", async || {
                ensure!(
                    is_held_back() || measure(&others, time).await.is_ok() && is_held_back(),
                    "{outcomes:?}"
                );
                Ok(beside)
            })
            .await
        };
        let beside = tokio::select! { beside = measuring => beside?, _ = hogging => unreachable!("the hog never stops") };
        let share = 100.0 * beside.0 / alone.0;
        let delay = beside.1.div_duration_f64(alone.1);
        eprintln!(
            "alone {alone:.0?}, beside the hog {beside:.0?}: {share:.0} %, p99 {delay:.2} times; \
             the hog got {outcomes:?}"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quotas_hold_single_users() -> TestResult {
    let cluster = TestCluster::secure(1, 2, "").await?;
    let cirrus = cluster.command_line();
    let node = cluster.node(1)?;
    node.upload(
        "work",
        "function spin(key) local t = os.clock() + 0.003 while os.clock() < t do end return 1 end",
    )
    .await?;
    for (user, flag, limit) in [
        ("large", "--bytes", "100KB"),
        ("busy", "--requests-per-second", "2"),
        ("slow", "--cpu-percent", "1"),
    ] {
        cirrus
            .succeeds(&["quota", "set", user, flag, limit])
            .await?;
    }
    let refusal = async |attempt: &dyn Fn() -> futures::future::LocalBoxFuture<
        'static,
        Result<(), tonic::Status>,
    >| {
        eventually("the quota refuses a request", async || {
            let refused = attempt()
                .await
                .err()
                .and_then(|status| cirrus_proto::Failure::from_status(&status));
            refused.ok_or_else(|| anyhow::anyhow!("it was accepted"))
        })
        .await
    };
    for (user, reason, named) in [
        ("large", Reason::StorageQuotaExceeded, "100000"),
        ("busy", Reason::QuotaExceeded, "requests_per_second"),
        ("slow", Reason::QuotaExceeded, "cpu_percent"),
    ] {
        let failure = refusal(&|| {
            let node = node.clone();
            Box::pin(async move {
                match user {
                    "slow" => node.call("work.spin", "{slow}", &[]).await.map(drop),
                    _ => node
                        .put(
                            &format!("{{{user}}}.{}", rand::random::<u32>()),
                            vec![0; 30_000],
                        )
                        .await
                        .map(drop),
                }
            })
        })
        .await?;
        assert!(
            failure.reason == reason
                && failure.message.contains(user)
                && failure.message.contains(named),
            "{failure}"
        );
        node.put("{other}.key", vec![0; 200_000]).await?;
    }
    let scan = async |_| {
        node.scan(ScanRequest {
            prefix: "{busy}".into(),
            ..Default::default()
        })
        .await
    };
    assert!(
        join_all((0..50).map(scan)).await.iter().any(Result::is_err),
        "scans get around the quota"
    );
    let usage = cirrus.json(&["usage", "large"]).await?;
    assert!(
        usage["users"][0]["stored_bytes"]
            .as_u64()
            .is_some_and(|bytes| (90_000..150_000).contains(&bytes)),
        "{usage}"
    );
    // A user who is full can make room.
    for page in node
        .scan(ScanRequest {
            prefix: "{large}".into(),
            ..Default::default()
        })
        .await?
    {
        for pair in page.pairs {
            assert!(node.delete(str::from_utf8(&pair.key)?).await?);
        }
    }
    eventually("the user may write again", async || {
        Ok(node.put("{large}.new", "value").await?)
    })
    .await?;
    Ok(())
}
