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
    /// The node's latest report, once it has sent one.
    report: Option<Report>,
}

/// What a node has reported about its links to the others.
struct Report {
    arrived: Instant,
    contacts: Vec<pb::Contact>,
}

/// When one node last heard from another, on the link that it has opened, and on the other one.
#[derive(Clone, Copy, Default)]
struct LastHeard {
    outgoing: Option<Instant>,
    incoming: Option<Instant>,
}

impl LastHeard {
    /// Turns the ages in a report into moments.
    fn reported(contact: &pb::Contact, arrived: Instant) -> LastHeard {
        LastHeard {
            outgoing: before(arrived, contact.outgoing_silent_ms),
            incoming: before(arrived, contact.incoming_silent_ms),
        }
    }
}

#[derive(Default)]
struct LinkState {
    heard: Option<Instant>,
    is_broken: bool,
}

impl LinkState {
    /// Returns the time since the last message, if there was one and the time fits into a report.
    fn silent_ms(&self, now: Instant) -> Option<u32> {
        let silence = now.duration_since(self.heard?);
        u32::try_from(silence.as_millis()).ok()
    }
}

/// Whether there is such a moment, and it is less than `age_max` ago.
fn is_within(moment: Option<Instant>, age_max: Duration, now: Instant) -> bool {
    moment.is_some_and(|moment| now < moment + age_max)
}

/// Whether one link has kept working after another one fell silent. `heard` is the time of the
/// first link's last message. It must be recent, and later than `silent_since` by more than the
/// normal gap between two pings. `silent_since` is `None` if the other link has never worked.
fn has_outlasted(heard: Option<Instant>, silent_since: Option<Instant>, now: Instant) -> bool {
    if !is_within(heard, REPORT_AGE_MAX, now) {
        return false;
    }
    match silent_since {
        Some(since) => heard > Some(since + PING_GAP_MAX),
        None => true,
    }
}

/// Returns the moment that lies `age_ms` before another, if an age was reported.
fn before(moment: Instant, age_ms: Option<u32>) -> Option<Instant> {
    moment.checked_sub(Duration::from_millis(age_ms?.into()))
}

impl Contact {
    fn runs(&self, now: Instant) -> bool {
        is_within(self.ran, SILENCE_MAX, now)
    }

    /// Records that somebody has heard the node at that time. Marks each of its links as broken if
    /// it had been silent for too long by then.
    fn note_running(&mut self, at: Instant) {
        if self.ran.is_some_and(|ran| ran >= at) {
            return;
        }

        // A node that was down gets a fresh start.
        if !self.runs(at) {
            self.outgoing.is_broken = false;
            self.incoming.is_broken = false;
        }
        let was_silent_everywhere = !is_within(self.ran, PING_GAP_MAX, at);
        if was_silent_everywhere {
            self.expected_from = Some(at + RETURN_GRACE);
        }
        self.ran = Some(at);

        for link in [&mut self.outgoing, &mut self.incoming] {
            let silent_since = link.heard.max(self.expected_from);
            if !is_within(silent_since, BROKEN_AFTER, at) {
                link.is_broken = true;
            }
        }
    }

    /// Whether the node has just been heard on the link that was opened to it.
    fn answers(&self, now: Instant) -> bool {
        is_within(self.outgoing.heard, PING_GAP_MAX, now)
    }

    /// Returns the entries of the node's report; none if the report is too old.
    fn recent_report(&self, now: Instant) -> &[pb::Contact] {
        match &self.report {
            Some(report) if now < report.arrived + SILENCE_MAX => &report.contacts,
            _ => &[],
        }
    }

    /// Returns when the node last heard from a third one, according to its report.
    fn heard_from(&self, node_id: u64) -> LastHeard {
        let Some(Report { arrived, contacts }) = &self.report else {
            return LastHeard::default();
        };
        match contacts.iter().find(|third| third.node_id == node_id) {
            Some(third) => LastHeard::reported(third, *arrived),
            None => LastHeard::default(),
        }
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
        let was_broken = link.is_broken;
        link.is_broken = false;
        link.heard = Some(now);

        // A repaired link is not trusted at once, unless its node was down in the meantime.
        if was_broken && has_run {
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
        // A third node ran when the reporting one last heard it, on whichever link.
        for third in report.iter().filter(|third| third.node_id != self.own_id) {
            let heard = LastHeard::reported(third, now);
            if let Some(latest) = heard.outgoing.max(heard.incoming) {
                let contact = self.nodes.entry(third.node_id).or_default();
                contact.note_running(latest);
            }
        }

        let reporter = self.nodes.entry(node_id).or_default();
        reporter.report = if report.is_empty() {
            None
        } else {
            Some(Report {
                arrived: now,
                contacts: report,
            })
        };
    }

    /// Returns this node's report for another. `leads` returns the shards that a node leads.
    pub(crate) fn report(
        &self,
        to: u64,
        leads: impl Fn(u64) -> BTreeMap<u32, u64>,
        now: Instant,
    ) -> Vec<pb::Contact> {
        let mut report = Vec::new();
        for (node_id, contact) in self.running_contacts(now) {
            // Pass on what a node leads only if the receiver cannot learn it from that node.
            let passes_on = contact.answers(now) && !self.hears(to, node_id, now);
            report.push(pb::Contact {
                node_id,
                outgoing_silent_ms: contact.outgoing.silent_ms(now),
                incoming_silent_ms: contact.incoming.silent_ms(now),
                outgoing_broken: contact.outgoing.is_broken,
                incoming_broken: contact.incoming.is_broken,
                repaired: contact.probation.is_pausing(now),
                leads: if passes_on {
                    leads(node_id)
                } else {
                    BTreeMap::new()
                },
            });
        }
        report
    }

    /// Whether the node `listener_id` has recently reported that its link to `node_id` works. A
    /// node always counts as hearing itself.
    fn hears(&self, listener_id: u64, node_id: u64, now: Instant) -> bool {
        if listener_id == node_id {
            return true;
        }
        let Some(listener) = self.nodes.get(&listener_id) else {
            return false;
        };
        is_within(listener.heard_from(node_id).outgoing, REPORT_AGE_MAX, now)
    }

    fn running_contacts(&self, now: Instant) -> impl Iterator<Item = (u64, &Contact)> {
        self.nodes
            .iter()
            .filter(move |(_, contact)| contact.runs(now))
            .map(|(node_id, contact)| (*node_id, contact))
    }

    /// Returns the other nodes that somebody has heard in the last seconds.
    pub(crate) fn running(&self, now: Instant) -> BTreeSet<u64> {
        self.running_contacts(now)
            .map(|(node_id, _)| node_id)
            .collect()
    }

    /// Whether the link that a node has opened to this one works.
    pub(crate) fn is_called_by(&self, node_id: u64, now: Instant) -> bool {
        self.nodes
            .get(&node_id)
            .is_some_and(|contact| is_within(contact.incoming.heard, BROKEN_AFTER, now))
    }

    /// Returns how a call gets to a node.
    pub(crate) fn reachability_of(&self, node_id: u64, now: Instant) -> Reachability {
        let Some(contact) = self.nodes.get(&node_id) else {
            return Reachability::Unknown;
        };
        if contact.answers(now) {
            return Reachability::Direct;
        }

        // Look for a third node whose link to it has kept working after this node's fell silent.
        let silent_since = contact.outgoing.heard;
        for (third_id, third) in &self.nodes {
            let heard_by_third = third.heard_from(node_id).outgoing;
            if third.answers(now) && has_outlasted(heard_by_third, silent_since, now) {
                return Reachability::Through(*third_id);
            }
        }

        if contact.outgoing.is_broken && contact.runs(now) {
            Reachability::Blocked
        } else {
            Reachability::Unknown
        }
    }

    /// Returns which links between running nodes are broken, were just repaired, or may be broken.
    pub(crate) fn connectivity(&self, now: Instant) -> Connectivity {
        let mut connectivity = Connectivity::default();
        self.add_own_links(&mut connectivity, now);
        self.add_reported_links(&mut connectivity, now);
        for cut_off_id in connectivity.cut_off_from(self.own_id) {
            self.add_unproven_links(&mut connectivity, cut_off_id, now);
        }
        connectivity
    }

    /// Adds the broken and repaired links between this node and the others.
    fn add_own_links(&self, connectivity: &mut Connectivity, now: Instant) {
        for (node_id, contact) in self.running_contacts(now) {
            if contact.outgoing.is_broken {
                connectivity.broken.insert((self.own_id, node_id));
            }
            if contact.incoming.is_broken {
                connectivity.broken.insert((node_id, self.own_id));
            }
            if contact.probation.is_pausing(now) {
                connectivity.repaired.insert((self.own_id, node_id));
            }
        }
    }

    /// Adds the broken and repaired links that the other nodes have reported.
    fn add_reported_links(&self, connectivity: &mut Connectivity, now: Instant) {
        for (node_id, contact) in self.running_contacts(now) {
            for third in contact.recent_report(now) {
                if third.outgoing_broken {
                    connectivity.broken.insert((node_id, third.node_id));
                }
                if third.incoming_broken {
                    connectivity.broken.insert((third.node_id, node_id));
                }
                if third.repaired {
                    connectivity.repaired.insert((node_id, third.node_id));
                }
            }
        }
    }

    /// Adds the other nodes' links to a node from which this one is cut off, unless a report proves
    /// that they have worked in both directions since.
    fn add_unproven_links(&self, connectivity: &mut Connectivity, cut_off_id: u64, now: Instant) {
        let Some(cut_off) = self.nodes.get(&cut_off_id) else {
            return;
        };
        let silent_since = cut_off.outgoing.heard.min(cut_off.incoming.heard);
        let both_work =
            |heard: LastHeard| has_outlasted(heard.outgoing.min(heard.incoming), silent_since, now);

        for (other_id, other) in self.running_contacts(now) {
            if other_id == cut_off_id {
                continue;
            }
            let is_proven = if other.report.is_some() {
                both_work(other.heard_from(cut_off_id))
            } else if cut_off.report.is_some() {
                both_work(cut_off.heard_from(other_id))
            } else {
                // Neither node has sent a report yet, so their link cannot be
                // checked. Assume that it works only if no running node can connect to this one:
                // then the other node cannot be worse connected than this one.
                self.running_contacts(now)
                    .all(|(_, contact)| contact.incoming.is_broken)
            };
            if !is_proven {
                connectivity.unproven.insert((other_id, cut_off_id));
            }
        }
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
