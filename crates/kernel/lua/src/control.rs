//! Lets other threads see and kill the call that a runtime is running.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Instant;

use bytes::Bytes;
use cirrus_proto::Principal;
use cirrus_proto::internal::v1::{Caller, CallerKind};
use parking_lot::Mutex;

use crate::invocation::Invocation;

/// A handle with which other threads can see and kill the running call of one runtime.
///
/// An accepted kill is final: the call fails, even if it has already finished its work.
#[derive(Debug)]
pub struct CallControl {
    state: Mutex<State>,
    /// Whether the running call must end. Every interrupt checks this.
    killed: Arc<AtomicBool>,
}

#[derive(Debug)]
struct State {
    is_running: bool,
    /// The running call, or the last one if none is running. The next call reuses its strings.
    call: RunningCall,
}

/// A call that has not ended.
#[derive(Clone, Debug)]
pub struct RunningCall {
    /// The call's number within its runtime.
    pub sequence: u64,
    /// The library that exports the function.
    pub library: String,
    /// The library's version.
    pub version: u64,
    /// The function that was called.
    pub function: String,
    /// The call's key, which determines its shard.
    pub key: Bytes,
    /// When the call began.
    pub began: Instant,
    /// As in [`Caller`], of which a whole copy would be too costly for each call.
    caller_kind: i32,
    /// Left over from an earlier call if the caller is anonymous.
    caller_name: Bytes,
}

impl RunningCall {
    /// Returns the name of the caller; empty if it has none.
    pub fn account(&self) -> String {
        let caller = Caller {
            kind: self.caller_kind,
            name: self.caller_name.clone(),
            ..Caller::default()
        };
        cirrus_diagnosis::account_of(Principal::Client(&caller))
    }
}

impl CallControl {
    /// Creates a control. Calls are numbered from `sequence` + 1.
    pub(crate) fn new(sequence: u64) -> Self {
        let call = RunningCall {
            sequence,
            library: String::new(),
            version: 0,
            function: String::new(),
            key: Bytes::new(),
            began: Instant::now(),
            caller_kind: CallerKind::Unspecified.into(),
            caller_name: Bytes::new(),
        };
        CallControl {
            state: Mutex::new(State {
                is_running: false,
                call,
            }),
            killed: Arc::default(),
        }
    }

    /// Returns the call that is running now.
    pub fn running(&self) -> Option<RunningCall> {
        let state = self.state.lock();
        state.is_running.then(|| state.call.clone())
    }

    /// Ends the call with this number at its next interrupt. Returns false if it has already ended.
    pub fn kill(&self, sequence: u64) -> bool {
        // The lock is held while the flag is set, so that the kill cannot hit a later call.
        let state = self.state.lock();
        let is_running = state.is_running && state.call.sequence == sequence;
        if is_running {
            self.killed.store(true, Relaxed);
        }
        is_running
    }

    pub(crate) fn killed(&self) -> Arc<AtomicBool> {
        self.killed.clone()
    }

    /// Records that this call is now running, and gives it the next sequence number.
    pub(crate) fn begin(&self, invocation: &Invocation<'_>) {
        let mut state = self.state.lock();
        state.is_running = true;

        // The last call's strings are reused, which saves allocations.
        let call = &mut state.call;
        call.sequence = call.sequence.wrapping_add(1);
        call.library.clone_from(&invocation.library.name);
        call.version = invocation.library.version;
        call.function.clear();
        call.function.push_str(invocation.function);
        call.key = invocation.key.clone();
        call.began = Instant::now();
        match invocation.principal {
            Principal::Client(caller) if !caller.is_anonymous() => {
                call.caller_kind = caller.kind;
                call.caller_name = caller.name.clone();
            }
            _ => call.caller_kind = CallerKind::Unspecified.into(),
        }

        self.killed.store(false, Relaxed);
    }

    /// Marks the call as ended, so that it can no longer be killed. Returns whether it was killed.
    pub(crate) fn end(&self) -> bool {
        let mut state = self.state.lock();
        state.is_running = false;
        self.killed.swap(false, Relaxed)
    }
}
