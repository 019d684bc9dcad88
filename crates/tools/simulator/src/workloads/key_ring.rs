//! Keeps a copy of the key ring as backups of version 0.3 need it, erases users and rotates keys.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use cirrus_client::Client;
use cirrus_proto::v1::{EraseUsersRequest, GetSecurityStatusRequest, RotateClusterKeysRequest};
use cirrus_tests::wait::within;
use rand::seq::IteratorRandom as _;

use super::Site;
use super::ledger::{Ledger, name_of};
use crate::host::KEY_RING;
use crate::progress::PATIENCE;

const CHANGES_MAX: usize = 3;
/// An erasure waits for the nodes, and reads a shard.
pub(super) const ERASURE_BOUND: Duration = Duration::from_secs(30);

/// One node's file, as the operator has copied it.
pub(super) struct KeyRingCopy {
    pub(super) file: Vec<u8>,
    cluster_key_id: String,
    version: u64,
}

/// Returns a current copy, after the faults have ended. It is the earliest one that no erasure or
/// rotation has made outdated.
pub(super) async fn run(client: Client, ledger: Ledger, site: Site) -> Result<KeyRingCopy> {
    let mut copy = None::<KeyRingCopy>;
    let mut changes = 0;
    let (pause_ms_max, changes_one_in) = if site.settings.focus.is_narrow() {
        (1000, 3)
    } else {
        (4000, 10)
    };
    while site.goes_on(pause_ms_max).await {
        match &copy {
            // The copy's cluster key was destroyed. Only an erasure or a rotation may do that,
            // which is checked below, once all nodes answer. Until then, make no further change,
            // since it would hide a key that was destroyed without a reason.
            Some(copy) if !site.services.keys.has(&copy.cluster_key_id) => {
                while site.goes_on(1000).await {}
            }
            Some(_) if changes < CHANGES_MAX && rand::random_ratio(1, changes_one_in) => {
                copy = None;
                changes += 1;
                change_keys(&client.with_timeout(ERASURE_BOUND), &ledger).await;
            }
            Some(_) => {}
            None => copy = take_copy(&client, &site).await.ok(),
        }
    }

    let version = within(PATIENCE, "all nodes have the same key ring", async || {
        let status = client
            .admin()
            .get_security_status(GetSecurityStatusRequest {})
            .await?;
        let is_current = status
            .nodes
            .iter()
            .all(|node| node.key_ring_version == status.key_ring_version);
        ensure!(
            is_current && status.nodes.iter().all(|node| node.problem.is_empty()),
            "{status:?}"
        );
        Ok(status.key_ring_version)
    })
    .await?;

    // A change whose sender gave up may have come after the copy.
    match copy.filter(|copy| copy.version == version) {
        Some(copy) => {
            let id = &copy.cluster_key_id;
            ensure!(
                site.services.keys.has(id),
                "cluster key {id} was destroyed without an erasure or a rotation"
            );
            Ok(copy)
        }
        None => {
            within(PATIENCE, "the key ring is copied", async || {
                take_copy(&client, &site).await
            })
            .await
        }
    }
}

/// Rotates the cluster's keys, or erases a user. Any request may fail during a fault, and still
/// take effect.
async fn change_keys(client: &Client, ledger: &Ledger) {
    if rand::random_ratio(1, 3) {
        let request = RotateClusterKeysRequest {};
        let _ = client.admin().rotate_cluster_keys(request).await;
        return;
    }

    let user = ledger.begin_erasure();
    let request = EraseUsersRequest {
        users: vec![name_of(user).into()],
    };
    match client.admin().erase_users(request).await {
        Ok(_) => ledger.acknowledge_erasure(user),
        Err(error) if error.outcome_unknown => {}
        Err(_) => ledger.refuse_erasure(user),
    }
}

/// Copies the file of a node that `cirrus key status` shows as current.
async fn take_copy(client: &Client, site: &Site) -> Result<KeyRingCopy> {
    let status = client
        .admin()
        .get_security_status(GetSecurityStatusRequest {})
        .await?;
    let version = status.key_ring_version;
    let current = status
        .nodes
        .into_iter()
        .filter(|node| node.key_ring_version == version && version > 0);
    let node = current
        .choose(&mut rand::rng())
        .context("no node is current")?;
    let file = site.machines[node.node_id as usize - 1]
        .disk
        .peek(Path::new(KEY_RING))?;
    // The operator would notice a flipped bit, or a node that has lost its disk since it answered.
    let contents: cirrus_proto::internal::v1::KeyRingFile = cirrus_storage::unseal(&file)?;
    ensure!(
        contents.cluster_key_id == node.cluster_key_id,
        "the file has changed"
    );
    Ok(KeyRingCopy {
        file,
        cluster_key_id: node.cluster_key_id,
        version,
    })
}
