//! Decides when a node that has closed its ports has delivered all answers.
//!
//! It cannot simply wait until all connections have ended. A client's pool does not notice that an
//! idle connection was closed, and some streams, such as a watch on the health service, never end.

use std::time::Duration;

use cirrus_gateway::drain::Activity;
use tokio::time::Instant;

/// Time limit for everything. Long queries and exports may use it up.
const TOTAL_BOUND: Duration = Duration::from_secs(10);
/// How long clients may take to read their answers, after the last request has ended.
const READ_BOUND: Duration = Duration::from_secs(5);
/// Connections that have nothing to send, and have been silent for this long, are not waited for.
const QUIET_PERIOD: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Wait,
    Done,
    /// Time is up, although a request still runs or an answer is not delivered.
    GiveUp,
}

/// What has been observed since the ports closed.
pub(super) struct Delivery {
    began: Instant,
    last_request: Instant,
    last_activity: Instant,
    transfers: u64,
}

impl Delivery {
    pub(super) fn new(now: Instant) -> Delivery {
        Delivery {
            began: now,
            last_request: now,
            last_activity: now,
            transfers: 0,
        }
    }

    /// Records the number of running requests, and what the connections are doing.
    pub(super) fn observe(&mut self, requests: usize, activity: Activity, now: Instant) -> Verdict {
        let is_busy = requests > 0 || activity.holds > 0;
        if requests > 0 {
            self.last_request = now;
        }
        if is_busy || activity.transfers != self.transfers {
            self.last_activity = now;
        }
        self.transfers = activity.transfers;

        let is_quiet = now - self.last_activity >= QUIET_PERIOD;
        if !is_busy && (activity.connections == 0 || is_quiet) {
            return Verdict::Done;
        }
        if now - self.began >= TOTAL_BOUND || now - self.last_request >= READ_BOUND {
            return Verdict::GiveUp;
        }
        Verdict::Wait
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const IDLE: Activity = Activity {
        connections: 1,
        holds: 0,
        transfers: 0,
    };

    #[test]
    fn without_connections_nothing_is_awaited() {
        let now = Instant::now();
        let verdict = Delivery::new(now).observe(0, Activity::default(), now);
        assert_eq!(verdict, Verdict::Done);
    }

    #[test]
    fn an_open_connection_is_awaited_until_it_is_quiet() {
        let began = Instant::now();
        let mut delivery = Delivery::new(began);
        assert_eq!(delivery.observe(0, IDLE, began), Verdict::Wait);

        let has_sent = Activity {
            transfers: 1,
            ..IDLE
        };
        let later = began + QUIET_PERIOD;
        assert_eq!(delivery.observe(0, has_sent, later), Verdict::Wait);
        let verdict = delivery.observe(0, has_sent, later + QUIET_PERIOD);
        assert_eq!(verdict, Verdict::Done);
    }

    #[test]
    fn a_client_that_does_not_read_gets_less_time_than_a_running_request() {
        let began = Instant::now();
        let blocked = Activity { holds: 1, ..IDLE };
        let mut delivery = Delivery::new(began);
        let verdict = delivery.observe(0, blocked, began + QUIET_PERIOD);
        assert_eq!(verdict, Verdict::Wait);
        let verdict = delivery.observe(0, blocked, began + READ_BOUND);
        assert_eq!(verdict, Verdict::GiveUp);

        let mut delivery = Delivery::new(began);
        assert_eq!(delivery.observe(1, IDLE, began + READ_BOUND), Verdict::Wait);
        let verdict = delivery.observe(1, IDLE, began + TOTAL_BOUND);
        assert_eq!(verdict, Verdict::GiveUp);
    }
}
