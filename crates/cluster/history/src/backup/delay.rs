//! Notices that backups have stopped although no task fails, for example because a store hangs.

use cirrus_proto::internal::v1::BackupTarget;
use cirrus_proto::settings::ARCHIVE_INTERVAL_MS;
use cirrus_proto::time;
use cirrus_routing::ClusterView;

/// How far the archive may be behind, beyond `archive_interval_ms`.
const LAG_MAX_MS: u64 = 60 * 1000;
/// How old the last backup may be, beyond two intervals of its schedule.
const OVERDUE_MAX_MS: u64 = 15 * 60 * 1000;

/// Says what is late, given the time up to which the archive has this node's shards, and the time
/// of the last backup.
pub(super) fn describe(
    cluster: &ClusterView,
    archive: &BackupTarget,
    archived_until_ms: Option<u64>,
    last_backup_ms: Option<u64>,
) -> Option<String> {
    let is_older = |at_ms: u64, age_ms: u64| cluster.now_ms().saturating_sub(at_ms) > age_ms;

    let lag_max_ms = cluster.layout().setting(&ARCHIVE_INTERVAL_MS) + LAG_MAX_MS;
    if let Some(until_ms) = archived_until_ms
        && is_older(until_ms, lag_max_ms)
    {
        return Some(format!("the archive has nothing after {}", time(until_ms)));
    }

    let every_ms = archive.schedule?.every_ms;
    let last_ms = last_backup_ms?;
    let age_max_ms = every_ms.saturating_mul(2).saturating_add(OVERDUE_MAX_MS);
    // All nodes know the schedule, and one report is enough.
    let is_overdue = every_ms > 0 && cluster.leads_catalog() && is_older(last_ms, age_max_ms);
    is_overdue.then(|| format!("no backup was completed after {}", time(last_ms)))
}
