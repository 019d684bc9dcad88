//! Collects a node's decisions until they are written and streamed. Recording never waits: if
//! events come too fast, they are counted.
//!
//! The limits are by user first, so a flood loses only the events of the user who causes it, and
//! its count names that user.

use std::sync::Arc;

use bytes::Bytes;
use cirrus_proto::internal::v1::Caller;
use cirrus_proto::v1::AuditEvent;
use hashbrown::HashMap;
use parking_lot::Mutex;

/// Maximum number of one user's waiting events of each level. Denials cost no quota, so fewer of
/// them are recorded.
const USER_EVENTS_MAX: usize = 4096;
const USER_DENIALS_MAX: usize = 64;
/// An account with all its users may have this many times as many events, and all callers together
/// twice that.
const USERS_PER_ACCOUNT: usize = 4;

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
    /// Each stream that wants all events holds a clone.
    listeners: Arc<()>,
    /// By level.
    queues: [Mutex<Queue>; 4],
}

/// The events of one level that have come since the queue was emptied.
#[derive(Default)]
struct Queue {
    events: Vec<AuditEvent>,
    /// The number of events, by the kind and the name of their caller.
    accounts: HashMap<(i32, Bytes), usize>,
    /// By the kind and the name of the caller, and the user to which its token is restricted.
    users: HashMap<(i32, Bytes, Bytes), UserEvents>,
    /// The events that did not fit, from callers who have none in the queue.
    dropped: u64,
}

#[derive(Default)]
struct UserEvents {
    recorded: usize,
    /// The index of the event that counts those which came too fast.
    flood_index: Option<usize>,
}

impl Queue {
    /// Adds an event, or only counts it if its user, its account or the queue is at its limit.
    fn record(
        &mut self,
        level: AuditLevel,
        caller: &Caller,
        describe: impl FnOnce() -> AuditEvent,
    ) {
        let user_max = if level == AuditLevel::Denials {
            USER_DENIALS_MAX
        } else {
            USER_EVENTS_MAX
        };
        let account_max = USERS_PER_ACCOUNT * user_max;

        let key = (caller.kind, caller.name.clone(), caller.only_user.clone());
        let is_full = self.events.len() >= 2 * account_max;
        if is_full && !self.users.contains_key(&key) {
            self.dropped += 1;
            return;
        }

        let user = self.users.entry(key).or_default();
        if let Some(flood_index) = user.flood_index {
            self.events[flood_index].dropped += 1;
            return;
        }

        let account_events = self
            .accounts
            .entry((caller.kind, caller.name.clone()))
            .or_default();
        let has_room = !is_full && user.recorded < user_max && *account_events < account_max;
        // A user's first event is recorded whatever the account's other users have done.
        let event = if user.recorded == 0 || has_room {
            user.recorded += 1;
            *account_events += 1;
            describe()
        } else {
            // This event stands for all of the user's further ones.
            user.flood_index = Some(self.events.len());
            AuditEvent {
                at_ms: describe().at_ms,
                dropped: 1,
                ..AuditEvent::default()
            }
        };

        // The last id is the token's own. Without a token, the event has the id 0.
        let (token_id, parents) = caller.token_ids.split_last().unwrap_or((&0, &[]));
        self.events.push(AuditEvent {
            caller: caller.label(),
            user: caller.only_user.clone(),
            token_id: *token_id,
            parent_token_ids: parents.to_vec(),
            allowed: level != AuditLevel::Denials,
            ..event
        });
    }
}

/// Makes the node record all decisions, until it is dropped.
pub struct Listening {
    _listeners: Arc<()>,
}

const LEVELS: [AuditLevel; 4] = [
    AuditLevel::Administration,
    AuditLevel::Denials,
    AuditLevel::Writes,
    AuditLevel::Reads,
];

impl Audit {
    /// Creates a queue for a node that keeps decisions up to this level.
    pub fn new(kept: AuditLevel) -> Audit {
        Audit {
            kept,
            ..Audit::default()
        }
    }

    /// Whether events of this level are written to the disk.
    pub fn keeps(&self, level: AuditLevel) -> bool {
        level <= self.kept
    }

    /// Records all decisions for as long as the result lives.
    pub fn listen(&self) -> Listening {
        Listening {
            _listeners: self.listeners.clone(),
        }
    }

    /// Records an access decision if its level is written to the disk, or a stream listens for all
    /// events. `describe` returns the event without its caller.
    pub fn record(
        &self,
        level: AuditLevel,
        caller: &Caller,
        describe: impl FnOnce() -> AuditEvent,
    ) {
        let has_listeners = Arc::strong_count(&self.listeners) > 1;
        if !self.keeps(level) && !has_listeners {
            return;
        }
        self.queues[level as usize]
            .lock()
            .record(level, caller, describe);
    }

    /// Empties the queue, and returns its events in the order of their times.
    pub fn take(&self, now_ms: u64) -> Vec<Queued> {
        let mut taken = Vec::new();
        for (level, queue) in LEVELS.into_iter().zip(&self.queues) {
            let Queue {
                mut events,
                dropped,
                ..
            } = std::mem::take(&mut *queue.lock());
            if dropped > 0 {
                let allowed = level != AuditLevel::Denials;
                events.push(AuditEvent {
                    at_ms: now_ms,
                    dropped,
                    allowed,
                    ..AuditEvent::default()
                });
            }
            taken.extend(events.into_iter().map(|event| (level, event)));
        }
        taken.sort_by_key(|(_, event)| event.at_ms);
        taken
    }
}
