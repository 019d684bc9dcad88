//! What the world and the clients know about each other during a run.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::Duration;

use parking_lot::Mutex;

/// How long a healthy cluster may take for anything.
pub(crate) const PATIENCE: Duration = Duration::from_secs(120);

/// How far the clients are. The world reads it.
#[derive(Default)]
pub(crate) struct Progress {
    /// The cluster works, so faults may begin.
    pub(crate) is_ready: AtomicBool,
    /// All faults have ended. The world sets this.
    pub(crate) is_healed: AtomicBool,
    /// The number of operations so far.
    pub(crate) operations: AtomicUsize,
    /// The result, once the clients are done: the violated promise, if any.
    pub(crate) ended: Mutex<Option<Result<(), String>>>,
    /// The nodes whose machines exist. The world starts and destroys them accordingly.
    pub(crate) in_service: Mutex<BTreeSet<usize>>,
    /// A node that the world takes out of service, as soon as the cluster promises to survive that.
    pub(crate) dying: Mutex<Option<usize>>,
    /// Whether the cluster has grown to three nodes or more.
    pub(crate) has_three_nodes: AtomicBool,
    /// The administrator's token, if the cluster checks rights.
    pub(crate) token: Mutex<Option<String>>,
    /// Whether a machine's clock was wrong at some time. The world sets this.
    pub(crate) had_wrong_clock: AtomicBool,
    /// No more poison may be sent. The world sets this.
    pub(crate) is_poison_forbidden: AtomicBool,
    /// Whether a client waits for the answer to poison.
    pub(crate) is_poison_under_way: AtomicBool,
    /// How long the clients should flood the cluster. The world sets this, and they take it.
    pub(crate) wanted_flood: Mutex<Option<Duration>>,
    /// `None` if the operator is done.
    pub(crate) operator_waits_for: Mutex<Option<String>>,
}

impl Progress {
    pub(crate) fn node_ids(&self) -> Vec<u64> {
        self.in_service.lock().iter().map(|id| *id as u64).collect()
    }
}
