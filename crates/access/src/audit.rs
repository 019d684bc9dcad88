//! Collects a node's decisions until they are written and streamed. Recording never waits: if events come too fast, they are counted.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use cirrus_proto::internal::v1::Caller;
use cirrus_proto::v1::AuditEvent;
use parking_lot::Mutex;

/// Maximum number of waiting events of each kind, so that a flood of one kind cannot push out the others.
const WAITING_MAX: usize = 4096;
const DENIED_WAITING_MAX: usize = 256;

/// Which decisions are kept. Each level includes the earlier ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum AuditLevel {
    /// Administrators' requests that were allowed.
    Administration,
    /// Everything that was denied.
    #[default]
    Denials,
    /// Writes and calls.
    Writes,
    /// Reads.
    Reads,
}

/// An event and its kind.
pub type Queued = (AuditLevel, AuditEvent);

/// The queue of a node.
#[derive(Default)]
pub struct Audit {
    kept: AuditLevel,
    /// The number of streams that want all events.
    listeners: Arc<AtomicUsize>,
    queue: Mutex<Queue>,
}

#[derive(Default)]
struct Queue {
    events: Vec<Queued>,
    /// By level: the events that have come since the queue was emptied.
    counts: [usize; 4],
}

/// Makes the node record all decisions, until it is dropped.
pub struct Listening(Arc<AtomicUsize>);

impl Drop for Listening {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

const LEVELS: [AuditLevel; 4] =
    [AuditLevel::Administration, AuditLevel::Denials, AuditLevel::Writes, AuditLevel::Reads];

fn waiting_max(level: AuditLevel) -> usize {
    if level == AuditLevel::Denials { DENIED_WAITING_MAX } else { WAITING_MAX }
}

impl Audit {
    /// Creates a queue for a node that keeps decisions up to this level.
    pub fn new(kept: AuditLevel) -> Audit {
        Audit { kept, ..Audit::default() }
    }

    /// Whether events of this level are written to the disk.
    pub fn keeps(&self, level: AuditLevel) -> bool {
        level <= self.kept
    }

    /// Records all decisions for as long as the result lives.
    pub fn listen(&self) -> Listening {
        self.listeners.fetch_add(1, Ordering::Relaxed);
        Listening(self.listeners.clone())
    }

    /// Records a decision, if anybody wants it. `describe` returns the event without its caller.
    pub fn record(&self, level: AuditLevel, caller: &Caller, describe: impl FnOnce() -> AuditEvent) {
        if !self.keeps(level) && self.listeners.load(Ordering::Relaxed) == 0 {
            return;
        }
        let mut queue = self.queue.lock();
        queue.counts[level as usize] += 1;
        if queue.counts[level as usize] <= waiting_max(level) {
            let (token_id, allowed) = (caller.token_ids.last().copied().unwrap_or(0), level != AuditLevel::Denials);
            queue.events.push((level, AuditEvent { caller: caller.label(), token_id, allowed, ..describe() }));
        }
    }

    /// Empties the queue. The last events say how many were dropped.
    pub fn take(&self, now_ms: u64) -> Vec<Queued> {
        let Queue { mut events, counts } = std::mem::take(&mut *self.queue.lock());
        for (level, count) in LEVELS.into_iter().zip(counts).filter(|(level, count)| *count > waiting_max(*level)) {
            let (dropped, allowed) = ((count - waiting_max(level)) as u64, level != AuditLevel::Denials);
            events.push((level, AuditEvent { at_ms: now_ms, dropped, allowed, ..AuditEvent::default() }));
        }
        events
    }
}
