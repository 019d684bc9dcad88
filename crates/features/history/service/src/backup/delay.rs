//! Notices that backups have stopped although no task fails, for example because a store hangs.

use cirrus_proto::internal::v1::BackupTarget;
use cirrus_proto::settings::ARCHIVE_INTERVAL_MS;
use cirrus_proto::time;
use cirrus_routing::ClusterView;

/// How far the archive may be behind, beyond `archive_interval_ms`.
const LAG_MAX_MS: u64 = 60 * 1000;
/// How old the last backup may be, beyond two intervals of its schedule.
const OVERDUE_MAX_MS: u64 = 15 * 60 * 1000;

/// Says what is late, given the time up to which the archive has this node's shards.
pub(super) fn describe(
    cluster: &ClusterView,
    archive: &BackupTarget,
    archived_until_ms: Option<u64>,
) -> Option<String> {
    let lag_max_ms = cluster.layout().setting(&ARCHIVE_INTERVAL_MS) + LAG_MAX_MS;
    if let Some(until_ms) = archived_until_ms
        && cluster.now_ms().saturating_sub(until_ms) > lag_max_ms
    {
        return Some(format!("the archive has nothing after {}", time(until_ms)));
    }

    // All nodes know the schedule, and one report is enough.
    if !cluster.leads_catalog() {
        return None;
    }
    overdue_backup(archive, cluster.now_ms())
}

fn overdue_backup(archive: &BackupTarget, now_ms: u64) -> Option<String> {
    // A running backup gets its time, even if the one before it is old.
    let since_ms = if archive.running.is_some() {
        archive.last_begun_at_ms
    } else {
        archive.last_completed_at_ms
    };

    let every_ms = archive.schedule?.every_ms;
    let age_max_ms = every_ms.saturating_mul(2).saturating_add(OVERDUE_MAX_MS);
    let is_overdue = every_ms > 0 && now_ms.saturating_sub(since_ms) > age_max_ms;
    is_overdue.then(|| format!("no backup was completed after {}", time(since_ms)))
}

#[cfg(test)]
mod tests {
    use cirrus_proto::internal::v1::RunningBackup;
    use cirrus_proto::v1::BackupSchedule;

    use super::*;

    #[test]
    fn a_running_backup_is_overdue_only_if_it_began_long_ago() {
        const BEGUN_MS: u64 = 100 * OVERDUE_MAX_MS;
        let mut archive = BackupTarget {
            last_completed_at_ms: 1,
            last_begun_at_ms: BEGUN_MS,
            schedule: Some(BackupSchedule {
                every_ms: 1000,
                keep: None,
            }),
            ..BackupTarget::default()
        };
        assert!(overdue_backup(&archive, BEGUN_MS).is_some());

        archive.running = Some(RunningBackup::default());
        assert!(overdue_backup(&archive, BEGUN_MS + OVERDUE_MAX_MS).is_none());
        assert!(overdue_backup(&archive, BEGUN_MS + 2 * OVERDUE_MAX_MS).is_some());
    }
}
