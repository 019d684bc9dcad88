//! Supervised work that faults or stalls is reported and aborted, and its thread goes on.
#![allow(clippy::unwrap_used, unsafe_code)]

use std::alloc::System;
use std::hint::black_box;
use std::os::unix::process::ExitStatusExt as _;
use std::sync::OnceLock;
use std::time::Duration;

use cirrus_guarded_stack::{
    Cause, SafepointAllocator, expect_brief_run, start_time_limit, start_watchdog, supervise,
};
use nix::sys::resource::{Resource, setrlimit};
use nix::time::{ClockId, clock_gettime};

#[global_allocator]
static ALLOCATOR: SafepointAllocator<System> = SafepointAllocator(System);

const SEGMENTATION_FAULT: Cause = Cause::Fault { signal: "SIGSEGV" };

/// Returns why `work` was aborted, if it was.
fn cause_of(work: impl FnOnce()) -> Option<Cause> {
    start_watchdog().unwrap();
    let reported = OnceLock::new();
    let cause = supervise(&|cause| reported.set(cause).unwrap(), work).err();

    assert_eq!(reported.get().copied(), cause);
    assert_eq!(cirrus_guarded_stack::used_bytes(), 0);
    assert_eq!(supervise(&|_| (), || 7), Ok(7));
    cause
}

fn write_to_unmapped_memory() {
    // SAFETY: there is none; this is the fault.
    unsafe { black_box(std::ptr::dangling_mut::<u8>()).write_volatile(1) };
}

fn recurse(depth: u64) -> u64 {
    let frame = black_box([depth; 256]);
    if depth == u64::MAX {
        0
    } else {
        recurse(depth + 1) + black_box(&frame)[0]
    }
}

#[test]
fn a_thread_survives_one_fault_after_another() {
    assert_eq!(cause_of(write_to_unmapped_memory), Some(SEGMENTATION_FAULT));
    assert_eq!(
        cause_of(|| std::process::abort()),
        Some(Cause::Fault { signal: "SIGABRT" })
    );
    assert_eq!(
        cause_of(|| assert_eq!(recurse(0), 0)),
        Some(SEGMENTATION_FAULT)
    );
}

#[test]
fn an_endless_loop_is_aborted_whether_or_not_it_allocates() {
    for bytes in [0, 100_000] {
        let endless = || {
            expect_brief_run();
            loop {
                black_box(Vec::<u8>::with_capacity(bytes));
            }
        };
        assert_eq!(cause_of(endless), Some(Cause::Stall));
    }
}

#[test]
fn waiting_is_no_stall() {
    let waiting = || {
        expect_brief_run();
        std::thread::sleep(Duration::from_secs(1));
    };
    assert_eq!(cause_of(waiting), None);
}

#[test]
fn work_within_its_limit_is_no_stall() {
    let cpu_time = || Duration::from(clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).unwrap());
    let long = || {
        expect_brief_run();
        start_time_limit(Duration::from_secs(1));
        let end = cpu_time() + Duration::from_secs(1);
        while cpu_time() < end {}
    };
    assert_eq!(cause_of(long), None);
}

#[test]
fn a_panic_reaches_the_caller() {
    assert!(std::panic::catch_unwind(|| cause_of(|| panic!("planted"))).is_err());
    assert_eq!(cause_of(|| ()), None);
}

#[test]
fn a_fault_elsewhere_ends_the_process() {
    if std::env::var_os("IS_CHILD").is_some() {
        setrlimit(Resource::RLIMIT_CORE, 0, 0).unwrap();
        assert_eq!(cause_of(|| ()), None);
        write_to_unmapped_memory();
        return;
    }
    let mut child = std::process::Command::new(std::env::current_exe().unwrap());
    let output = child
        .arg("a_fault_elsewhere_ends_the_process")
        .env("IS_CHILD", "1")
        .output()
        .unwrap();
    assert_eq!(output.status.signal(), Some(nix::libc::SIGSEGV));
}
