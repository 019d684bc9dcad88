//! Reports the node's state to the process manager that started it. As in systemd's protocol, the
//! messages go to the socket that the environment variable `NOTIFY_SOCKET` names. Without this
//! variable, nothing is sent.

use std::time::Duration;

use sd_notify::NotifyState;
use tokio::sync::watch;

use super::liveness::Liveness;
use super::readiness::State;

const WATCHDOG_MESSAGES_PER_TIMEOUT: u32 = 10;
/// The time for one more attempt to get the stop lease, and for the stop's steps after its pause.
const STOP_TIME_MAX: Duration = Duration::from_secs(60);

/// Reports that the node has started: its storage is open, and it listens. This report must not
/// wait until the node is ready to serve requests. That may depend on other nodes, and systemd
/// stops services that take too long to start.
pub(crate) fn started() {
    notify(&[NotifyState::Ready]);
}

/// Reports every change of the node's state, as the text that `systemctl status` shows.
pub(crate) async fn follow(mut state: watch::Receiver<State>) {
    loop {
        let current = state.borrow_and_update().clone();
        let text = status_line(&current);
        let status = NotifyState::Status(&text);
        match current {
            State::Stopping => notify(&[NotifyState::Stopping, status]),
            _ => notify(&[status]),
        }
        if state.changed().await.is_err() {
            return;
        }
    }
}

/// Asks for the time that a stop with this pause needs from now on. So the service's own time limit
/// (`TimeoutStopSec=`) need not know the node's settings.
pub(crate) fn extend_stop_timeout(pause: Duration) {
    let extension_us = u32::try_from((pause + STOP_TIME_MAX).as_micros()).unwrap_or(u32::MAX);
    notify(&[NotifyState::ExtendTimeoutUsec(extension_us)]);
}

/// Reports why the node does not stop yet.
pub(crate) fn report_delayed_stop(reason: &str) {
    let text = on_one_line(&format!("does not stop yet: {reason}"));
    notify(&[NotifyState::Status(&text)]);
}

/// Tells the process manager regularly that the node is live, if it has asked for that
/// (`WatchdogSec=`).
pub(crate) async fn feed_watchdog(liveness: Liveness) {
    let Some(timeout) = sd_notify::watchdog_enabled() else {
        return;
    };
    loop {
        if liveness.not_live().is_none() {
            notify(&[NotifyState::Watchdog]);
        }
        tokio::time::sleep(timeout / WATCHDOG_MESSAGES_PER_TIMEOUT).await;
    }
}

fn status_line(state: &State) -> String {
    on_one_line(&state.not_ready().unwrap_or_else(|| "ready".to_owned()))
}

/// A second line would be read as another message.
fn on_one_line(text: &str) -> String {
    text.replace(['\n', '\r'], " ")
}

fn notify(messages: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(messages) {
        tracing::warn!(%error, "the process manager did not get the node's state (NOTIFY_SOCKET)");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reason_with_lines_is_one_message() {
        let state = State::NotReady("node 2 says: no\nREADY=1".to_owned());
        assert_eq!(status_line(&state), "not ready: node 2 says: no READY=1");
        assert_eq!(status_line(&State::Ready), "ready");
    }
}
