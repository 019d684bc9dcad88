//! Shows what a phase is doing.

use std::convert::Infallible;
use std::time::Duration;

use anyhow::Result;
use cirrus_tests::wait::within;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

const LINE_INTERVAL: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A line shows only so many characters of the activity.
const ACTIVITY_LENGTH_MAX: usize = 200;

#[allow(clippy::print_stdout)]
pub(crate) fn say(text: &str) {
    println!("{text}");
}

#[derive(Default)]
pub(crate) struct Progress {
    activity: Mutex<String>,
}

impl Progress {
    pub(crate) fn set(&self, activity: String) {
        *self.activity.lock() = activity;
    }

    /// Prints the latest activity at intervals.
    pub(crate) async fn show(&self, phase: &str) -> Infallible {
        let began = Instant::now();
        loop {
            sleep(LINE_INTERVAL).await;
            let seconds = began.elapsed().as_secs();
            let activity = self.activity.lock().clone();
            say(&format!(
                "  {phase}, {seconds} s: {activity:.ACTIVITY_LENGTH_MAX$}"
            ));
        }
    }

    /// Waits until `condition` succeeds. Until then, its error is the activity.
    pub(crate) async fn wait_until(
        &self,
        bound: Duration,
        what: &str,
        mut condition: impl AsyncFnMut() -> Result<()>,
    ) -> Result<()> {
        within(bound, what, async || {
            let outcome = condition().await;
            if let Err(error) = &outcome {
                self.set(format!("waiting until {what}: {error:#}"));
                sleep(POLL_INTERVAL).await;
            }
            outcome
        })
        .await
    }
}
