//! Reads the states of all replicas slowly, one after the other, to find damaged blocks before a
//! reader does. It does not involve their groups, so a sleeping shard sleeps on.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use cirrus_platform::retry::Cooldown;
use cirrus_proto::internal::v1::ScrubProgress;
use cirrus_storage::{ScrubConfig, ShardState, StorageError};
use tokio::time::Instant;

use crate::health::clock::NodeClock;
use crate::replication::groups::Groups;
use crate::replication::replica_files::on_state;
use crate::snapshot::source::{SnapshotDirectory, fresh_path};

/// How long the scrub leaves the disk to a node that has just started, unless its interval is
/// shorter.
const START_DELAY: Duration = Duration::from_secs(60);
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// How long one copy of a state's files is read. A restart loses at most this much progress.
const COPY_AGE_MAX: Duration = Duration::from_secs(60);
/// How much is read between two pauses, unless that is more than a second's share.
const STEP_BYTES: u64 = 1 << 20;
/// The first pause for a state whose scrub has failed, which lets the others have their turns.
const FAILURE_PAUSE: Duration = Duration::from_secs(10);

/// The task that scrubs a node's states.
pub(super) struct Scrubber {
    config: ScrubConfig,
    clock: Arc<NodeClock>,
    /// The folder for the copies.
    folder: PathBuf,
    /// By shard.
    failures: BTreeMap<u32, Cooldown>,
}

/// A state whose scrub is due. The scrub must not keep a replica from being closed.
struct DueState {
    shard_id: u32,
    state: Weak<ShardState>,
}

impl Scrubber {
    pub(super) fn new(config: ScrubConfig, clock: Arc<NodeClock>, folder: PathBuf) -> Self {
        Scrubber {
            config,
            clock,
            folder,
            failures: BTreeMap::new(),
        }
    }

    /// Runs until the groups are gone.
    pub(super) async fn run(mut self, groups: Weak<Groups>) {
        if self.config.bytes_per_second == 0 {
            return;
        }
        tokio::time::sleep(START_DELAY.min(self.config.interval)).await;

        loop {
            tokio::time::sleep(LOOK_INTERVAL).await;
            let Some(most_urgent) = groups.upgrade().map(|groups| self.most_urgent(&groups)) else {
                return;
            };
            let Some(DueState { shard_id, state }) = most_urgent else {
                continue;
            };

            match self.read_copy(&state).await {
                // In the latter case, the replica has stopped.
                Ok(()) | Err(StorageError::Closed) => {}
                Err(error) => {
                    tracing::warn!(
                        shard = shard_id,
                        %error,
                        "the background check for damaged blocks (scrub) failed; retrying later"
                    );
                    let cooldown = self.failures.entry(shard_id).or_default();
                    cooldown.fail(Instant::now(), FAILURE_PAUSE);
                }
            }
        }
    }

    /// Returns the state that has waited longest, of those that are due.
    fn most_urgent(&self, groups: &Groups) -> Option<DueState> {
        let now = Instant::now();
        let now_ms = self.clock.now().now_ms;
        let mut shards = groups.all();
        shards.retain(|shard_id, _| {
            let cooldown = self.failures.get(shard_id);
            !cooldown.is_some_and(|cooldown| cooldown.is_pausing(now))
        });

        let with_waits = shards.values().filter_map(|shard| {
            let progress = shard.state().scrub_progress();
            Some((wait_if_due(&progress, self.config.interval, now_ms)?, shard))
        });
        let (_, shard) = with_waits.max_by_key(|(wait, _)| *wait)?;
        Some(DueState {
            shard_id: shard.id(),
            state: Arc::downgrade(shard.state()),
        })
    }

    /// Goes on with a state's pass at the configured rate, until it is complete or its copy of the
    /// files is too old.
    async fn read_copy(&self, state: &Weak<ShardState>) -> Result<(), StorageError> {
        let disk = state.upgrade().ok_or(StorageError::Closed)?.disk().clone();
        let directory = SnapshotDirectory::new(disk, fresh_path(&self.folder, "scrubbed"));
        let now_ms = self.clock.now().now_ms;
        let created = directory.clone();
        let mut scrub = on_state(state, move |state| {
            state.begin_scrub(created.path(), now_ms)
        })
        .await?;

        let rate = self.config.bytes_per_second;
        let step_bytes = STEP_BYTES.min(rate);
        let began = Instant::now();
        while !scrub.is_complete() && began.elapsed() < COPY_AGE_MAX {
            let bytes;
            (scrub, bytes) = on_state(state, move |state| {
                let bytes = state.scrub(&mut scrub, step_bytes)?;
                Ok((scrub, bytes))
            })
            .await?;
            metrics::counter!("cirrus_scrub_bytes_total").increment(bytes);
            tokio::time::sleep(Duration::from_secs_f64(bytes as f64 / rate as f64)).await;
        }
        on_state(state, move |state| state.end_scrub(scrub)).await
    }
}

/// Returns how long a state has waited for its next pass, if that is due. A pass that has begun
/// comes before all others.
fn wait_if_due(progress: &ScrubProgress, interval: Duration, now_ms: u64) -> Option<Duration> {
    if progress.pass.is_some() {
        return Some(Duration::MAX);
    }
    // A time in the future comes from a wrong clock, and must not put the scrub off until then.
    let wait = Duration::from_millis(now_ms.abs_diff(progress.finished_at_ms));
    (wait >= interval).then_some(wait)
}

#[cfg(test)]
mod tests {
    use cirrus_proto::internal::v1::ScrubPass;

    use super::*;

    #[test]
    fn a_begun_pass_comes_first_and_then_the_state_that_has_waited_longest() {
        let wait = |finished_at_ms, pass| {
            let progress = ScrubProgress {
                finished_at_ms,
                pass,
            };
            wait_if_due(&progress, Duration::from_secs(10), 100_000)
        };
        assert_eq!(wait(95_000, None), None);
        assert!(wait(90_000, None).is_some());
        assert!(wait(0, None) > wait(90_000, None));
        assert!(wait(95_000, Some(ScrubPass::default())) > wait(0, None));
        assert!(wait(900_000, None).is_some(), "the clock was ahead");
    }
}
