//! Tests of whole archives in a directory.
#![allow(clippy::unwrap_used)]

use cirrus_proto::Reason;
use cirrus_proto::internal::v1::*;
use cirrus_proto::v1::Retention;
use cirrus_proto::v1::retention::Rule;

use crate::{Archive, ArchivedLog};

async fn new_archive() -> (tempfile::TempDir, Archive) {
    let directory = tempfile::tempdir().unwrap();
    let archive = Archive::open(directory.path().join("a b").to_str().unwrap()).await.unwrap();
    archive.begin(&ArchiveMarker { archive_id: 1, ..Default::default() }).await.unwrap();
    (directory, archive)
}

/// Entry N has the time 10 N.
fn segment(after_index: u64, last_index: u64) -> LogSegment {
    let entry =
        |index| LoggedProposal { index, proposal: Some(Proposal { clock_ms: 10 * index, ..Default::default() }) };
    let entries = (after_index + 1..=last_index).map(entry).collect();
    LogSegment { shard_id: 1, after_index, last_index, fence: None, clock_ms: 10 * last_index, entries }
}

fn cursor(index: u64) -> LogCursor {
    LogCursor { shard_id: 1, index, ..Default::default() }
}

async fn read_all(log: &mut ArchivedLog, after: u64, since_ms: u64) -> Result<Vec<u64>, Reason> {
    let (mut cursor, mut indexes) = (cursor(after), Vec::new());
    while let Some(segment) = log.read(&cursor, since_ms).await.map_err(|failure| failure.reason)? {
        indexes.extend(segment.entries.iter().map(|entry| entry.index));
        cursor.finish(&segment);
    }
    Ok(indexes)
}

/// Writes a backup with a new base after entry `start`, and the log up to `last`.
async fn back_up(archive: &Archive, number: u64, (start, last): (u64, u64), automatic: bool) {
    let mut base = Base { backup_number: number, start: Some(cursor(start)), ..Default::default() };
    let chunk = archive.write_chunk(&base, Table::Data, StatePage::default()).await.unwrap();
    base.chunks.push(chunk);
    let end = ShardEnd { index: last, until_ms: 10 * last };
    archive.write_end(ArchiveEnd { shards: [(1, end)].into(), gaps: vec![] }).await.unwrap();
    let log = ArchivedLogProgress { end: Some(cursor(last)), ..Default::default() };
    let shards = vec![ShardBackup { base: Some(base), log: Some(log) }];
    archive
        .write_manifest(&mut Manifest { number, at_ms: 10 * last, automatic, shards, ..Default::default() })
        .await
        .unwrap();
}

#[tokio::test]
async fn overlapping_segments_give_each_entry_once_and_a_gap_is_an_error() {
    let (_directory, archive) = new_archive().await;
    for (after, last) in [(0, 5), (0, 3), (3, 4), (4, 9), (9, 10)] {
        archive.write_segment(segment(after, last)).await.unwrap();
    }
    let mut log = ArchivedLog::new(archive.clone());
    assert_eq!(read_all(&mut log, 1, 0).await, Ok((2..=10).collect()));
    assert_eq!(read_all(&mut log, 0, 60).await, Ok((5..=10).collect()), "only whole files are left out");
    archive.write_segment(segment(11, 12)).await.unwrap();
    assert_eq!(read_all(&mut log, 1, 0).await, Err(Reason::HistoryPurged));
}

#[tokio::test]
async fn small_segments_are_merged_while_a_reader_goes_on() {
    let (_directory, archive) = new_archive().await;
    let (mut log, mut small) = (ArchivedLog::new(archive.clone()), Vec::new());
    for index in 0..130 {
        let written = archive.write_segment(segment(index, index + 1)).await.unwrap();
        archive.merge_small(&mut small, written).await.unwrap();
        if index == 50 {
            assert_eq!(read_all(&mut log, 40, 0).await, Ok((41..=51).collect()));
        }
    }
    assert_eq!(archive.segments(1).await.unwrap().len(), 4);
    assert_eq!(read_all(&mut log, 20, 0).await, Ok((21..=130).collect()));
}

#[tokio::test]
async fn pruning_keeps_what_the_rule_and_a_running_backup_need() {
    let (_directory, archive) = new_archive().await;
    for number in 1..=4 {
        archive.write_segment(segment(10 * number - 10, 10 * number)).await.unwrap();
        back_up(&archive, number, (10 * number - 5, 10 * number), number == 4).await;
    }
    let running = Base { backup_number: 5, start: Some(cursor(40)), ..Default::default() };
    let chunk = archive.write_chunk(&running, Table::Data, StatePage::default()).await.unwrap();
    let prune = async |rule, dry_run| archive.prune(Retention { rule: Some(rule) }, dry_run).await.unwrap();
    assert_eq!(prune(Rule::DurationMs(150), true).await.backups, [1]);
    assert_eq!(prune(Rule::DurationMs(0), true).await.backups, [1, 2, 3]);
    assert_eq!(prune(Rule::Backups(9), false).await.files, 0);
    let pruned = prune(Rule::Backups(1), false).await;
    assert_eq!((pruned.backups, pruned.files, pruned.reaches_back_to_ms), (vec![1, 2], 4, 300));
    let verified = archive.verify(|_, _| {}).await.unwrap();
    assert_eq!((verified.backups, verified.damage), (vec![3, 4], vec![]));
    archive.read_chunk(&running, &chunk).await.unwrap();
}

#[tokio::test]
async fn every_missing_segment_is_found() {
    let (_directory, archive) = new_archive().await;
    let mut names = Vec::new();
    for after in 0..6 {
        names.push(archive.write_segment(segment(after, after + 1)).await.unwrap());
    }
    back_up(&archive, 1, (0, 1), false).await;
    back_up(&archive, 2, (3, 4), false).await;
    archive
        .write_end(ArchiveEnd { shards: [(1, ShardEnd { index: 6, until_ms: 60 })].into(), gaps: vec![] })
        .await
        .unwrap();
    for name in names {
        assert_eq!(archive.verify(|_, _| {}).await.unwrap().damage, [""; 0]);
        archive.delete(&[name.path()]).await.unwrap();
        let damage = archive.verify(|_, _| {}).await.unwrap().damage;
        assert!(damage.len() == 1 && damage[0].ends_with(&format!("entry {}", name.last_index)), "{damage:?}");
        archive.write_segment(segment(name.after_index, name.last_index)).await.unwrap();
    }
}

#[tokio::test]
async fn a_place_with_other_files_is_not_used() {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("passwd"), "x").unwrap();
    let archive = Archive::open(directory.path().to_str().unwrap()).await.unwrap();
    assert!(archive.begin(&ArchiveMarker::default()).await.unwrap_err().message.contains("passwd"));
    assert_eq!(archive.check_is(0).await.unwrap_err().reason, Reason::ArchiveUnavailable);
}

#[tokio::test]
async fn a_write_never_fills_the_place_of_a_missing_mount() {
    let (directory, archive) = new_archive().await;
    let (place, away) = (directory.path().join("a b"), directory.path().join("away"));
    std::fs::rename(&place, &away).unwrap();
    assert_eq!(archive.write_segment(segment(0, 5)).await.unwrap_err().reason, Reason::ArchiveUnavailable);
    assert!(!place.exists());
    // An empty directory is what remains of a mount.
    std::fs::create_dir(&place).unwrap();
    let failure = archive.write_end(ArchiveEnd::default()).await.unwrap_err();
    assert!(failure.message.contains("a b/ARCHIVE"), "{failure}");
    assert_eq!(std::fs::read_dir(&place).unwrap().count(), 0);
    std::fs::rename(&away, &place).unwrap();
    archive.write_segment(segment(0, 5)).await.unwrap();
}
