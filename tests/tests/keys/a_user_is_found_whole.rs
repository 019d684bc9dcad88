//! Commands on one user find all kinds of its data, and nobody else's.

use anyhow::{Result, ensure};
use cirrus_client::Client;
use cirrus_proto::v1::{GetUsageRequest, ScanRequest};
use cirrus_tests::backups::moment;
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::outcome::TestResult;
use futures::TryStreamExt as _;

const LIBRARY: &str = "
function join(user)
    for _, pattern in {'%s', '{%s}.mail', 'orders/{%s}'} do
        kv.put(pattern:format(user), 'value')
    end
    redis.call('RPUSH', 'queue/{' .. user .. '}', string.rep('x', 20000), string.rep('y', 20000))
    timer.set('renewal', now() + 86400000, 'shop.join')
end";

/// Starts a node that encrypts, with the users ada and adam.
async fn shop() -> Result<(TestCluster, Client)> {
    let options = ClusterOptions {
        nodes: 1,
        shards: 1,
        encrypted: true,
        ..Default::default()
    };
    let cluster = TestCluster::start(options).await?;
    let client = cluster.client(true).await?;
    client.admin().upload_library("shop", LIBRARY).await?;
    for user in ["ada", "adam"] {
        client.call("shop.join", user, ()).await?;
        let notes = client.database(user, "notes").in_dbfile(7);
        notes
            .execute("CREATE TABLE notes AS SELECT randomblob(300000)", ())
            .await?;
    }
    Ok((cluster, client))
}

async fn check_whole(client: &Client, user: &'static str) -> Result<()> {
    let request = ScanRequest {
        user: user.into(),
        reverse: true,
        ..Default::default()
    };
    let keys: Vec<_> = client
        .raw()
        .scan(request)
        .map_ok(|pair| pair.key)
        .try_collect()
        .await?;
    let expected = ["{U}.mail", "queue/{U}", "orders/{U}", "U"].map(|key| key.replace('U', user));
    ensure!(keys == expected, "{keys:?}");

    let notes = client.database(user, "notes").in_dbfile(7);
    ensure!(notes.query("SELECT * FROM notes", ()).await?.len() == 1);
    Ok(())
}

/// Returns ada's size from the report on one user, or on all users if the name is empty.
async fn adas_bytes(client: &Client, report_on: &'static str) -> Result<u64> {
    let report = client
        .raw()
        .send(GetUsageRequest {
            user: report_on.into(),
        })
        .await?;
    let ada = report.users.iter().find(|usage| usage.user == "ada");
    Ok(ada.map_or(0, |usage| usage.stored_bytes))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_is_measured_copied_and_restored_through_the_index() -> TestResult {
    let (cluster, client) = shop().await?;
    let bytes = adas_bytes(&client, "ada").await?;
    assert!(bytes > 340_000, "{bytes}");
    assert_eq!(bytes, adas_bytes(&client, "").await?);

    cluster.begin_archive().await?;
    let at = moment().await?.to_string();
    let cirrus = cluster.command_line();
    cirrus.succeeds(&["fork-user", "ada", "copy"]).await?;
    client.delete("orders/{ada}").await?;
    client.put("later/{ada}", "value").await?;
    cirrus
        .succeeds(&["restore-user", "ada", "--at", &at])
        .await?;
    for user in ["ada", "adam", "copy"] {
        check_whole(&client, user).await?;
    }
    Ok(())
}
