//! Lets the proposals of all shards that a busy node leads leave together, and so makes their
//! batches larger.
//!
//! While a wave of proposals is in flight, the node's executors gather commands. They go on doing
//! so after it has landed, until the next command arrives: the clients that were just answered tend
//! to come back together, and would otherwise miss the next wave by a moment.
//!
//! ```text
//!                 in flight       landed      in flight
//!   shard 1    ├─────────────┤            ├─────────────┤
//!   shard 2    ├─────────────┤            ├─────────────┤
//!   shard 3    ├─────────────┤            ├─────────────┤
//!                            ▲ replies    ▲ the next command: the wave ends, and another leaves
//! ```
//!
//! Waves only decide when an executor evaluates its next batch. No commit depends on them. The
//! price is that a command for an idle shard of a busy node waits for another shard's commit.
//!
//! A slow or stuck shard cannot hold the others for long: a wave lands with half of its proposals,
//! and each shard waits only as long as its own commits make reasonable.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

/// A wave with fewer commands holds nobody. So a lone client does not wait behind the last steps of
/// its previous transaction.
const HOLDS_FROM_COMMANDS: usize = 4;
/// Nor does a younger wave, whose messages have hardly left. So the commands that one request has
/// for many shards leave together.
const HOLDS_FROM_AGE: Duration = Duration::from_micros(100);
/// If no command has come after a wave, this many of the next ones end as soon as they land. The
/// clients may be waiting for the very commands that are held.
const HASTY_WAVES: u32 = 32;

/// The waves of one node.
#[derive(Default)]
pub(crate) struct Waves {
    state: Mutex<State>,
    /// Whether the current wave has landed, so that an arriving command need not take the lock.
    awaits_command: AtomicBool,
    ended: Notify,
}

#[derive(Default)]
struct State {
    /// The number of the current wave, or else of the next one.
    number: u64,
    current: Option<Wave>,
    hasty_waves_left: u32,
}

struct Wave {
    left_at: Instant,
    landed_at: Option<Instant>,
    first_shard_id: u32,
    has_several_shards: bool,
    has_waiters: bool,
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
    /// Waits until the current wave has ended. Gives up once it has been in flight for `patience`,
    /// or if no command has come for half as long after it has landed.
    pub(crate) async fn wait(&self, shard_id: u32, patience: Duration) {
        // This begins to listen first, so that it cannot miss the end.
        let mut ended = pin!(self.ended.notified());
        let Some(wave_number) = self.enlist(shard_id) else {
            return;
        };

        while let Some(gives_up_at) = self.end_if_overdue(wave_number, patience) {
            if timeout_at(gives_up_at, ended.as_mut()).await.is_ok() {
                return;
            }
        }
    }

    /// Makes a shard a waiter of the current wave, and returns that wave's number; `None` if the
    /// shard need not wait.
    fn enlist(&self, shard_id: u32) -> Option<u64> {
        let mut state = self.state.lock();
        let wave = state.current.as_mut().filter(|wave| wave.holds(shard_id))?;
        wave.has_waiters = true;
        Some(state.number)
    }

    /// Ends a wave for which a shard has waited long enough. Returns when that will be so; `None`
    /// if the wave has ended.
    fn end_if_overdue(&self, wave_number: u64, patience: Duration) -> Option<Instant> {
        let mut state = self.state.lock();
        let wave = state.wave(wave_number)?;
        let overdue_at = match wave.landed_at {
            Some(landed_at) => landed_at + patience / 2,
            None => wave.left_at + patience,
        };
        if Instant::now() < overdue_at {
            return Some(overdue_at);
        }

        if wave.landed_at.is_some() {
            state.hasty_waves_left = HASTY_WAVES;
        }
        self.end_wave(&mut state);
        None
    }

    /// Ends a wave that has landed, since a command has reached one of the node's mailboxes.
    #[inline]
    pub(crate) fn note_command(&self) {
        if self.awaits_command.load(Ordering::Relaxed) {
            self.end_if_landed();
        }
    }

    fn end_if_landed(&self) {
        let mut state = self.state.lock();
        if state.current.as_ref().is_some_and(Wave::has_landed) {
            self.end_wave(&mut state);
        }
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
        if let Some(wave) = &state.current
            && (wave.has_landed() || wave.is_older_than(patience))
        {
            self.end_wave(&mut state);
        }

        let wave = state.current.get_or_insert_with(|| Wave::new(shard_id));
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
        let is_hasty = state.hasty_waves_left > 0;
        // A slow proposal ends after its wave.
        let Some(wave) = state.wave(wave_number) else {
            return;
        };

        wave.ended_proposals += 1;
        if wave.has_landed() || 2 * wave.ended_proposals < wave.proposals {
            return;
        }

        if wave.has_waiters && !is_hasty {
            wave.landed_at = Some(Instant::now());
            self.awaits_command.store(true, Ordering::Relaxed);
            return;
        }
        if wave.has_waiters {
            state.hasty_waves_left -= 1;
        }
        self.end_wave(&mut state);
    }

    fn end_wave(&self, state: &mut State) {
        state.current = None;
        state.number += 1;
        self.awaits_command.store(false, Ordering::Relaxed);
        self.ended.notify_waiters();
    }
}

impl State {
    /// Returns the wave with this number, unless it has ended.
    fn wave(&mut self, number: u64) -> Option<&mut Wave> {
        if self.number != number {
            return None;
        }
        self.current.as_mut()
    }
}

impl Wave {
    fn new(shard_id: u32) -> Wave {
        Wave {
            left_at: Instant::now(),
            landed_at: None,
            first_shard_id: shard_id,
            has_several_shards: false,
            has_waiters: false,
            commands: 0,
            proposals: 0,
            ended_proposals: 0,
        }
    }

    /// Whether a shard should wait for this wave. One that is alone in it only follows its own
    /// window, unless it has held others up, with which it can now leave.
    fn holds(&self, shard_id: u32) -> bool {
        let has_other_shard =
            self.has_several_shards || self.has_waiters || self.first_shard_id != shard_id;
        has_other_shard
            && self.commands >= HOLDS_FROM_COMMANDS
            && self.is_older_than(HOLDS_FROM_AGE)
    }

    fn has_landed(&self) -> bool {
        self.landed_at.is_some()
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
        waves.note_command();
        assert!(one.as_mut().now_or_never().is_none());
        assert!(other.as_mut().now_or_never().is_none());
        drop(second);
        assert!(one.as_mut().now_or_never().is_none(), "no client is back");
        waves.note_command();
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
    async fn clients_that_do_not_come_back_are_seldom_waited_for() {
        let waves = Arc::new(Waves::default());
        let mut waits_after_landing = 0;
        for _ in 0..2 * (1 + HASTY_WAVES) {
            let proposal = waves.join(1, 10, PATIENCE);
            advance(HOLDS_FROM_AGE).await;
            let mut held = pin!(waves.wait(2, PATIENCE));
            assert!(held.as_mut().now_or_never().is_none());

            drop(proposal);
            if held.as_mut().now_or_never().is_none() {
                let landed_at = Instant::now();
                held.await;
                assert!(landed_at.elapsed() < 2 * PATIENCE);
                waits_after_landing += 1;
            }
        }
        assert_eq!(waits_after_landing, 2);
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
