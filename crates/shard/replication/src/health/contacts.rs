//! Tells a broken link from a node that is down, and finds ways around it.
//!
//! Two nodes have two links, one opened by each, and a firewall can break either. A node records
//! when it last heard from each other node on each of the two, and reports this in its pings. A
//! link is broken if it stays silent while its other node is heard elsewhere: on the second link,
//! or by a third node. Only the times of these messages are compared, not the present time. A node
//! that dies falls silent everywhere at once, so none of its links ever counts as broken.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cirrus_platform::retry::Cooldown;
use cirrus_proto::internal::v1 as pb;
use tokio::time::Instant;

use crate::health::connectivity::Connectivity;
use crate::transport::timeouts::SILENCE_MAX;

/// A working link carries a ping every second, so it is not silent for this long.
const PING_GAP_MAX: Duration = Duration::from_millis(1500);
/// A link is broken if it has been silent for this long while its node was heard elsewhere.
const BROKEN_AFTER: Duration = Duration::from_millis(2500);
/// The further time that the links of a node get after it was silent everywhere. They may have to
/// be opened again.
const RETURN_GRACE: Duration = Duration::from_secs(1);
/// For how long a report of a working link counts. It may be one ping old, and tell of the ping
/// before.
pub(crate) const REPORT_AGE_MAX: Duration = Duration::from_millis(2500);
/// How long a link that has broken for the first time must work before it is trusted again.
const PROBATION_FIRST: Duration = Duration::from_secs(8);

/// Who opened a link.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Direction {
    Outgoing,
    Incoming,
}

/// How a call gets to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reachability {
    /// The link to the node works.
    Direct,
    /// This other node has a working link to it.
    Through(u64),
    /// Nobody has heard from the node for a moment, or not yet.
    Unknown,
    /// The node runs, but cannot be reached.
    Blocked,
}

/// What one node knows about its own links, and those of the others.
pub(crate) struct Contacts {
    own_id: u64,
    nodes: BTreeMap<u64, Contact>,
}

#[derive(Default)]
struct Contact {
    outgoing: LinkState,
    incoming: LinkState,
    /// How often the outgoing link was opened.
    openings: u64,
    /// When the node was last heard, by this node or another.
    ran: Option<Instant>,
    /// Silence before this moment does not count, since the node itself was away.
    expected_from: Option<Instant>,
    probation: Cooldown,
    /// The node's latest report, and when it arrived. Earlier versions send none.
    report: Option<(Instant, Vec<pb::Contact>)>,
}

#[derive(Default)]
struct LinkState {
    heard: Option<Instant>,
    is_broken: bool,
}

fn is_within(moment: Option<Instant>, age_max: Duration, now: Instant) -> bool {
    moment.is_some_and(|moment| now < moment + age_max)
}

/// Whether a link has worked after another fell silent, and recently.
fn has_outlasted(heard: Option<Instant>, silent_since: Option<Instant>, now: Instant) -> bool {
    is_within(heard, REPORT_AGE_MAX, now) && heard > silent_since.map(|since| since + PING_GAP_MAX)
}

fn before(moment: Instant, age_ms: Option<u32>) -> Option<Instant> {
    moment.checked_sub(Duration::from_millis(age_ms?.into()))
}

impl Contact {
    fn runs(&self, now: Instant) -> bool {
        is_within(self.ran, SILENCE_MAX, now)
    }

    fn note_running(&mut self, at: Instant) {
        if self.ran >= Some(at) {
            return;
        }
        if !self.runs(at) {
            self.outgoing.is_broken = false;
            self.incoming.is_broken = false;
        }
        if !is_within(self.ran, PING_GAP_MAX, at) {
            self.expected_from = Some(at + RETURN_GRACE);
        }
        self.ran = Some(at);
        for link in [&mut self.outgoing, &mut self.incoming] {
            link.is_broken |= !is_within(link.heard.max(self.expected_from), BROKEN_AFTER, at);
        }
    }

    fn recent_report(&self, now: Instant) -> Option<&(Instant, Vec<pb::Contact>)> {
        self.report
            .as_ref()
            .filter(|(arrived, _)| now < *arrived + SILENCE_MAX)
    }

    /// Returns when this node last heard from a third one, on its outgoing and on its incoming
    /// link.
    fn heard_from(&self, node_id: u64) -> (Option<Instant>, Option<Instant>) {
        let Some((arrived, report)) = &self.report else {
            return (None, None);
        };
        let Some(third) = report.iter().find(|third| third.node_id == node_id) else {
            return (None, None);
        };
        (
            before(*arrived, third.outgoing_silent_ms),
            before(*arrived, third.incoming_silent_ms),
        )
    }
}

impl Contacts {
    pub(crate) fn new(own_id: u64) -> Contacts {
        Contacts {
            own_id,
            nodes: BTreeMap::new(),
        }
    }

    pub(crate) fn forget(&mut self, node_id: u64) {
        self.nodes.remove(&node_id);
    }

    /// Records that a message has arrived on a link.
    pub(crate) fn note_heard(&mut self, node_id: u64, direction: Direction, now: Instant) {
        let contact = self.nodes.entry(node_id).or_default();
        let has_run = contact.runs(now);
        let link = match direction {
            Direction::Outgoing => &mut contact.outgoing,
            Direction::Incoming => &mut contact.incoming,
        };
        link.heard = Some(now);
        if std::mem::take(&mut link.is_broken) && has_run {
            contact.probation.fail(now, PROBATION_FIRST);
        }
        contact.note_running(now);
    }

    /// Records that this node has opened its link to another.
    pub(crate) fn note_opened(&mut self, node_id: u64) {
        self.nodes.entry(node_id).or_default().openings += 1;
    }

    /// Returns how often this node has opened its link to another.
    pub(crate) fn openings(&self, node_id: u64) -> u64 {
        self.nodes
            .get(&node_id)
            .map_or(0, |contact| contact.openings)
    }

    /// Stores what a node reports about its links.
    pub(crate) fn note_report(&mut self, node_id: u64, report: Vec<pb::Contact>, now: Instant) {
        for third in report.iter().filter(|third| third.node_id != self.own_id) {
            if let Some(heard) =
                before(now, third.outgoing_silent_ms).max(before(now, third.incoming_silent_ms))
            {
                self.nodes
                    .entry(third.node_id)
                    .or_default()
                    .note_running(heard);
            }
        }
        self.nodes.entry(node_id).or_default().report =
            (!report.is_empty()).then_some((now, report));
    }

    /// Returns this node's report for another. `leads` returns the shards that a node leads.
    pub(crate) fn report(
        &self,
        to: u64,
        leads: impl Fn(u64) -> BTreeMap<u32, u64>,
        now: Instant,
    ) -> Vec<pb::Contact> {
        let silent_ms =
            |link: &LinkState| u32::try_from(now.duration_since(link.heard?).as_millis()).ok();
        let misses = |node_id| {
            let heard = self
                .nodes
                .get(&to)
                .and_then(|receiver| receiver.heard_from(node_id).0);
            node_id != to && !is_within(heard, REPORT_AGE_MAX, now)
        };
        let running = self.nodes.iter().filter(|(_, contact)| contact.runs(now));
        running
            .map(|(&node_id, contact)| pb::Contact {
                node_id,
                outgoing_silent_ms: silent_ms(&contact.outgoing),
                incoming_silent_ms: silent_ms(&contact.incoming),
                outgoing_broken: contact.outgoing.is_broken,
                incoming_broken: contact.incoming.is_broken,
                repaired: contact.probation.is_pausing(now),
                leads: match self.reachability_of(node_id, now) == Reachability::Direct
                    && misses(node_id)
                {
                    true => leads(node_id),
                    false => BTreeMap::new(),
                },
            })
            .collect()
    }

    /// Returns the other nodes that somebody has heard in the last seconds.
    pub(crate) fn running(&self, now: Instant) -> BTreeSet<u64> {
        self.nodes
            .iter()
            .filter(|(_, contact)| contact.runs(now))
            .map(|(node_id, _)| *node_id)
            .collect()
    }

    /// Whether the link that a node has opened to this one works.
    pub(crate) fn is_called_by(&self, node_id: u64, now: Instant) -> bool {
        self.nodes
            .get(&node_id)
            .is_some_and(|contact| is_within(contact.incoming.heard, BROKEN_AFTER, now))
    }

    pub(crate) fn reachability_of(&self, node_id: u64, now: Instant) -> Reachability {
        let Some(contact) = self.nodes.get(&node_id) else {
            return Reachability::Unknown;
        };
        let answers = |contact: &Contact| is_within(contact.outgoing.heard, PING_GAP_MAX, now);
        if answers(contact) {
            return Reachability::Direct;
        }
        let reaches_it = |other: &Contact| {
            has_outlasted(other.heard_from(node_id).0, contact.outgoing.heard, now)
        };
        match self
            .nodes
            .iter()
            .find(|(_, other)| answers(other) && reaches_it(other))
        {
            Some((other_id, _)) => Reachability::Through(*other_id),
            None if contact.outgoing.is_broken && contact.runs(now) => Reachability::Blocked,
            None => Reachability::Unknown,
        }
    }

    pub(crate) fn connectivity(&self, now: Instant) -> Connectivity {
        let mut found = Connectivity::default();
        let mut add =
            |one: u64, other: u64, (outgoing, incoming): (bool, bool), is_repaired: bool| {
                found.broken.extend(outgoing.then_some((one, other)));
                found.broken.extend(incoming.then_some((other, one)));
                found.repaired.extend(is_repaired.then_some((one, other)));
            };
        let running = || self.nodes.iter().filter(|(_, contact)| contact.runs(now));
        for (&node_id, contact) in running() {
            let broken = (contact.outgoing.is_broken, contact.incoming.is_broken);
            add(
                self.own_id,
                node_id,
                broken,
                contact.probation.is_pausing(now),
            );
            for third in contact
                .recent_report(now)
                .iter()
                .flat_map(|(_, report)| report)
            {
                add(
                    node_id,
                    third.node_id,
                    (third.outgoing_broken, third.incoming_broken),
                    third.repaired,
                );
            }
        }
        for cut_off_id in found.cut_off_from(self.own_id) {
            let Some(cut_off) = self.nodes.get(&cut_off_id) else {
                continue;
            };
            let since = cut_off.outgoing.heard.min(cut_off.incoming.heard);
            let works = |(outgoing, incoming): (Option<Instant>, _)| {
                has_outlasted(outgoing.min(incoming), since, now)
            };
            for (&other_id, other) in running().filter(|(other_id, _)| **other_id != cut_off_id) {
                let is_proven = match (&other.report, &cut_off.report) {
                    (Some(_), _) => works(other.heard_from(cut_off_id)),
                    (None, Some(_)) => works(cut_off.heard_from(other_id)),
                    // Earlier versions prove nothing. But no node is worse off than one to which
                    // nobody can connect.
                    (None, None) => running().all(|(_, contact)| contact.incoming.is_broken),
                };
                found
                    .unproven
                    .extend((!is_proven).then_some((other_id, cut_off_id)));
            }
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Three nodes, each of whose links carries a ping and its answer once a second, at a time of
    /// its own.
    struct Mesh {
        nodes: Vec<Contacts>,
        now: Instant,
        tenths: u64,
        /// The nodes that send no reports.
        old: Vec<u64>,
    }

    impl Mesh {
        fn new(old: &[u64], phase: u64) -> Mesh {
            let nodes = (0..=3).map(Contacts::new).collect();
            let mut mesh = Mesh {
                nodes,
                now: Instant::now(),
                tenths: 0,
                old: old.to_vec(),
            };
            mesh.run(50 + phase, |_, _| false, |_| ());
            mesh
        }

        fn ping(&mut self, from: u64, to: u64, direction: Direction) {
            let mut report = self.nodes[from as usize].report(to, |_| BTreeMap::new(), self.now);
            report.retain(|_| !self.old.contains(&from));
            self.nodes[to as usize].note_heard(from, direction, self.now);
            self.nodes[to as usize].note_report(from, report, self.now);
        }

        /// Lets tenths of a second pass, and shows what node 1 knows after each.
        fn run(
            &mut self,
            tenths: u64,
            is_cut: impl Fn(u64, u64) -> bool,
            mut look: impl FnMut(Connectivity),
        ) {
            for _ in 0..tenths {
                self.now += Duration::from_millis(100);
                self.tenths += 1;
                for (from, to, phase) in [
                    (1, 2, 0),
                    (2, 1, 1),
                    (1, 3, 3),
                    (3, 1, 5),
                    (2, 3, 8),
                    (3, 2, 9),
                ] {
                    if self.tenths % 10 == phase && !is_cut(from, to) {
                        self.ping(from, to, Direction::Incoming);
                        self.ping(to, from, Direction::Outgoing);
                    }
                }
                look(self.seen());
            }
        }

        fn seen(&self) -> Connectivity {
            self.nodes[1].connectivity(self.now)
        }
    }

    #[test]
    fn a_node_that_goes_and_returns_breaks_no_link() {
        for (phase, away) in (0..10).flat_map(|phase| [5, 15, 25, 100].map(|away| (phase, away))) {
            let mut mesh = Mesh::new(&[], phase);
            let is_sound = |seen| assert_eq!(seen, Connectivity::default(), "{phase}, {away}");
            mesh.run(away, |from, to| from == 2 || to == 2, is_sound);
            assert!(matches!(
                mesh.nodes[1].reachability_of(2, mesh.now),
                Reachability::Direct | Reachability::Unknown
            ));
            mesh.run(50, |_, _| false, is_sound);
        }
    }

    #[test]
    fn a_node_to_which_nobody_connects_knows_within_four_seconds_that_the_others_are_better_off() {
        for (phase, old) in
            (0..10).flat_map(|phase| [(phase, &[][..]), (phase, &[2]), (phase, &[2, 3])])
        {
            let mut mesh = Mesh::new(old, phase);
            mesh.run(40, |_, to| to == 1, |_| ());
            assert_eq!(mesh.seen().cut_off_from(1), BTreeSet::from([2, 3]));
            assert_eq!(
                mesh.seen().possibly_cut_off_from(3),
                BTreeSet::from([1]),
                "{phase}, {old:?}"
            );
        }
    }

    #[test]
    fn a_node_that_connects_to_nobody_never_makes_another_look_better_off() {
        for (phase, old) in (0..10).flat_map(|phase| [(phase, &[][..]), (phase, &[2, 3])]) {
            let mut mesh = Mesh::new(old, phase);
            let is_equal = |seen: Connectivity| {
                assert!(seen.possibly_cut_off_from(3).len() >= seen.cut_off_from(1).len())
            };
            mesh.run(100, |from, _| from == 2, is_equal);
            assert_eq!(mesh.seen().unreached_by(2).first(), Some(&1));
        }
    }

    #[test]
    fn calls_go_around_a_broken_link_which_is_trusted_later_each_time_it_is_repaired() {
        let mut mesh = Mesh::new(&[], 0);
        for probation_tenths in [80, 160, 320] {
            mesh.run(60, |from, to| from + to == 3, |_| ());
            assert_eq!(mesh.seen().broken, BTreeSet::from([(1, 2), (2, 1)]));
            assert_eq!(
                mesh.nodes[1].reachability_of(2, mesh.now),
                Reachability::Through(3)
            );
            mesh.run(
                probation_tenths,
                |_, _| false,
                |seen| assert!(seen.recently_cut_off_from(1).contains(&2)),
            );
            assert_eq!(
                mesh.nodes[1].reachability_of(2, mesh.now),
                Reachability::Direct
            );
            mesh.run(30, |_, _| false, |_| ());
            assert_eq!(mesh.seen(), Connectivity::default());
        }
    }
}
