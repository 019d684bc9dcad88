//! Tests of what real object stores do: they take time, lose requests, and have odd folders.
#![allow(clippy::unwrap_used)]

use std::sync::Arc;
use std::time::Duration;

use cirrus_proto::internal::v1::ArchiveEnd;
use object_store::ObjectStoreExt as _;
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::throttle::{ThrottleConfig, ThrottledStore};
use tokio::time::{Instant, sleep};

use crate::tests::{back_up, segment};
use crate::{Archive, SmallSegments, Stores, Swap};

const URL: &str = "s3://bucket/archive";
const SECOND: Duration = Duration::from_secs(1);

type Bucket = ThrottledStore<InMemory>;

async fn open_bucket() -> (Arc<Bucket>, Archive) {
    let bucket = Arc::new(Bucket::new(InMemory::new(), ThrottleConfig::default()));
    let archive = Stores::simulated(bucket.clone()).open(URL).await.unwrap();
    (bucket, archive)
}

/// Runs work whose first request gets no answer, and returns how long the work has taken.
async fn with_lost_request(bucket: &Bucket, work: impl Future<Output = ()>) -> Duration {
    let delay_requests = |delay: Duration| {
        bucket.config_mut(|config| {
            config.wait_put_per_call = delay;
            config.wait_get_per_call = delay;
        });
    };
    let recover = async {
        sleep(SECOND).await;
        delay_requests(Duration::ZERO);
    };

    let began = Instant::now();
    delay_requests(3600 * SECOND);
    tokio::join!(work, recover);
    began.elapsed()
}

#[tokio::test(start_paused = true)]
async fn an_unanswered_request_costs_less_than_three_seconds() {
    let (bucket, archive) = open_bucket().await;
    archive.begin(&Default::default()).await.unwrap();
    let end = archive.versioned_end().await.unwrap();

    let write = async {
        archive.write_segment(segment(0, 1)).await.unwrap();
    };
    let read = async { archive.check_is(0).await.unwrap() };
    let swap = async {
        let swapped = archive.replace_end(end, ArchiveEnd::default()).await;
        assert_eq!(swapped.unwrap(), Swap::Done);
    };
    assert!(with_lost_request(&bucket, write).await < 3 * SECOND);
    assert!(with_lost_request(&bucket, read).await < 3 * SECOND);
    assert!(with_lost_request(&bucket, swap).await < 3 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn a_repeated_write_does_not_conflict_with_its_own_first_attempt() {
    let (bucket, archive) = open_bucket().await;
    let end = archive.versioned_end().await.unwrap();

    let swap = async {
        let swapped = archive.replace_end(end, ArchiveEnd::default()).await;
        assert_eq!(swapped.unwrap(), Swap::Done);
    };
    // The store applies the first attempt, but does not answer.
    let arrive = async {
        sleep(3 * SECOND / 2).await;
        let file = crate::format::encode("END", &ArchiveEnd::default());
        let path = Path::from(format!("{URL}/END"));
        bucket.put(&path, file.into()).await.unwrap();
    };
    tokio::join!(with_lost_request(&bucket, swap), arrive);
}

#[tokio::test(start_paused = true)]
async fn a_stalled_body_of_the_marker_costs_less_than_three_seconds() {
    let (bucket, archive) = open_bucket().await;
    archive.begin(&Default::default()).await.unwrap();

    let delay_bodies = |delay| bucket.config_mut(|config| config.wait_get_per_byte = delay);
    let recover = async {
        sleep(SECOND).await;
        delay_bodies(Duration::ZERO);
    };
    let began = Instant::now();
    delay_bodies(3600 * SECOND);
    let (checked, ()) = tokio::join!(archive.check_is(0), recover);
    checked.unwrap();
    assert!(began.elapsed() < 3 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn a_merge_reads_its_files_side_by_side_while_the_log_goes_on() {
    let (bucket, archive) = open_bucket().await;
    let mut small = SmallSegments::default();
    let write = async |index| archive.write_segment(segment(index, index + 1)).await;
    for index in 0..64 {
        small.add(write(index).await.unwrap());
    }
    let batch = small.take_batch(0).unwrap();
    for index in 64..127 {
        small.add(write(index).await.unwrap());
    }

    bucket.config_mut(|config| config.wait_get_per_call = Duration::from_millis(50));
    let began = Instant::now();
    small.put_back(archive.merge(batch).await.unwrap());
    assert!(began.elapsed() < SECOND / 2);

    archive.merge(small.take_batch(0).unwrap()).await.unwrap();
    let files = archive.segments_after(1, 0).await.unwrap();
    assert_eq!(files.len(), 1);
    assert_eq!((files[0].after_index, files[0].last_index), (0, 127));
}

#[tokio::test(start_paused = true)]
async fn the_file_end_is_written_at_most_once_a_second() {
    let (_bucket, archive) = open_bucket().await;
    let began = Instant::now();
    for _ in 0..4 {
        let end = archive.versioned_end().await.unwrap();
        let swapped = archive.replace_end(end, ArchiveEnd::default()).await;
        assert_eq!(swapped.unwrap(), Swap::Done);
    }
    assert!(began.elapsed() >= 3 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn the_empty_objects_that_stand_for_folders_are_no_files() {
    let (bucket, archive) = open_bucket().await;
    for folder in ["log", "log/1", "bases/1", "backups/.keep"] {
        let path = Path::from(format!("{URL}/{folder}"));
        bucket.put(&path, Vec::new().into()).await.unwrap();
    }

    archive.begin(&Default::default()).await.unwrap();
    archive.write_segment(segment(0, 2)).await.unwrap();
    back_up(&archive, 1, (0, 2), false).await;
    let verified = archive.verify(|_, _| {}).await.unwrap();
    assert_eq!((verified.backups, verified.damage), (vec![1], vec![]));
}

#[tokio::test(start_paused = true)]
async fn retired_places_that_hang_hold_up_no_archive() {
    let (hanging_bucket, hanging) = open_bucket().await;
    hanging_bucket.config_mut(|config| config.wait_get_per_call = 3600 * SECOND);
    let retired = hanging.retired();
    let reads = (0..200).map(|_| retired.marker());
    let outcomes = futures::future::join_all(reads).await;
    assert!(outcomes.iter().all(Result::is_err));

    let (_bucket, archive) = open_bucket().await;
    archive.begin(&Default::default()).await.unwrap();
}
