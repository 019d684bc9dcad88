//! Notices that a node is stuck: its log or an executor has work, and has done none of it for
//! minutes.
//!
//! Load, a slow disk and a lost quorum must not count, since a restart would make them worse. They
//! do not, because one step in that time is enough, and no step needs another node. A runtime that
//! is stuck as a whole answers no probe, which fails it, too.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cirrus_control_plane::{Condition, Fault, HealthSource};
use cirrus_replication::Replication;
use tokio::sync::watch;

use super::readiness::State;

/// Time is counted in looks, so that a process that was paused does not seem to be stuck.
const LOOK_INTERVAL: Duration = Duration::from_secs(10);
/// The log's step is a single write with its fsync.
const LOG_LOOKS_MAX: u32 = 12;
/// An executor's step may read a whole database from a slow disk.
const EXECUTOR_LOOKS_MAX: u32 = 30;

/// Why the node is stuck, if it is.
pub(crate) type Stuck = Option<String>;

/// Says whether only a restart helps the node. `/livez` and systemd's watchdog both ask this.
#[derive(Clone)]
pub(crate) struct Liveness {
    pub(crate) state: watch::Receiver<State>,
    pub(crate) stuck: watch::Receiver<Stuck>,
}

impl Liveness {
    /// Returns why the node is not live, in one line; `None` if it is.
    pub(crate) fn not_live(&self) -> Option<String> {
        // The state no longer changes once the node stops, and a stop can get stuck, too.
        if let Some(fault) = self.fault() {
            return Some(fault.reason);
        }
        match &*self.state.borrow() {
            failed @ State::Failed(_) => failed.not_ready(),
            _ => None,
        }
    }
}

impl HealthSource for Liveness {
    fn fault(&self) -> Option<Fault> {
        self.stuck.borrow().as_ref().map(|reason| Fault {
            condition: Condition::NodeFailed,
            reason: format!("stuck: {reason}"),
        })
    }
}

/// A part of the node that must make progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Part {
    Log,
    Executor { shard_id: u32 },
}

/// For how many looks a part has been at the same step.
#[derive(Clone, Copy)]
struct Standstill {
    step: u64,
    looks: u32,
}

/// The parts that had work at the last look.
#[derive(Default)]
struct Progress {
    parts: BTreeMap<Part, Standstill>,
}

impl Progress {
    /// Records the current step of each part that has work.
    fn record(&mut self, steps: BTreeMap<Part, u64>) {
        let earlier = std::mem::take(&mut self.parts);
        for (part, step) in steps {
            let looks = match earlier.get(&part) {
                Some(standstill) if standstill.step == step => standstill.looks + 1,
                _ => 0,
            };
            self.parts.insert(part, Standstill { step, looks });
        }
    }

    fn stuck(&self) -> Stuck {
        self.parts.iter().find_map(|(part, standstill)| match part {
            Part::Log if standstill.looks >= LOG_LOOKS_MAX => {
                Some("the Raft log has written nothing for minutes".to_owned())
            }
            Part::Executor { shard_id } if standstill.looks >= EXECUTOR_LOOKS_MAX => Some(format!(
                "the executor of shard {shard_id} has done nothing for minutes"
            )),
            _ => None,
        })
    }
}

/// Keeps `stuck` current, for as long as the node runs.
pub(crate) async fn follow(replication: Arc<Replication>, stuck: watch::Sender<Stuck>) {
    let mut progress = Progress::default();
    loop {
        tokio::time::sleep(LOOK_INTERVAL).await;
        progress.record(current_steps(&replication));

        let current = progress.stuck();
        if *stuck.borrow() == current {
            continue;
        }
        match &current {
            Some(reason) => tracing::error!(reason, "the node is stuck; restart the node"),
            None => tracing::info!("the node is no longer stuck"),
        }
        stuck.send_replace(current);
    }
}

fn current_steps(replication: &Replication) -> BTreeMap<Part, u64> {
    let mut steps = BTreeMap::new();
    if let Some(position) = replication.busy_log_position() {
        steps.insert(Part::Log, position);
    }
    for (shard_id, shard) in replication.shards() {
        if let Some(step) = shard.probe_executor() {
            steps.insert(Part::Executor { shard_id }, step);
        }
    }
    steps
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_is_stuck_only_while_it_has_work_and_takes_no_step() {
        for (part, looks_max) in [
            (Part::Log, LOG_LOOKS_MAX),
            (Part::Executor { shard_id: 3 }, EXECUTOR_LOOKS_MAX),
        ] {
            // It is as slow as it may be.
            let mut progress = Progress::default();
            for step in 0..3 {
                for _ in 0..looks_max {
                    progress.record(BTreeMap::from([(part, step)]));
                    assert_eq!(progress.stuck(), None);
                }
            }

            progress.record(BTreeMap::from([(part, 2)]));
            assert!(progress.stuck().is_some());

            progress.record(BTreeMap::new());
            assert_eq!(progress.stuck(), None);
        }
    }
}
