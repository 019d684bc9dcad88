//! Tests of whole archives in a directory.
#![allow(clippy::unwrap_used)]

use std::sync::Arc;

use cirrus_proto::Reason;
use cirrus_proto::feature_level::ClusterLevel;
use cirrus_proto::internal::v1::*;
use cirrus_proto::v1::retention::Rule;
use cirrus_proto::v1::{Retention, SlotRange};
use futures::future::{join_all, try_join_all};
use object_store::memory::InMemory;

use crate::backups::{chunk_name, manifest_name};
use crate::{Archive, ArchivedLog, SmallSegments, Span, Stores, Swap};

async fn new_archive() -> (tempfile::TempDir, Archive) {
    let directory = tempfile::tempdir().unwrap();
    let archive = Archive::open(directory.path().join("a b").to_str().unwrap())
        .await
        .unwrap();
    archive
        .begin(&ArchiveMarker {
            archive_id: 1,
            ..Default::default()
        })
        .await
        .unwrap();
    (directory, archive)
}

/// Entry N has the time 10 N.
pub(crate) fn segment(after_index: u64, last_index: u64) -> LogSegment {
    let entry = |index| LoggedProposal {
        index,
        proposal: Some(Proposal {
            clock_ms: 10 * index,
            ..Default::default()
        }),
    };
    let entries = (after_index + 1..=last_index).map(entry).collect();
    LogSegment {
        shard_id: 1,
        after_index,
        last_index,
        fence: None,
        clock_ms: 10 * last_index,
        entries,
    }
}

pub(crate) fn cursor(index: u64) -> LogCursor {
    LogCursor {
        shard_id: 1,
        index,
        slots: Some(SlotRange::ALL),
        ..Default::default()
    }
}

fn reached(index: u64) -> ShardEnd {
    ShardEnd {
        index,
        until_ms: 10 * index,
        slots: None,
    }
}

/// Records that shards 1, 2, and so on are archived up to these entries.
async fn write_end(archive: &Archive, indexes: &[u64], gaps: Vec<ArchiveGap>) {
    let shards = (1..).zip(indexes.iter().copied().map(reached)).collect();
    let end = ArchiveEnd {
        shards,
        gaps,
        until_ms: 0,
    };
    let expected = archive.versioned_end().await.unwrap();
    assert_eq!(
        archive.replace_end(expected, end).await.unwrap(),
        Swap::Done
    );
}

async fn spans(archive: &Archive) -> Vec<(u64, u64)> {
    let restorable = archive
        .restorable(&archive.manifests().await.unwrap().0)
        .await
        .unwrap();
    restorable
        .spans
        .into_iter()
        .map(|Span { from_ms, until_ms }| (from_ms, until_ms))
        .collect()
}

async fn read_all(log: &mut ArchivedLog, after: u64, since_ms: u64) -> Result<Vec<u64>, Reason> {
    let mut cursor = cursor(after);
    let mut indexes = Vec::new();
    while let Some(segment) = log
        .read(&cursor, since_ms)
        .await
        .map_err(|failure| failure.reason)?
    {
        indexes.extend(segment.entries.iter().map(|entry| entry.index));
        cursor.finish(&segment);
    }
    Ok(indexes)
}

/// Writes a backup with a new base after entry `start`, and the log up to `last`.
pub(crate) async fn back_up(
    archive: &Archive,
    number: u64,
    (start, last): (u64, u64),
    automatic: bool,
) {
    let mut base = Base {
        backup_number: number,
        start: Some(cursor(start)),
        ..Default::default()
    };
    let chunk = archive
        .write_chunk(&base, Table::Data, StatePage::default())
        .await
        .unwrap();
    base.chunks.push(chunk);
    write_end(archive, &[last], vec![]).await;
    let log = ArchivedLogProgress {
        end: Some(cursor(last)),
        ..Default::default()
    };
    let shards = vec![ShardBackup {
        base: Some(base),
        log: Some(log),
        included: None,
    }];
    archive
        .write_manifest(&mut Manifest {
            number,
            at_ms: 10 * last,
            automatic,
            shards,
            ..Default::default()
        })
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
    assert_eq!(
        read_all(&mut log, 0, 60).await,
        Ok((5..=10).collect()),
        "only whole files are left out"
    );
    archive.write_segment(segment(11, 12)).await.unwrap();
    assert_eq!(read_all(&mut log, 1, 0).await, Err(Reason::HistoryPurged));
}

#[tokio::test]
async fn small_segments_are_merged_while_a_reader_goes_on() {
    let (_directory, archive) = new_archive().await;
    let mut log = ArchivedLog::new(archive.clone());
    let mut small = SmallSegments::default();
    for index in 0..130 {
        let written = archive
            .write_segment(segment(index, index + 1))
            .await
            .unwrap();
        small.add(written);
        if let Some(batch) = small.take_batch(0) {
            small.put_back(archive.merge(batch).await.unwrap());
        }
        if index == 50 {
            assert_eq!(read_all(&mut log, 40, 0).await, Ok((41..=51).collect()));
        }
    }
    assert_eq!(archive.segments_after(1, 0).await.unwrap().len(), 4);
    assert_eq!(read_all(&mut log, 20, 0).await, Ok((21..=130).collect()));
}

/// Such a file would keep the names of an erased user for as long as backups reuse the base.
#[tokio::test]
async fn no_merged_segment_reaches_across_the_start_of_a_base() {
    let (_directory, archive) = new_archive().await;
    let mut small = SmallSegments::default();
    for index in 0..80 {
        let base_start_index = if index < 10 { 0 } else { 10 };
        let written = archive
            .write_segment(segment(index, index + 1))
            .await
            .unwrap();
        small.add(written);
        if let Some(batch) = small.take_batch(base_start_index) {
            small.put_back(archive.merge(batch).await.unwrap());
        }
    }

    let needed = archive.segments_after(1, 10).await.unwrap();
    assert_eq!((needed[0].after_index, needed[0].last_index), (10, 74));
}

#[tokio::test]
async fn pruning_keeps_what_the_rule_and_a_running_backup_need() {
    let (_directory, archive) = new_archive().await;
    for number in 1..=4 {
        archive
            .write_segment(segment(10 * number - 10, 10 * number))
            .await
            .unwrap();
        back_up(
            &archive,
            number,
            (10 * number - 5, 10 * number),
            number == 4,
        )
        .await;
    }
    let running = Base {
        backup_number: 5,
        start: Some(cursor(40)),
        ..Default::default()
    };
    let chunk = archive
        .write_chunk(&running, Table::Data, StatePage::default())
        .await
        .unwrap();
    let prune = async |rule, dry_run| {
        archive
            .prune(Retention { rule: Some(rule) }, dry_run)
            .await
            .unwrap()
    };
    assert_eq!(prune(Rule::DurationMs(150), true).await.backups, [1]);
    assert_eq!(prune(Rule::DurationMs(0), true).await.backups, [1, 2, 3]);
    assert_eq!(prune(Rule::Backups(9), false).await.files, 0);
    let pruned = prune(Rule::Backups(1), false).await;
    assert_eq!(
        (pruned.backups, pruned.files, pruned.reaches_back_to_ms),
        (vec![1, 2], 4, 300)
    );
    let verified = archive.verify(|_, _| {}).await.unwrap();
    assert_eq!((verified.backups, verified.damage), (vec![3, 4], vec![]));
    archive.read_chunk(&running, &chunk).await.unwrap();
}

#[tokio::test]
async fn every_missing_segment_is_found() {
    let (_directory, archive) = new_archive().await;
    let mut names = Vec::new();
    for after in 0..6 {
        names.push(
            archive
                .write_segment(segment(after, after + 1))
                .await
                .unwrap(),
        );
    }
    back_up(&archive, 1, (0, 1), false).await;
    back_up(&archive, 2, (3, 4), false).await;
    write_end(&archive, &[6], vec![]).await;
    for name in names {
        assert_eq!(archive.verify(|_, _| {}).await.unwrap().damage, [""; 0]);
        archive.delete(&[name.path()]).await.unwrap();
        let damage = archive.verify(|_, _| {}).await.unwrap().damage;
        assert!(
            damage.len() == 1 && damage[0].contains(&format!("entry {},", name.last_index)),
            "{damage:?}"
        );
        archive
            .write_segment(segment(name.after_index, name.last_index))
            .await
            .unwrap();
    }
}

#[tokio::test]
async fn the_log_of_a_shard_that_was_split_off_after_the_backup_is_checked() {
    let (_directory, archive) = new_archive().await;
    archive.write_segment(segment(0, 2)).await.unwrap();
    back_up(&archive, 1, (0, 2), false).await;
    let mut parents = segment(2, 9);
    let split = parents.entries[1].proposal.as_mut().unwrap();
    split.own_slots = Some(OwnSlots {
        first: 0,
        last: 99,
        shard_count: 2,
        has_leftovers: true,
        kept_slots: None,
    });
    split.new_shard_head = Some(Effect::default());
    archive.write_segment(parents).await.unwrap();
    let childs = archive
        .write_segment(LogSegment {
            shard_id: 2,
            ..segment(4, 8)
        })
        .await
        .unwrap();
    write_end(&archive, &[9, 8], vec![]).await;
    assert_eq!(
        (
            spans(&archive).await,
            archive.verify(|_, _| {}).await.unwrap().damage
        ),
        (vec![(20, 80)], vec![])
    );
    archive.delete(&[childs.path()]).await.unwrap();
    let damage = archive.verify(|_, _| {}).await.unwrap().damage;
    assert!(
        damage.len() == 1 && damage[0].contains("log/2 lacks the file with entry 5,"),
        "{damage:?}"
    );
    assert_eq!(
        spans(&archive).await,
        [(20, 39)],
        "the moments before the split are left"
    );
}

#[tokio::test]
async fn nothing_after_a_gap_is_offered_until_the_next_backup() {
    let (_directory, archive) = new_archive().await;
    for (after, last) in [(0, 2), (2, 4), (7, 9)] {
        archive.write_segment(segment(after, last)).await.unwrap();
    }
    let gaps = vec![ArchiveGap {
        shard_id: 1,
        before: Some(reached(4)),
        last_index: 7,
    }];
    back_up(&archive, 1, (0, 2), false).await;
    write_end(&archive, &[9], gaps.clone()).await;
    let verified = archive.verify(|_, _| {}).await.unwrap();
    assert!(
        verified.damage.is_empty() && verified.interruption.is_some(),
        "{verified:?}"
    );
    assert_eq!(spans(&archive).await, [(20, 40)]);
    back_up(&archive, 2, (7, 8), true).await;
    write_end(&archive, &[9], gaps).await;
    let verified = archive.verify(|_, _| {}).await.unwrap();
    assert_eq!((verified.gaps.len(), verified.interruption), (1, None));
    assert_eq!(spans(&archive).await, [(20, 40), (80, 90)]);
}

#[tokio::test]
async fn a_damaged_segment_costs_no_backup_that_does_not_need_it() {
    let (directory, archive) = new_archive().await;
    archive.write_segment(segment(0, 2)).await.unwrap();
    back_up(&archive, 1, (0, 2), false).await;
    let later = archive.write_segment(segment(2, 4)).await.unwrap();
    back_up(&archive, 2, (1, 4), false).await;
    std::fs::write(directory.path().join("a b").join(later.path()), "damaged").unwrap();
    let first = ArchivedLog::new(archive.clone())
        .read(&cursor(0), 0)
        .await
        .unwrap()
        .unwrap();
    assert_eq!(first.last_index, 2);
    let refusal = archive
        .prune(
            Retention {
                rule: Some(Rule::Backups(1)),
            },
            false,
        )
        .await
        .unwrap_err();
    assert_eq!(
        (refusal.reason, archive.backup_numbers().await.unwrap()),
        (Reason::ArchiveDamaged, vec![1, 2])
    );
}

#[tokio::test]
async fn a_backup_from_a_late_clock_is_not_used_for_moments_before_its_changes() {
    let (_directory, archive) = new_archive().await;
    archive.write_segment(segment(0, 9)).await.unwrap();
    back_up(&archive, 1, (0, 2), false).await;
    back_up(&archive, 2, (3, 9), false).await;
    let mut late = Manifest {
        at_ms: 30,
        ..archive.manifest(2).await.unwrap()
    };
    late.shards[0].included = Some(LogCursor {
        clock_ms: 90,
        ..cursor(9)
    });
    archive.delete(&[manifest_name(late.number)]).await.unwrap();
    archive.write_manifest(&mut late).await.unwrap();
    assert_eq!(archive.manifest_until(50).await.unwrap().number, 1);
}

#[tokio::test]
async fn a_place_with_other_files_is_not_used() {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("passwd"), "x").unwrap();
    let archive = Archive::open(directory.path().to_str().unwrap())
        .await
        .unwrap();
    assert!(
        archive
            .begin(&ArchiveMarker::default())
            .await
            .unwrap_err()
            .message
            .contains("passwd")
    );
    assert_eq!(
        archive.check_is(0).await.unwrap_err().reason,
        Reason::ArchiveUnavailable
    );
}

#[tokio::test]
async fn a_write_never_fills_the_place_of_a_missing_mount() {
    let (directory, archive) = new_archive().await;
    let place = directory.path().join("a b");
    let away = directory.path().join("away");
    std::fs::rename(&place, &away).unwrap();
    assert_eq!(
        archive
            .write_segment(segment(0, 5))
            .await
            .unwrap_err()
            .reason,
        Reason::ArchiveUnavailable
    );
    assert!(!place.exists());
    // An empty directory is what remains of a mount.
    std::fs::create_dir(&place).unwrap();
    let expected = archive.versioned_end().await.unwrap();
    let failure = archive
        .replace_end(expected, ArchiveEnd::default())
        .await
        .unwrap_err();
    assert!(failure.message.contains("a b/ARCHIVE"), "{failure}");
    assert_eq!(std::fs::read_dir(&place).unwrap().count(), 0);
    std::fs::rename(&away, &place).unwrap();
    archive.write_segment(segment(0, 5)).await.unwrap();
}

#[tokio::test]
async fn a_store_that_shows_no_files_for_a_while_has_lost_none() {
    let (directory, archive) = new_archive().await;
    archive.check_is(1).await.unwrap();
    archive.write_segment(segment(0, 2)).await.unwrap();
    back_up(&archive, 1, (0, 2), false).await;
    let base = indexed_base();
    let written = archive.write_chunk(&base, Table::Data, page_of_noise());
    let chunk = written.await.unwrap();

    let place = directory.path().join("a b");
    let away = directory.path().join("away");
    std::fs::rename(&place, &away).unwrap();
    let mut log = ArchivedLog::new(archive.clone());
    let failures = [
        archive.manifest(1).await.unwrap_err(),
        archive.manifest_until(20).await.unwrap_err(),
        archive.end().await.unwrap_err(),
        archive.read_chunk(&base, &chunk).await.unwrap_err(),
        archive
            .read_blocks(&base, &chunk, |_| true)
            .await
            .unwrap_err(),
        log.read(&cursor(0), 0).await.unwrap_err(),
    ];
    for failure in failures {
        assert_eq!(failure.reason, Reason::ArchiveUnavailable, "{failure}");
    }

    std::fs::rename(&away, &place).unwrap();
    assert_eq!(read_all(&mut log, 0, 0).await, Ok(vec![1, 2]));
    let lost = archive.manifest(2).await.unwrap_err();
    assert_eq!(lost.reason, Reason::ArchiveDamaged);
}

fn end_at(until_ms: u64) -> ArchiveEnd {
    ArchiveEnd {
        until_ms,
        ..ArchiveEnd::default()
    }
}

/// Lets one leader read the end, then its successor write `until_ms`, and then the first one write.
async fn assert_late_write_is_refused(archive: &Archive, until_ms: u64) {
    let of_deposed = archive.versioned_end().await.unwrap();
    let of_successor = archive.versioned_end().await.unwrap();

    assert_eq!(
        archive
            .replace_end(of_successor, end_at(until_ms))
            .await
            .unwrap(),
        Swap::Done
    );
    assert_eq!(
        archive.replace_end(of_deposed, end_at(1)).await.unwrap(),
        Swap::Conflict
    );
    assert_eq!(archive.required_end().await.unwrap(), end_at(until_ms));
}

#[tokio::test]
async fn a_late_write_does_not_set_the_end_back() {
    let (_directory, in_directory) = new_archive().await;
    let in_bucket = Stores::simulated(Arc::new(InMemory::new()))
        .open("s3://bucket")
        .await
        .unwrap();

    for archive in [in_directory, in_bucket] {
        // The file is missing at first.
        assert_late_write_is_refused(&archive, 10).await;
        assert_late_write_is_refused(&archive, 20).await;
    }
}

#[tokio::test]
async fn of_writers_that_race_in_a_directory_at_most_one_replaces_the_end() {
    let (_directory, archive) = new_archive().await;

    for until_ms in 1..=50 {
        let versions = try_join_all((0..4).map(|_| archive.versioned_end()))
            .await
            .unwrap();
        let writes = versions
            .into_iter()
            .map(|version| archive.replace_end(version, end_at(until_ms)));
        let outcomes = try_join_all(writes).await.unwrap();

        let winners = outcomes
            .iter()
            .filter(|outcome| **outcome == Swap::Done)
            .count();
        let is_written = archive.end().await.unwrap() == Some(end_at(until_ms));
        assert_eq!(winners, usize::from(is_written));
    }
}

#[tokio::test]
async fn a_damaged_end_is_replaced_and_a_crashed_writer_leaves_no_file() {
    let (directory, archive) = new_archive().await;
    let place = directory.path().join("a b");
    std::fs::write(place.join("END#1"), "staged").unwrap();

    for size_bytes in [0, 100, crate::format::FILE_BYTES_MAX as u64 + 1] {
        std::fs::File::create(place.join("END"))
            .unwrap()
            .set_len(size_bytes)
            .unwrap();
        assert_late_write_is_refused(&archive, 10).await;
    }
    assert!(!place.join("END#1").exists());
}

#[tokio::test]
async fn all_leaders_that_complete_a_backup_get_the_same_moment() {
    let (_directory, archive) = new_archive().await;
    archive.write_segment(segment(0, 2)).await.unwrap();
    back_up(&archive, 1, (0, 2), false).await;
    let first = archive.manifest(1).await.unwrap();
    let complete = async |at_ms| {
        let mut manifest = Manifest {
            number: 2,
            at_ms,
            ..first.clone()
        };
        archive
            .write_manifest(&mut manifest)
            .await
            .map(|()| manifest.at_ms)
            .map_err(|failure| failure.reason)
    };

    let racing = join_all([21, 22, 23].map(&complete)).await;
    let late = complete(24).await;

    let stored = Ok(archive.manifest(2).await.unwrap().at_ms);
    assert_eq!(late, stored);
    assert!(
        racing
            .iter()
            .all(|outcome| [stored, Err(Reason::NotLeader)].contains(outcome)),
        "{racing:?}"
    );
}

/// Returns 64 sorted pairs with long keys, which cannot be compressed.
fn page_of_noise() -> StatePage {
    let pair = |number: u8| Effect {
        key: [&[number][..], &rand::random::<[u8; 100]>()]
            .concat()
            .into(),
        ..Default::default()
    };
    StatePage {
        pairs: (0..64).map(pair).collect(),
        ..Default::default()
    }
}

fn indexed_base() -> Base {
    Base {
        has_tag_index: true,
        ..Default::default()
    }
}

#[tokio::test]
async fn a_key_is_read_without_the_rest_of_its_chunk() {
    let (_directory, archive) = new_archive().await;
    let base = indexed_base();
    let page = page_of_noise();
    let chunk = archive
        .write_chunk(&base, Table::Data, page.clone())
        .await
        .unwrap();

    for pair in &page.pairs {
        let has_key = |block: &Chunk| Archive::may_have_key(block, &pair.key);
        let read = archive.read_blocks(&base, &chunk, has_key).await.unwrap();
        assert!(read.contains(pair));
        assert!(read.len() <= 5, "{} pairs", read.len());
    }

    let all = archive.read_blocks(&base, &chunk, |_| true).await.unwrap();
    let none = archive.read_blocks(&base, &chunk, |_| false).await.unwrap();
    assert_eq!(all, page.pairs);
    assert!(none.is_empty());
    assert_eq!(archive.read_chunk(&base, &chunk).await.unwrap(), page.pairs);
}

#[tokio::test]
async fn a_base_without_a_tag_index_keeps_the_first_format_which_is_read_whole() {
    let (_directory, archive) = new_archive().await;
    let base = Base::default();
    let page = page_of_noise();
    let chunk = archive
        .write_chunk(&base, Table::Data, page.clone())
        .await
        .unwrap();

    let path = format!("{}/{}", archive.url(), chunk_name(&base, &chunk));
    assert!(std::fs::read(path).unwrap().starts_with(b"CIRRUS\x01"));
    for base in [base, indexed_base()] {
        let read = archive.read_blocks(&base, &chunk, |_| false).await.unwrap();
        assert_eq!(read, page.pairs);
    }
}

#[tokio::test]
async fn a_reader_of_blocks_notices_a_changed_short_misplaced_or_missing_chunk() {
    let (_directory, archive) = new_archive().await;
    let base = indexed_base();
    let chunk = archive
        .write_chunk(&base, Table::Data, page_of_noise())
        .await
        .unwrap();
    let path_of = |chunk: &Chunk| format!("{}/{}", archive.url(), chunk_name(&base, chunk));
    let assert_damaged = async |chunk: &Chunk| {
        let in_blocks = archive.read_blocks(&base, chunk, |_| true).await;
        let whole = archive.read_chunk(&base, chunk).await;
        assert_eq!(in_blocks.unwrap_err().reason, Reason::ArchiveDamaged);
        assert_eq!(whole.unwrap_err().reason, Reason::ArchiveDamaged);
    };

    let intact = std::fs::read(path_of(&chunk)).unwrap();
    let blocks_end = intact.len() - size_of::<u32>();
    for position in (0..24).chain((24..blocks_end).step_by(300)) {
        let mut flipped = intact.clone();
        flipped[position] ^= 1;
        for damaged in [&flipped[..], &intact[..position]] {
            std::fs::write(path_of(&chunk), damaged).unwrap();
            assert_damaged(&chunk).await;
        }
    }

    let other = Chunk {
        id: !chunk.id,
        ..chunk
    };
    assert_damaged(&other).await;
    std::fs::write(path_of(&other), intact).unwrap();
    assert_damaged(&other).await;
}

#[tokio::test]
async fn a_late_write_replaces_no_key_ring_and_a_missing_one_is_damage() {
    let (directory, archive) = new_archive().await;
    archive.write_segment(segment(0, 10)).await.unwrap();
    write_end(&archive, &[10], vec![]).await;
    let mut manifest = Manifest {
        number: 1,
        key_ring_version: 2,
        ..Default::default()
    };
    archive.write_manifest(&mut manifest).await.unwrap();

    let store = async |node_id, version, key_id: &str| {
        let ring = ArchivedKeyRing {
            cluster_key_id: key_id.to_owned(),
            wrapped: "secret".into(),
            erasures: None,
        };
        archive
            .store_key_ring(node_id, version, &ring, None)
            .await
            .unwrap();
    };
    store(1, 1, "first/1").await;
    store(2, 1, "first/2").await;
    let damage = archive.verify(|_, _| {}).await.unwrap().damage;
    assert!(damage[0].contains("lacks the key ring of version 2"));

    store(1, 2, "second/1").await;
    assert_eq!(archive.key_rings().await.unwrap().len(), 2);
    store(1, 1, "first/1").await;
    let verified = archive.verify(|_, _| {}).await.unwrap();
    assert_eq!(verified.damage, [""; 0]);
    assert_eq!(verified.cluster_key_ids, ["second/1"]);

    // A node's next check mends its copy.
    for file in std::fs::read_dir(directory.path().join("a b/keyrings")).unwrap() {
        std::fs::write(file.unwrap().path(), "damaged").unwrap();
    }
    assert!(
        archive
            .verify(|_, _| {})
            .await
            .unwrap()
            .cluster_key_ids
            .is_empty()
    );
    store(1, 2, "second/1").await;
    store(2, 2, "second/2").await;
    assert_eq!(archive.verify(|_, _| {}).await.unwrap().damage, [""; 0]);
}

#[tokio::test]
async fn the_key_ring_of_the_saved_key_stays_until_a_newer_key_is_saved() {
    let (_directory, archive) = new_archive().await;
    let versions_after = async |version, saved_version| -> Vec<u64> {
        let ring = ArchivedKeyRing::default();
        let storing = archive.store_key_ring(1, version, &ring, Some(saved_version));
        storing.await.unwrap();
        let names = archive.key_rings().await.unwrap();
        names.iter().map(|name| name.version).collect()
    };
    assert_eq!(versions_after(1, 0).await, [1]);
    assert_eq!(versions_after(2, 0).await, [2, 1]);
    assert_eq!(versions_after(3, 0).await, [3, 1]);
    assert_eq!(versions_after(4, 3).await, [4, 3]);
    assert_eq!(versions_after(4, 4).await, [4]);
}

#[tokio::test]
async fn a_backup_of_a_later_release_is_refused_and_not_called_damaged() {
    let (directory, archive) = new_archive().await;
    let name = manifest_name(1);
    let file = crate::format::with_checksum(&name, [&crate::format::MAGIC[..], &[9]].concat());
    let path = directory.path().join("a b").join(name);
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    std::fs::write(path, file).unwrap();

    let refusal = archive.manifests().await.unwrap_err();
    assert_eq!(refusal.reason, Reason::ChangeRefused);
    assert!(refusal.message.contains("a newer version"), "{refusal}");
}

#[tokio::test]
async fn a_cluster_that_can_still_roll_back_reads_no_archive_of_a_finalized_one() {
    let stores = Stores::simulated(Arc::new(InMemory::new()));
    let open_at = async |level| {
        let stores = stores.clone().at_level(move || ClusterLevel::Known(level));
        stores.open("s3://bucket/archive").await.unwrap()
    };
    let finalized = open_at(5).await;
    finalized.begin(&ArchiveMarker::default()).await.unwrap();
    finalized.marker().await.unwrap();

    let refusal = open_at(4).await.marker().await.unwrap_err();
    assert_eq!(refusal.reason, Reason::ChangeRefused);
    assert!(refusal.message.contains("rolling upgrade"), "{refusal}");
}
