//! Suspends a procedure whose calls are killed repeatedly. The code is pure: the time is a
//! parameter.
//!
//! ```text
//!           half of its latest calls were killed            the pause is over, one call is let through
//!   closed ──────────────────────────────────────► open ────────────────────────────────────────────► probing
//!     ▲                                             ▲    the pause doubles                             │   │
//!     │                                             └───────────────── it was killed ──────────────────┘   │
//!     └──────────────────────────────── it ended in another way ───────────────────────────────────────────┘
//! ```

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

use crate::procedure_settings::ProcedureSettings;

/// After a pause, one call is admitted as the probe. If it has not begun within this time, another
/// call is admitted.
const PROBE_PATIENCE: Duration = Duration::from_secs(1);

/// Retry delay while the probe is running. Most calls end within this time.
const PROBE_DELAY: Duration = Duration::from_millis(100);

/// How a call ended, for the breaker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ended {
    /// The call exceeded its time or memory limit.
    Killed,
    /// The call ended by itself, successfully or not.
    ByItself,
    /// The call was interrupted for another reason, so its outcome is unknown.
    Unknown,
}

/// Whether a call is an ordinary one, or the probe after a suspension.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pass {
    Ordinary,
    Probe,
}

/// Why a procedure's calls may not run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Suspension {
    /// Number of calls that were killed since the procedure last worked.
    pub(crate) kills: u64,
    /// Time until the next call is admitted; zero if that is now.
    pub(crate) remaining: Duration,
}

/// How a call's end changes the breaker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    None,
    /// The procedure has just been suspended, for this long.
    Suspended(Duration),
    Resumed,
}

/// Records the calls to one procedure on one node.
#[derive(Debug)]
pub(crate) struct Breaker {
    settings: ProcedureSettings,
    state: State,
    kills: u64,
}

#[derive(Debug)]
enum State {
    /// The latest calls, the oldest first.
    Closed(VecDeque<EndedCall>),
    Open {
        until: Instant,
        pause: Duration,
        /// The time at which the call that may become the probe was admitted.
        admitted: Option<Instant>,
    },
    Probing {
        pause: Duration,
    },
}

#[derive(Debug)]
struct EndedCall {
    at: Instant,
    was_killed: bool,
}

impl Breaker {
    pub(crate) fn new(settings: ProcedureSettings) -> Self {
        Breaker {
            settings,
            state: State::Closed(VecDeque::new()),
            kills: 0,
        }
    }

    /// Whether an arriving call may go on to its shard. After a pause, only one call may.
    pub(crate) fn admit(&mut self, now: Instant) -> Result<(), Suspension> {
        let remaining = match &mut self.state {
            State::Closed(_) => return Ok(()),
            State::Open { until, .. } if now < *until => *until - now,
            // The pause is over. This call may become the probe, unless another is on its way.
            State::Open { admitted, .. } => {
                let awaits_probe = admitted.is_some_and(|at| now < at + PROBE_PATIENCE);
                if !awaits_probe {
                    *admitted = Some(now);
                    return Ok(());
                }
                PROBE_DELAY
            }
            State::Probing { .. } => PROBE_DELAY,
        };
        Err(Suspension {
            kills: self.kills,
            remaining,
        })
    }

    /// Whether a call may begin. If so, call [`Breaker::end`] afterwards.
    pub(crate) fn begin(&mut self, now: Instant) -> Result<Pass, Suspension> {
        match self.state {
            State::Closed(_) => Ok(Pass::Ordinary),
            State::Open { until, pause, .. } if now >= until => {
                self.state = State::Probing { pause };
                Ok(Pass::Probe)
            }
            State::Open { until, .. } => Err(Suspension {
                kills: self.kills,
                remaining: until - now,
            }),
            State::Probing { .. } => Err(Suspension {
                kills: self.kills,
                remaining: PROBE_DELAY,
            }),
        }
    }

    /// Records the end of a call that had begun.
    pub(crate) fn end(&mut self, pass: Pass, ended: Ended, now: Instant) -> Change {
        if ended == Ended::Killed {
            self.kills += 1;
        }

        match (&mut self.state, pass, ended) {
            (State::Closed(_), _, Ended::Unknown) => Change::None,
            (State::Closed(latest), _, _) => {
                let call = EndedCall {
                    at: now,
                    was_killed: ended == Ended::Killed,
                };
                remember(latest, call, &self.settings);
                if has_too_many_kills(latest, &self.settings, now) {
                    self.open(self.settings.first_pause(), now)
                } else {
                    Change::None
                }
            }
            (State::Probing { pause }, Pass::Probe, Ended::Killed) => {
                let pause = *pause * 2;
                self.open(pause, now)
            }
            (State::Probing { .. }, Pass::Probe, Ended::ByItself) => {
                *self = Breaker::new(self.settings);
                Change::Resumed
            }
            // The probe has shown nothing, so the next call becomes the probe at once.
            (State::Probing { pause }, Pass::Probe, Ended::Unknown) => {
                self.state = State::Open {
                    until: now,
                    pause: *pause,
                    admitted: None,
                };
                Change::None
            }
            // The call began before the suspension, so its outcome says nothing new.
            (State::Open { .. } | State::Probing { .. }, _, _) => Change::None,
        }
    }

    /// Suspends the procedure for this long, but not beyond the longest pause.
    fn open(&mut self, pause: Duration, now: Instant) -> Change {
        let pause = pause.min(self.settings.longest_pause());
        self.state = State::Open {
            until: now + pause,
            pause,
            admitted: None,
        };
        Change::Suspended(pause)
    }

    /// Returns the suspension, if there is one.
    pub(crate) fn suspension(&self, now: Instant) -> Option<Suspension> {
        match self.state {
            State::Closed(_) => None,
            State::Open { until, .. } => Some(Suspension {
                kills: self.kills,
                remaining: until.saturating_duration_since(now),
            }),
            State::Probing { .. } => Some(Suspension {
                kills: self.kills,
                remaining: Duration::ZERO,
            }),
        }
    }

    /// Whether the breaker can be dropped: all its kills have expired, or nobody has called the
    /// procedure for a long time since its pause ended.
    pub(crate) fn is_idle(&self, now: Instant) -> bool {
        match &self.state {
            State::Closed(latest) => recent_kills(latest, self.settings.suspend_window(), now) == 0,
            State::Open { until, .. } => now >= *until + self.settings.longest_pause(),
            State::Probing { .. } => false,
        }
    }
}

/// Adds a call to the latest ones. They are at most twice as many as the kills that suspend a
/// procedure, so at least half of them must be killed.
fn remember(latest: &mut VecDeque<EndedCall>, call: EndedCall, settings: &ProcedureSettings) {
    latest.push_back(call);
    if latest.len() > 2 * settings.suspend_after_kills as usize {
        latest.pop_front();
    }
}

/// Whether so many of the latest calls were killed that the procedure must be suspended.
fn has_too_many_kills(
    latest: &VecDeque<EndedCall>,
    settings: &ProcedureSettings,
    now: Instant,
) -> bool {
    // With 0, no procedure is ever suspended.
    let threshold = settings.suspend_after_kills as usize;
    threshold > 0 && recent_kills(latest, settings.suspend_window(), now) >= threshold
}

fn recent_kills(latest: &VecDeque<EndedCall>, window: Duration, now: Instant) -> usize {
    latest
        .iter()
        .filter(|call| call.was_killed && now.saturating_duration_since(call.at) < window)
        .count()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SETTINGS: ProcedureSettings = ProcedureSettings {
        suspend_after_kills: 3,
        suspend_window_ms: 60_000,
        suspend_ms: 10_000,
        suspend_max_ms: 35_000,
        ..ProcedureSettings::DEFAULT
    };

    /// A breaker with a simulated clock in seconds.
    struct Run {
        breaker: Breaker,
        start: Instant,
    }

    impl Run {
        fn new() -> Self {
            Run {
                breaker: Breaker::new(SETTINGS),
                start: Instant::now(),
            }
        }

        fn at(&self, seconds: f64) -> Instant {
            self.start + Duration::from_secs_f64(seconds)
        }

        /// Simulates a call at the given second, which ends in the given way.
        fn call(&mut self, seconds: f64, ended: Ended) -> Result<Change, Duration> {
            let now = self.at(seconds);
            self.breaker
                .admit(now)
                .map_err(|refused| refused.remaining)?;
            let pass = self
                .breaker
                .begin(now)
                .map_err(|refused| refused.remaining)?;
            Ok(self.breaker.end(pass, ended, now))
        }
    }

    fn suspended(seconds: u64) -> Result<Change, Duration> {
        Ok(Change::Suspended(Duration::from_secs(seconds)))
    }

    #[test]
    fn half_of_the_latest_calls_must_have_been_killed() {
        // K: killed, o: ended by itself, ?: unknown. Either the last call suspends the procedure,
        // or none does.
        for (calls, suspends) in [
            ("KKK", true),
            ("KoKoK", true),
            ("KoKooK", true),
            ("oooooooKKK", true),
            ("KK?K", true),
            ("KooKooK", false),
            ("KKooooK", false),
            ("KK???", false),
            ("oooooo", false),
        ] {
            let mut run = Run::new();
            let mut last = Ok(Change::None);
            for (second, call) in calls.chars().enumerate() {
                assert_eq!(last, Ok(Change::None), "{calls}: too early");
                let ended = match call {
                    'K' => Ended::Killed,
                    'o' => Ended::ByItself,
                    _ => Ended::Unknown,
                };
                last = run.call(second as f64, ended);
            }
            assert_eq!(
                last,
                if suspends {
                    suspended(10)
                } else {
                    Ok(Change::None)
                },
                "{calls}"
            );
        }
    }

    #[test]
    fn kills_count_for_the_length_of_the_window() {
        for (third_at, suspends) in [(59.0, true), (60.0, false)] {
            let mut run = Run::new();
            assert_eq!(run.call(0.0, Ended::Killed), Ok(Change::None));
            assert_eq!(run.call(30.0, Ended::Killed), Ok(Change::None));
            let last = run.call(third_at, Ended::Killed);
            assert_eq!(
                last,
                if suspends {
                    suspended(10)
                } else {
                    Ok(Change::None)
                },
                "{third_at}"
            );
        }
    }

    #[test]
    fn a_pause_doubles_to_its_bound_until_a_probe_ends_by_itself() {
        let mut run = Run::new();
        for _ in 0..3 {
            let _ = run.call(0.0, Ended::Killed);
        }
        // The time in seconds, how the call would end, and the expected result.
        let steps = [
            (4.0, Ended::ByItself, Err(Duration::from_secs(6))),
            (9.5, Ended::ByItself, Err(Duration::from_millis(500))),
            (10.0, Ended::Killed, suspended(20)),
            (11.0, Ended::ByItself, Err(Duration::from_secs(19))),
            (30.0, Ended::Unknown, Ok(Change::None)),
            (30.0, Ended::Killed, suspended(35)),
            (65.0, Ended::Killed, suspended(35)),
            (100.0, Ended::ByItself, Ok(Change::Resumed)),
            (100.0, Ended::Killed, Ok(Change::None)),
            (100.0, Ended::Killed, Ok(Change::None)),
            (100.0, Ended::Killed, suspended(10)),
        ];
        for (seconds, ended, expected) in steps {
            assert_eq!(run.call(seconds, ended), expected, "at {seconds}");
        }
    }

    #[test]
    fn one_call_is_let_through_as_a_probe() {
        let mut run = Run::new();
        for _ in 0..3 {
            let _ = run.call(0.0, Ended::Killed);
        }
        let first = run.at(10.0);
        let second = run.at(10.5);
        assert_eq!(run.breaker.admit(first), Ok(()));
        assert_eq!(
            run.breaker
                .admit(second)
                .map_err(|refused| refused.remaining),
            Err(PROBE_DELAY)
        );
        // The first call never began, for example because its client gave up, so another one is
        // admitted.
        let third = run.at(11.0);
        assert_eq!(run.breaker.admit(third), Ok(()));
        assert_eq!(run.breaker.begin(third), Ok(Pass::Probe));
        for refused in [
            run.breaker.admit(run.at(13.0)),
            run.breaker.begin(run.at(13.0)).map(drop),
        ] {
            assert_eq!(
                refused,
                Err(Suspension {
                    kills: 3,
                    remaining: PROBE_DELAY
                })
            );
        }
        assert_eq!(
            run.breaker.end(Pass::Probe, Ended::Killed, third),
            Change::Suspended(Duration::from_secs(20))
        );
        let told = run.breaker.suspension(run.at(30.0));
        assert_eq!(
            told,
            Some(Suspension {
                kills: 4,
                remaining: Duration::from_secs(1)
            })
        );
    }

    #[test]
    fn calls_that_began_before_change_nothing() {
        let mut run = Run::new();
        for _ in 0..3 {
            let _ = run.call(0.0, Ended::Killed);
        }
        let now = run.at(1.0);
        for ended in [Ended::Killed, Ended::ByItself, Ended::Unknown] {
            assert_eq!(run.breaker.end(Pass::Ordinary, ended, now), Change::None);
        }
        assert_eq!(
            run.breaker.suspension(now).map(|told| told.remaining),
            Some(Duration::from_secs(9))
        );
        let due = run.at(10.0);
        assert_eq!(run.breaker.begin(due), Ok(Pass::Probe));
        assert_eq!(
            run.breaker.end(Pass::Ordinary, Ended::ByItself, due),
            Change::None,
            "only the probe tells"
        );
        assert_eq!(
            run.breaker.end(Pass::Probe, Ended::ByItself, due),
            Change::Resumed
        );
    }

    #[test]
    fn what_says_nothing_any_more_is_idle() {
        let mut run = Run::new();
        assert!(run.breaker.is_idle(run.at(0.0)));
        let _ = run.call(0.0, Ended::Killed);
        assert!(!run.breaker.is_idle(run.at(59.0)));
        assert!(run.breaker.is_idle(run.at(60.0)));
        let _ = run.call(60.0, Ended::Killed);
        let _ = run.call(60.0, Ended::Killed);
        let _ = run.call(60.0, Ended::Killed);
        assert!(
            !run.breaker.is_idle(run.at(70.0)),
            "its pause is over, and nobody knows whether it is well"
        );
        assert!(!run.breaker.is_idle(run.at(104.0)));
        assert!(run.breaker.is_idle(run.at(105.0)));
    }

    #[test]
    fn none_is_suspended_where_the_setting_says_so() {
        let mut breaker = Breaker::new(ProcedureSettings {
            suspend_after_kills: 0,
            ..SETTINGS
        });
        let now = Instant::now();
        for _ in 0..100 {
            assert_eq!(breaker.begin(now), Ok(Pass::Ordinary));
            assert_eq!(
                breaker.end(Pass::Ordinary, Ended::Killed, now),
                Change::None
            );
        }
    }
}
