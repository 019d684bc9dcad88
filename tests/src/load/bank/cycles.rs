//! Searches for a cycle of transactions, each of which must precede the next, as Elle does
//! (Kingsbury and Alvaro, "Elle: Inferring Isolation Anomalies from Experimental Observations",
//! 2020).
//!
//! The versions of an account order its transactions: the writer of a version, its readers, the
//! next writer (wr, rw, and ww). A transaction also precedes all that began after it had ended
//! (real time). To keep the graph small, a *barrier* node stands between two groups, each member of
//! which would have an edge to each member of the other. It also bridges versions whose writers got
//! no answer.

use std::collections::{BTreeMap, VecDeque};

use super::history::{Ending, Event, Request};

/// The first nodes are the events, and the others are barriers.
struct Graph {
    successors: Vec<Vec<usize>>,
    /// The account whose versions a barrier orders. `None` for real time, and for events.
    accounts: Vec<Option<usize>>,
}

impl Graph {
    fn of(events: &[&Event]) -> Graph {
        let mut graph = Graph {
            successors: vec![Vec::new(); events.len()],
            accounts: vec![None; events.len()],
        };
        graph.order_by_versions(events);
        graph.order_by_time(events);
        graph
    }

    fn add_barrier(&mut self, account: Option<usize>, before: &[usize]) -> usize {
        let barrier = self.successors.len();
        before
            .iter()
            .for_each(|node| self.successors[*node].push(barrier));
        self.successors.push(Vec::new());
        self.accounts.push(account);
        barrier
    }

    fn order_by_versions(&mut self, events: &[&Event]) {
        let mut groups: BTreeMap<(usize, i64, bool), Vec<usize>> = BTreeMap::new();
        for (node, event) in events.iter().enumerate() {
            for (account, state) in event.states() {
                groups
                    .entry((account, state.version, only_reads(event)))
                    .or_default()
                    .push(node);
            }
        }
        for (((account, ..), before), ((next_account, ..), after)) in
            groups.iter().zip(groups.iter().skip(1))
        {
            if account == next_account {
                let barrier = self.add_barrier(Some(*account), before);
                self.successors[barrier].extend(after);
            }
        }
    }

    fn order_by_time(&mut self, events: &[&Event]) {
        let moments = events
            .iter()
            .enumerate()
            .flat_map(|(node, event)| [(event.ticks.0, node), (event.ticks.1, node)]);
        let mut moments: Vec<(u64, usize)> = moments.collect();
        moments.sort_unstable();
        let mut latest = self.add_barrier(None, &[]);
        for (tick, node) in moments {
            if tick == events[node].ticks.0 {
                self.successors[latest].push(node);
            } else {
                latest = self.add_barrier(None, &[latest, node]);
            }
        }
    }

    /// Returns a node that is part of a cycle, by a depth-first search.
    fn node_in_cycle(&self) -> Option<usize> {
        let count = self.successors.len();
        let mut is_seen = vec![false; count];
        let mut is_on_path = vec![false; count];
        let mut path = Vec::new();
        for root in 0..count {
            if !is_seen[root] {
                path.push((root, self.successors[root].iter()));
            }
            while let Some((node, successors)) = path.last_mut() {
                is_seen[*node] = true;
                is_on_path[*node] = true;
                match successors.next().copied() {
                    Some(next) if is_on_path[next] => return Some(next),
                    Some(next) if is_seen[next] => {}
                    Some(next) => path.push((next, self.successors[next].iter())),
                    None => {
                        is_on_path[*node] = false;
                        path.pop();
                    }
                }
            }
        }
        None
    }

    /// Returns the shortest cycle through a node, by a breadth-first search.
    fn shortest_cycle(&self, start: usize) -> Option<Vec<usize>> {
        let mut reached_from = BTreeMap::new();
        let mut open = VecDeque::from([start]);
        while !reached_from.contains_key(&start) {
            let node = open.pop_front()?;
            for next in &self.successors[node] {
                reached_from.entry(*next).or_insert_with(|| {
                    open.push_back(*next);
                    node
                });
            }
        }
        let earlier = |node: &usize| Some(reached_from[node]).filter(|earlier| *earlier != start);
        let mut cycle: Vec<usize> = std::iter::successors(Some(start), earlier).collect();
        cycle.reverse();
        Some(cycle)
    }
}

fn only_reads(event: &Event) -> bool {
    !matches!(event.request, Request::Transfer(_))
}

/// Returns the description of a cycle, if there is one.
pub(super) fn find_cycle(events: &[Event]) -> Option<String> {
    let events: Vec<&Event> = events
        .iter()
        .filter(|event| matches!(event.ending, Ending::Answered(_)))
        .collect();
    let graph = Graph::of(&events);
    let cycle = graph.shortest_cycle(graph.node_in_cycle()?)?;
    // Each event is followed by a barrier.
    let steps = cycle
        .iter()
        .zip(cycle.iter().cycle().skip(1))
        .filter(|(node, _)| **node < events.len());
    let steps: Vec<(&Event, Option<usize>)> = steps
        .map(|(node, barrier)| (events[*node], graph.accounts[*barrier]))
        .collect();
    let describe = |(index, (event, account)): (usize, &(&Event, Option<usize>))| {
        let (next, _) = steps[(index + 1) % steps.len()];
        let access = |event: &Event| if only_reads(event) { 'r' } else { 'w' };
        match account {
            Some(account) => {
                format!(
                    "{event}, which precedes ({}{} of account {account})",
                    access(event),
                    access(next)
                )
            }
            None => format!("{event}, which precedes (in real time)"),
        }
    };
    let described: Vec<String> = steps.iter().enumerate().map(describe).collect();
    Some(format!("{} the first", described.join(" ")))
}
