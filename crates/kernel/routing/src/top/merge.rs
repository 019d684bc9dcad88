//! Makes one answer of the nodes' reports.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use cirrus_diagnosis::{NAME_BYTES_MAX, Tally};
use cirrus_proto::ShardMap;
use cirrus_proto::internal::v1::{NodeActivity, NodeLockWait, NodeTop};
use cirrus_proto::v1::TopResponse;

/// Adds the reports up, and keeps the first `limit` entries of each list.
pub(super) fn reports(reports: Vec<NodeTop>, limit: usize) -> TopResponse {
    // Each report is bounded, so their sum need not drop anything.
    let mut tally = Tally::new(usize::MAX);
    for counts in reports.iter().filter_map(|report| report.counts.as_ref()) {
        tally.merge(counts);
    }
    let mut response = tally.into_response(limit);

    let mut activities = Vec::new();
    let mut waits = Vec::new();
    for report in reports {
        let counts = report.counts.unwrap_or_default();
        response.nodes.extend(counts.nodes);
        response.gaps.extend(counts.gaps);
        response.activity_count += counts.activity_count;
        response.lock_wait_count += counts.lock_wait_count;
        activities.extend(report.activities);
        waits.extend(report.lock_waits);
    }
    link_waits(&mut response, activities, waits);

    response
        .activities
        .sort_by_key(|activity| Reverse((activity.waiters, activity.age_us)));
    response.activities.truncate(limit);
    response
        .lock_waits
        .sort_by_key(|wait| Reverse(wait.waited_us));
    response.lock_waits.truncate(limit);
    response
}

/// Adds the activities with the numbers of their waiters, and the waits with their holders.
fn link_waits(response: &mut TopResponse, activities: Vec<NodeActivity>, waits: Vec<NodeLockWait>) {
    let mut index_by_lock = BTreeMap::new();
    for NodeActivity { activity, lock_id } in activities {
        if let Some(lock_id) = lock_id {
            index_by_lock.insert(lock_id, response.activities.len());
        }
        response.activities.push(activity.unwrap_or_default());
    }

    for NodeLockWait { wait, lock_ids } in waits {
        let mut wait = wait.unwrap_or_default();
        for index in lock_ids.iter().filter_map(|id| index_by_lock.get(id)) {
            let holder = &mut response.activities[*index];
            holder.waiters += 1;
            wait.holder_ids.push(holder.id.clone());
        }
        response.lock_waits.push(wait);
    }
}

/// Fills in the shards of users and keys. That of a name which may have been cut stays 0.
pub(super) fn name_shards(response: &mut TopResponse, map: &ShardMap) {
    let is_whole = |name: &[u8]| name.len() < NAME_BYTES_MAX;
    for key in &mut response.keys {
        if is_whole(&key.name) {
            key.shard_id = map.shard_of(&key.name);
        }
    }
    for user in &mut response.users {
        if is_whole(&user.name) {
            user.shard_id = map.shard_of_user(&user.name);
        }
    }
    for activity in &mut response.activities {
        if activity.shard_id == 0 && is_whole(&activity.user) {
            activity.shard_id = map.shard_of_user(&activity.user);
        }
    }
}
