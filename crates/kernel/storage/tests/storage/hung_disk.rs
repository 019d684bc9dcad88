//! Tests that nobody waits for a disk that hangs, except for callbacks.

use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use cirrus_platform::FaultyDisk;
use cirrus_storage::NodeLog;
use parking_lot::{Mutex, RwLock};

use crate::fixture::*;

#[test]
fn only_callbacks_wait_for_a_disk_that_hangs() {
    let directory = scratch();
    // No fsync begins while this lock is held for writing.
    let runs = Arc::new(RwLock::new(()));
    let waits_for = runs.clone();
    let disk = FaultyDisk::new(move || {
        drop(waits_for.read());
        Ok(())
    });
    let config = cirrus_storage::LogConfig {
        queue_bytes_max: 1_000,
        ..log_config()
    };
    let node = Arc::new(NodeLog::open_on(Arc::new(disk), directory.path(), config).unwrap());
    let log = node.shard(1);
    wait(|done| log.append(entries(1, 0..=9, b"x"), done)).unwrap();

    let hangs = runs.write();
    let (called, returned) = channel();
    let outcomes = Arc::new(Mutex::new(Vec::new()));
    let waiting = outcomes.clone();
    // Call everything on another thread, so that the test fails instead of hanging with it.
    let caller = std::thread::spawn(move || {
        for index in 10..30 {
            let (callback, outcome) = done();
            log.append(vec![entry(1, index, vec![1; 500])], callback)
                .unwrap();
            waiting.lock().push(outcome);
        }
        assert!(log.is_full(1), "appends should wait until there is room");
        let (callback, outcome) = done();
        log.save_vote(vote(2, 1), callback).unwrap();
        waiting.lock().push(outcome);
        log.save_committed(Some(id(1, 20))).unwrap();
        log.truncate_after(Some(id(1, 25))).unwrap();
        log.purge(id(1, 5)).unwrap();
        assert_eq!(log.read(10..30, usize::MAX).unwrap().len(), 16);
        called.send(()).unwrap();
    });
    let returned = returned.recv_timeout(Duration::from_secs(30));
    assert!(node.waits_for() > Duration::ZERO);
    for outcome in outcomes.lock().iter() {
        assert_eq!(
            outcome.recv_timeout(Duration::ZERO),
            Err(RecvTimeoutError::Timeout),
            "nothing is durable yet"
        );
    }
    drop(hangs);
    returned.expect("a call waited for the disk");
    caller.join().unwrap();
    for outcome in outcomes.lock().iter() {
        outcome
            .recv_timeout(Duration::from_secs(30))
            .unwrap()
            .unwrap();
    }
    let deadline = std::time::Instant::now() + Duration::from_secs(30);
    while node.waits_for() > Duration::ZERO {
        assert!(
            std::time::Instant::now() < deadline,
            "nothing is left to write"
        );
        std::thread::sleep(Duration::from_millis(1));
    }
}
