//! Tells Valgrind's tool Callgrind which part of a run to count.
//!
//! A program talks to Valgrind through client requests: sequences of instructions that do nothing
//! on a real processor. They are part of Valgrind's stable interface, in `valgrind.h`.
#![allow(unsafe_code)]

use std::arch::asm;

/// The numbers of the requests in `callgrind.h`.
#[derive(Clone, Copy)]
enum ClientRequest {
    DumpStats = 0x4354_0000,
    StartInstrumentation = 0x4354_0004,
}

/// Runs `work`, and lets Callgrind write its counts to the first dump. With `--instr-atstart=no`,
/// all that comes before runs several times as fast. Without Callgrind, this only runs `work`.
pub(super) fn count<T>(work: impl FnOnce() -> T) -> T {
    send(ClientRequest::StartInstrumentation);
    let result = work();
    send(ClientRequest::DumpStats);
    result
}

fn send(request: ClientRequest) {
    // A request's number is followed by five arguments, which these requests do not use.
    let words: [u64; 6] = [request as u64, 0, 0, 0, 0, 0];

    #[cfg(target_arch = "x86_64")]
    // SAFETY: the rotations add up to two whole turns, and the exchange changes nothing. Valgrind
    // reads `words`, and writes its answer to `rdx`.
    unsafe {
        asm!(
            "rol rdi, 3",
            "rol rdi, 13",
            "rol rdi, 61",
            "rol rdi, 51",
            "xchg rbx, rbx",
            in("rax") words.as_ptr(),
            inout("rdx") 0_u64 => _,
        );
    }

    #[cfg(target_arch = "aarch64")]
    // SAFETY: as above, with the answer in `x3`.
    unsafe {
        asm!(
            "ror x12, x12, #3",
            "ror x12, x12, #13",
            "ror x12, x12, #51",
            "ror x12, x12, #61",
            "orr x10, x10, x10",
            in("x4") words.as_ptr(),
            inout("x3") 0_u64 => _,
        );
    }
}
