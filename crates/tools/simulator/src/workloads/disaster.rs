//! Destroys a majority of the nodes for good, mostly while the survivors' catalog is behind their
//! data shards, and recovers.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use cirrus_client::Client;
use cirrus_proto::v1::{
    EraseUsersRequest, GetSecurityStatusRequest, RecoverRequest, SplitShardsRequest,
    SqlExecuteRequest, SqlPutSchemaRequest,
};
use cirrus_tests::placement::check_split;
use cirrus_tests::sql::{database, statement};
use cirrus_tests::wait::within;
use cirrus_tests::workload::COUNTER_PROCEDURE;
use rand::seq::SliceRandom as _;
use tokio::time::sleep;

use super::Site;
use super::key_ring::ERASURE_BOUND;
use super::ledger::Ledger;
use crate::host::Controls;
use crate::progress::PATIENCE;
use crate::workloads::checks::{check_replicas, check_writes};

/// Enough for the world to notice a wish, and mostly for the data shards to catch up.
const SETTLE: Duration = Duration::from_secs(2);
/// More entries than the catalog gets by a recovery.
const UPLOADS: usize = 20;
const ERASED_KEY: &str = "{returns}key";

pub(super) async fn run(client: &Client, ledger: &Ledger, site: &Site) -> Result<()> {
    let mut node_ids = site.progress.node_ids();
    if node_ids.len() < 3 {
        return Ok(());
    }
    // From here on, any replica has all that the ledger has.
    check_replicas(client, 3).await?;
    node_ids.shuffle(&mut rand::rng());
    let (survivors, lost) = node_ids.split_at(node_ids.len() / 2);

    let has_split = let_catalog_fall_behind(client, site, survivors).await;
    sleep(SETTLE).await;
    switch_off(site, &node_ids).await;
    site.machines.iter().for_each(Controls::spare_catalog);
    switch_on(site, survivors).await;

    let mut lost_node_ids = lost.to_vec();
    lost_node_ids.sort_unstable();
    let recovering = client.with_timeout(Duration::from_secs(60));
    let plan = within(PATIENCE, "the survivors answer", async || {
        let plan = recovering
            .admin()
            .recover_cluster(RecoverRequest::default())
            .await?;
        ensure!(plan.lost_node_ids == lost_node_ids, "{plan:?}");
        Ok(plan)
    })
    .await?;
    let recover = async || {
        let request = RecoverRequest {
            lost_node_ids: lost_node_ids.clone(),
            accept_data_loss: true,
            list_torn: None,
        };
        Ok(recovering.admin().recover_cluster(request).await?)
    };

    // Node id 0 means that no survivor has the shard.
    if plan.shards.iter().any(|shard| shard.node_id == 0) {
        ensure!(
            survivors.len() > 1 || has_split,
            "a survivor had all shards, but {plan:?}"
        );
        ensure!(
            recover().await.is_err(),
            "a recovery succeeds without a shard: {plan:?}"
        );
        return Ok(());
    }

    within(PATIENCE, "the cluster is recovered", recover).await?;
    metrics::counter!("operator_recoveries").increment(1);
    metrics::counter!("operator_recoveries_of_old_catalogs")
        .increment(plan.catalog_is_behind.into());
    check_serves(client, ledger, site)
        .await
        .context("after a recovery")
}

/// Mostly lets the survivors' replicas of the catalog miss some changes, or a split. Returns
/// whether it has tried a split.
async fn let_catalog_fall_behind(client: &Client, site: &Site, survivors: &[u64]) -> bool {
    // These changes may fail, since the survivors cannot take part in them.
    match rand::random_range(0..5) {
        0 | 1 => {
            switch_off(site, survivors).await;
            drop(change_catalog(client, site).await);
            stall_catalogs(site, survivors);
            switch_on(site, survivors).await;
            sleep(SETTLE).await;
            false
        }
        2 | 3 => {
            stall_catalogs(site, survivors);
            drop(split(client).await);
            true
        }
        _ => false,
    }
}

async fn switch_on(site: &Site, node_ids: &[u64]) {
    for id in node_ids {
        site.progress.in_service.lock().insert(*id as usize);
    }
    sleep(SETTLE).await;
}

async fn switch_off(site: &Site, node_ids: &[u64]) {
    for id in node_ids {
        site.progress.in_service.lock().remove(&(*id as usize));
    }
    sleep(SETTLE).await;
}

fn stall_catalogs(site: &Site, node_ids: &[u64]) {
    for id in node_ids {
        site.machines[*id as usize - 1].stall_catalog();
    }
}

async fn change_catalog(client: &Client, site: &Site) -> Result<()> {
    if site.settings.encrypts {
        client.put(ERASED_KEY, "before").await?;
        client
            .with_timeout(ERASURE_BOUND)
            .admin()
            .erase_users(EraseUsersRequest {
                users: vec!["returns".into()],
            })
            .await?;
        client.put(ERASED_KEY, "after").await?;
    }
    use_schema(client, "lost").await?;
    for number in 0..UPLOADS {
        client
            .admin()
            .upload_library(
                "late".to_owned(),
                format!("function number() return {number} end"),
            )
            .await?;
    }
    Ok(())
}

/// Stores a schema with one table, and writes to that.
async fn use_schema(client: &Client, table: &str) -> Result<()> {
    let dbname = "late".to_owned();
    let ddl = format!("CREATE TABLE {table} (number INTEGER)");
    client
        .admin()
        .put_schema(SqlPutSchemaRequest {
            dbname,
            ddl,
            ..Default::default()
        })
        .await?;
    let insert = statement(&format!("INSERT INTO {table} VALUES (1)"), []);
    Ok(client
        .raw()
        .send(SqlExecuteRequest {
            database: Some(database("user", "late")),
            statements: vec![insert],
            request_id: None,
        })
        .await
        .map(drop)?)
}

async fn split(client: &Client) -> Result<()> {
    client.raw().refresh().await?;
    let shard_count = client.raw().shard_count() + 1;
    client
        .admin()
        .split_shards(SplitShardsRequest {
            shard_count,
            ..Default::default()
        })
        .await?;
    within(3 * SETTLE, "the split is complete", async || {
        check_split(client, shard_count).await.map(drop)
    })
    .await
}

async fn check_serves(client: &Client, ledger: &Ledger, site: &Site) -> Result<()> {
    check_writes(client).await?;
    ledger.check_present(client).await?;
    for number in 0..8 {
        let call = async || {
            Ok(client
                .call(COUNTER_PROCEDURE, format!("recovered-{number}"), ["1"])
                .await?)
        };
        within(PATIENCE, "a procedure runs", call).await?;
    }
    within(PATIENCE, "a new schema reaches a database", async || {
        use_schema(client, "new").await
    })
    .await?;
    if site.settings.encrypts {
        within(PATIENCE, "an erased user's key is read", async || {
            Ok(client.get(ERASED_KEY).await?)
        })
        .await?;
        within(
            PATIENCE,
            "the survivors have the same key ring",
            async || {
                let status = client
                    .admin()
                    .get_security_status(GetSecurityStatusRequest {})
                    .await?;
                ensure!(
                    status
                        .nodes
                        .iter()
                        .all(|node| node.key_ring_version == status.key_ring_version),
                    "{status:?}"
                );
                Ok(())
            },
        )
        .await?;
    }
    Ok(())
}
