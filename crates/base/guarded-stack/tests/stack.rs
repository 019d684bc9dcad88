//! Tests the large stack.

#![allow(clippy::unwrap_used)]

use std::hint::black_box;

use cirrus_guarded_stack::{run, used_bytes};

const DEEP_BYTES: usize = 32 << 20;

fn resident_bytes() -> usize {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("RssAnon:"))
        .unwrap();
    1024 * line.trim_end_matches("kB").trim().parse::<usize>().unwrap()
}

fn resident_bytes_at_depth() -> usize {
    if used_bytes() >= DEEP_BYTES {
        resident_bytes()
    } else {
        black_box(resident_bytes_at_depth())
    }
}

#[test]
fn a_small_thread_can_go_deep_and_gives_the_memory_back() {
    let thread = std::thread::Builder::new().stack_size(128 << 10).spawn(|| {
        for _ in 0..2 {
            let at_depth = run(resident_bytes_at_depth);
            assert!(resident_bytes() + DEEP_BYTES / 2 < at_depth);
        }
    });
    thread.unwrap().join().unwrap();
}

#[test]
fn a_nested_run_stays_on_the_stack() {
    run(|| {
        assert!(run(used_bytes) > 0);
        assert!(used_bytes() > 0);
    });
    assert_eq!(used_bytes(), 0);
}

#[test]
fn a_panic_reaches_the_caller_and_leaves_the_stack_usable() {
    let outcome =
        std::panic::catch_unwind(|| run(|| std::panic::resume_unwind(Box::new("planted"))));
    assert!(outcome.is_err());
    assert_eq!(used_bytes(), 0);
    assert!(run(used_bytes) > 0);
}
