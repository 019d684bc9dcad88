//! Records events when a node goes down, is up again, or has restarted.
//!
//! The layout has what was last recorded, so a new leader of the catalog repeats nothing. A token
//! bucket for each node keeps one that flaps from displacing all other events.

use std::time::Duration;

use cirrus_proto::internal::v1::NodePresence;
use cirrus_proto::v1::NodeState;

use super::Draft;

/// A node that has just joined is silent for a moment, until the others have connected to it.
const DOWN_AFTER: Duration = Duration::from_secs(2);
/// How many outages and restarts of one node are recorded in quick succession.
const BURST: u64 = 10;
/// After these, one is recorded in this time.
const REFILL_MINUTES: u64 = 10;
const REFILL_MS: u64 = REFILL_MINUTES * 60_000;

impl Draft {
    /// Records what has changed about a node, which has started `starts` times.
    pub(crate) fn note_presence(&mut self, node_id: u64, starts: u64, now_ms: u64) {
        // A recovery has its own events, and its changes of the layout should meet no others.
        if self.layout.is_recovering() {
            return;
        }
        let Some(facts) = self.observed.nodes.get(&node_id) else {
            return;
        };
        let Some(node) = self.layout.nodes.get_mut(&node_id) else {
            return;
        };

        let counts_as_dead = node.state() == NodeState::Dead;
        let presence = node.presence.get_or_insert_default();
        let change = match facts.silent_for {
            Some(silence) => note_silent(presence, silence, now_ms),
            None => note_working(presence, starts, now_ms),
        };

        // The beginning and the end of the state "dead" have their own events.
        if let Some(change) = change
            && !counts_as_dead
        {
            let mut event = format!("node {node_id} {change}");
            if !has_token(presence, now_ms) {
                event.push_str(&format!(
                    "; it is flapping, so only one outage in {REFILL_MINUTES} minutes is recorded"
                ));
            }
            self.events.push(event);
        }
    }
}

fn note_silent(
    presence: &mut NodePresence,
    silence: Duration,
    now_ms: u64,
) -> Option<&'static str> {
    if presence.is_down || silence < DOWN_AFTER || !has_token(presence, now_ms) {
        return None;
    }
    take_token(presence, now_ms);
    presence.is_down = true;
    Some("is down: no node reaches it, or its disk does not work")
}

fn note_working(presence: &mut NodePresence, starts: u64, now_ms: u64) -> Option<&'static str> {
    // The end of a recorded outage needs no token, so that no working node seems to be down.
    if presence.is_down {
        presence.is_down = false;
        presence.starts = starts;
        return Some("is up again");
    }

    let has_restarted = presence.starts != 0 && starts > presence.starts;
    if !has_restarted {
        presence.starts = starts;
        return None;
    }
    if !has_token(presence, now_ms) {
        return None;
    }
    take_token(presence, now_ms);
    presence.starts = starts;
    Some("has restarted")
}

fn has_token(presence: &NodePresence, now_ms: u64) -> bool {
    presence.refilled_at_ms.saturating_sub(now_ms) <= (BURST - 1) * REFILL_MS
}

fn take_token(presence: &mut NodePresence, now_ms: u64) {
    presence.refilled_at_ms = presence.refilled_at_ms.max(now_ms) + REFILL_MS;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outage_and_a_restart_are_each_recorded_once() {
        let presence = &mut NodePresence::default();
        assert_eq!(note_working(presence, 1, 0), None);
        assert_eq!(note_silent(presence, Duration::ZERO, 0), None);
        assert!(note_silent(presence, DOWN_AFTER, 0).is_some());
        assert_eq!(note_silent(presence, DOWN_AFTER, 0), None);
        assert_eq!(note_working(presence, 2, 0), Some("is up again"));
        assert_eq!(note_working(presence, 3, 0), Some("has restarted"));
        assert_eq!(note_working(presence, 3, 0), None);
    }

    #[test]
    fn a_flapping_node_leaves_few_events_and_its_last_outage_is_among_them() {
        let presence = &mut NodePresence::default();
        let mut events = Vec::new();
        for round in 0..100 {
            events.extend(note_silent(presence, DOWN_AFTER, round * 5000));
            events.extend(note_working(presence, round + 1, round * 5000));
        }
        assert_eq!(events.len() as u64, 2 * BURST);
        assert!(note_silent(presence, DOWN_AFTER, REFILL_MS).is_some());
    }
}
