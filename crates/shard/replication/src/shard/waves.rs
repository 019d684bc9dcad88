//! Lets the proposals of all shards that a busy node leads leave together (docs/decisions/0114).
//!
//! Entries that leave together share one message to each follower, one fsync on each node, and one
//! answer. So while a wave of proposals is in flight, the node's other executors gather commands,
//! and propose them when it ends:
//!
//! ```text
//!              each by itself                       in waves
//!   shard 1    ├─────┤├─────┤├─────┤                ├─────┤├─────┤├─────┤
//!   shard 2      ├─────┤├─────┤├─────┤              ├─────┤├─────┤├─────┤
//!   shard 3        ├─────┤├─────┤├─────┤            ├─────┤├─────┤├─────┤
//!   fsyncs     ▲ ▲ ▲  ▲ ▲ ▲  ▲ ▲ ▲                  ▲      ▲      ▲
//! ```
//!
//! Waves only decide when an executor evaluates its next batch. No commit depends on them.
//!
//! A slow or stuck shard cannot hold the others for long: a wave ends with half of its proposals,
//! and each shard waits only as long as its own commits make reasonable.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// A wave with fewer commands holds nobody. So a lone client does not wait behind the last steps of
/// its previous transaction.
const HOLDS_FROM_COMMANDS: usize = 4;
/// Nor does a younger wave, whose messages have hardly left. So the commands that one request has
/// for many shards leave together.
const HOLDS_FROM_AGE: Duration = Duration::from_micros(100);

/// The waves of one node.
#[derive(Default)]
pub(crate) struct Waves {
    state: Mutex<State>,
    ended: Notify,
}

#[derive(Default)]
struct State {
    /// The number of the wave in flight, or else of the next one.
    number: u64,
    in_flight: Option<Wave>,
}

struct Wave {
    left_at: Instant,
    first_shard_id: u32,
    has_several_shards: bool,
    commands: usize,
    proposals: usize,
    ended_proposals: usize,
}

/// A proposal's place in a wave. Drop it when the proposal has ended.
pub(crate) struct WaveMember {
    waves: Arc<Waves>,
    wave_number: u64,
}

impl Waves {
    /// Waits until the wave in flight has ended, or has been in flight for `patience`.
    pub(crate) async fn wait(&self, shard_id: u32, patience: Duration) {
        let ended;
        let gives_up_at;
        {
            let state = self.state.lock();
            let Some(wave) = &state.in_flight else {
                return;
            };
            if !wave.holds(shard_id) || wave.is_older_than(patience) {
                return;
            }
            // This begins to listen while the lock is held, so that it cannot miss the end.
            ended = self.ended.notified();
            gives_up_at = wave.left_at + patience;
        }
        let _ = tokio::time::timeout_at(gives_up_at, ended).await;
    }

    /// Adds a proposal to the wave in flight. Begins a new wave if there is none, or if it has been
    /// in flight for `patience`.
    pub(crate) fn join(
        self: &Arc<Self>,
        shard_id: u32,
        commands: usize,
        patience: Duration,
    ) -> WaveMember {
        let mut state = self.state.lock();
        if let Some(wave) = &state.in_flight
            && wave.is_older_than(patience)
        {
            self.end_wave(&mut state);
        }

        let wave = state.in_flight.get_or_insert_with(|| Wave::new(shard_id));
        wave.has_several_shards |= shard_id != wave.first_shard_id;
        wave.commands += commands;
        wave.proposals += 1;
        WaveMember {
            waves: self.clone(),
            wave_number: state.number,
        }
    }

    fn note_proposal_ended(&self, wave_number: u64) {
        let mut state = self.state.lock();
        // A slow proposal ends after its wave.
        if state.number != wave_number {
            return;
        }
        let Some(wave) = &mut state.in_flight else {
            return;
        };

        wave.ended_proposals += 1;
        if 2 * wave.ended_proposals >= wave.proposals {
            self.end_wave(&mut state);
        }
    }

    fn end_wave(&self, state: &mut State) {
        state.in_flight = None;
        state.number += 1;
        self.ended.notify_waiters();
    }
}

impl Wave {
    fn new(shard_id: u32) -> Wave {
        Wave {
            left_at: Instant::now(),
            first_shard_id: shard_id,
            has_several_shards: false,
            commands: 0,
            proposals: 0,
            ended_proposals: 0,
        }
    }

    /// Whether a shard should wait for this wave. One that is alone in it only follows its own
    /// window.
    fn holds(&self, shard_id: u32) -> bool {
        let has_other_shard = self.has_several_shards || self.first_shard_id != shard_id;
        has_other_shard
            && self.commands >= HOLDS_FROM_COMMANDS
            && self.is_older_than(HOLDS_FROM_AGE)
    }

    fn is_older_than(&self, age: Duration) -> bool {
        self.left_at.elapsed() >= age
    }
}

impl Drop for WaveMember {
    fn drop(&mut self) {
        self.waves.note_proposal_ended(self.wave_number);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt as _;
    use tokio::time::advance;

    use super::*;

    const PATIENCE: Duration = Duration::from_millis(5);

    fn is_held(waves: &Waves, shard_id: u32) -> bool {
        waves.wait(shard_id, PATIENCE).now_or_never().is_none()
    }

    #[tokio::test(start_paused = true)]
    async fn neither_a_lone_client_nor_a_lone_shard_is_held() {
        let waves = Arc::new(Waves::default());
        let steps = [1, 2, 3].map(|shard_id| waves.join(shard_id, 1, PATIENCE));
        advance(HOLDS_FROM_AGE).await;
        assert!(!is_held(&waves, 1) && !is_held(&waves, 4));
        drop(steps);

        let _batches = [10, 10].map(|commands| waves.join(1, commands, PATIENCE));
        assert!(!is_held(&waves, 2), "it comes at the same moment");
        advance(HOLDS_FROM_AGE).await;
        assert!(!is_held(&waves, 1));
        assert!(is_held(&waves, 2));
    }

    #[tokio::test(start_paused = true)]
    async fn all_who_have_waited_leave_together_although_a_proposal_is_stuck() {
        let waves = Arc::new(Waves::default());
        let [first, second, stuck] = [1, 2, 3].map(|shard_id| waves.join(shard_id, 5, PATIENCE));
        advance(HOLDS_FROM_AGE).await;
        let mut one = pin!(waves.wait(1, PATIENCE));
        let mut other = pin!(waves.wait(4, PATIENCE));

        drop(first);
        assert!(one.as_mut().now_or_never().is_none());
        assert!(other.as_mut().now_or_never().is_none());
        drop(second);
        assert!(one.now_or_never().is_some());

        // The next wave does not hold those who have waited for the last one.
        let _next = waves.join(1, 5, PATIENCE);
        advance(HOLDS_FROM_AGE).await;
        assert!(other.now_or_never().is_some());

        // Nor does it end with a proposal of the last one.
        drop(stuck);
        assert!(is_held(&waves, 2));
    }

    #[tokio::test(start_paused = true)]
    async fn a_stuck_wave_holds_the_others_once_and_briefly() {
        let waves = Arc::new(Waves::default());
        let began = Instant::now();
        let _stuck = waves.join(1, 10, PATIENCE);
        advance(HOLDS_FROM_AGE).await;

        for _ in 0..3 {
            waves.wait(2, PATIENCE).await;
            drop(waves.join(2, 10, PATIENCE));
        }
        let waited = began.elapsed();
        assert!(PATIENCE <= waited && waited < 2 * PATIENCE, "{waited:?}");
    }
}
