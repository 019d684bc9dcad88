//! Begins and ends the faults of a run.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Result;

use super::{RESTART_DELAY, World};
use crate::faults::{Fault, FaultKind, INTERRUPTED_DISK};
use crate::host::Started;
use crate::time;

/// How long the other nodes may take to notice that a clock was set right.
const CLOCK_SETTLE: Duration = Duration::from_secs(10);

/// A step that is due later.
pub(super) enum Later {
    Start(usize),
    Resume(usize),
    End(Condition),
}

/// Something that stays wrong until it is put right. If it happens again in the meantime, the later
/// end counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Condition {
    Partition,
    Firewall,
    StaleNames,
    SlowNetwork,
    SlowDisk(usize),
    Starved(usize),
    WrongClock(usize),
    FullDisk(usize),
}

impl World {
    /// Schedules `later` to happen after `delay`. If it ends a condition, it replaces any end that
    /// was scheduled for that condition before.
    pub(super) fn do_later(&mut self, delay: Duration, later: Later) {
        self.last_step += 1;
        if let Later::End(condition) = &later {
            self.conditions.insert(*condition, self.last_step);
        }
        self.later
            .insert((time::now() + delay, self.last_step), later);
    }

    /// Takes the step with this number, which [`World::do_later`] has planned.
    pub(super) fn happens_later(&mut self, number: u64, later: Later) -> Result<()> {
        match later {
            Later::Start(id) => {
                self.observer.line(&format!("node {id} starts"));
                self.start(id)?;
            }
            Later::Resume(id) => {
                if self.paused.remove(&id) {
                    self.observer.line(&format!("node {id} resumes"));
                    self.jumping.insert(id);
                }
            }
            Later::End(condition) if self.conditions.get(&condition) == Some(&number) => {
                self.observer.line(&format!("ends: {condition:?}"));
                match condition {
                    Condition::Partition => self.network.cut(BTreeSet::new()),
                    Condition::Firewall => self.network.block(BTreeSet::new(), false),
                    Condition::StaleNames => self.network.misdirect(false),
                    Condition::SlowNetwork => self.network.slow_down(None),
                    Condition::SlowDisk(id) => self.nodes[id - 1].disk.delay_syncs(Duration::ZERO),
                    Condition::Starved(id) => self.nodes[id - 1].starvation.end(),
                    Condition::WrongClock(id) => self.nodes[id - 1]
                        .clock_ahead_ms
                        .store(0, Ordering::Relaxed),
                    Condition::FullDisk(id) => self.nodes[id - 1].disk.leave_free(None),
                }
            }
            // The same fault was injected again, and the step scheduled then will end it.
            Later::End(_) => {}
        }
        Ok(())
    }

    /// Lets a fault happen, if it is possible now.
    pub(super) fn happen(&mut self, number: usize, fault: Fault) {
        let name = fault.kind.name();
        let text = format!("fault {number}: {fault}");
        if !self.is_possible(&fault.kind) {
            self.observer.line(&format!(
                "{text} does not happen, since Cirrus would not promise to survive it now"
            ));
            return;
        }
        self.observer.line(&text);
        if !self.inflict(fault) {
            self.observer.line("it changes nothing now");
        } else if name != INTERRUPTED_DISK {
            // `crash_doomed` counts an interrupted disk, once it has stopped.
            *self.outcome.faults.entry(name).or_default() += 1;
        }
    }

    /// Crashes the nodes whose interrupted disks have used up their last operations, and schedules
    /// their restarts. The fault is only counted now, since it had no effect before.
    pub(super) fn crash_doomed(&mut self) {
        while let Some((&id, &loses_power)) = self
            .doomed
            .iter()
            .find(|(id, _)| self.nodes[**id - 1].disk.has_stopped())
        {
            self.observer.line(&format!(
                "the disk of node {id} has stopped, and the node crashes"
            ));
            *self.outcome.faults.entry(INTERRUPTED_DISK).or_default() += 1;
            self.crash(id, loses_power);
            self.do_later(RESTART_DELAY, Later::Start(id));
        }
    }

    /// Whether the cluster promises to survive the fault now.
    fn is_possible(&self, kind: &FaultKind) -> bool {
        let has_others = self.progress.has_three_nodes.load(Ordering::Relaxed);
        match kind {
            // Data survives as long as most nodes keep it.
            FaultKind::LostDisk { node }
            | FaultKind::FlippedBit { node }
            | FaultKind::DamagedBlock { node, .. } => {
                self.in_service.contains(node) && self.survives_lost_disk()
            }
            // The median of the clocks is right as long as most of them are. A node that was just
            // restarted may know only one other clock, so there must not be two wrong ones.
            FaultKind::WrongClock { .. } => {
                has_others
                    && self
                        .wrong_clocks
                        .values()
                        .all(|until| *until <= time::now())
            }
            _ => true,
        }
    }

    /// Begins a fault, and plans its end. Returns whether it changes anything.
    pub(super) fn inflict(&mut self, Fault { at, kind, lasts }: Fault) -> bool {
        match kind {
            FaultKind::Service(fault) => self.services.inflict(fault, lasts),
            FaultKind::Ambush(ambush) => {
                self.interference.lay(ambush, lasts);
                true
            }
            FaultKind::Overload => {
                *self.progress.wanted_flood.lock() = Some(lasts);
                true
            }
            FaultKind::LateCopies => {
                self.interference.copy_until(time::now() + lasts);
                true
            }
            FaultKind::Kill { node } => {
                let runs = self.crash(node, false);
                if runs {
                    self.do_later(lasts, Later::Start(node));
                }
                runs
            }
            FaultKind::PowerCut { nodes } => {
                let mut crashed = Vec::new();
                for node in nodes {
                    if self.crash(node, true) {
                        crashed.push(node);
                    }
                }
                for node in &crashed {
                    self.do_later(lasts, Later::Start(*node));
                }
                !crashed.is_empty()
            }
            FaultKind::InterruptedDisk {
                node,
                operations,
                loses_power,
            } => {
                let runs = matches!(self.nodes[node - 1].started(), Started::Runs(_));
                if runs {
                    self.nodes[node - 1].disk.stop_after(Some(operations));
                    self.doomed.insert(node, loses_power);
                }
                runs
            }
            FaultKind::Pause { node } => {
                let runs = self.nodes[node - 1].process.is_some() && self.paused.insert(node);
                if runs {
                    self.do_later(lasts, Later::Resume(node));
                }
                runs
            }
            FaultKind::Starved { node, period_ms } => {
                let period = Duration::from_millis(period_ms);
                self.nodes[node - 1].starvation.begin(period);
                self.do_later(lasts, Later::End(Condition::Starved(node)));
                self.nodes[node - 1].process.is_some()
            }
            FaultKind::Partition { hosts, one_way } => {
                let mut cuts = BTreeSet::new();
                for one in &hosts {
                    for other in (0..=self.settings.nodes).filter(|other| !hosts.contains(other)) {
                        cuts.insert((*one, other));
                        if !one_way {
                            cuts.insert((other, *one));
                        }
                    }
                }
                self.network.cut(cuts);
                self.do_later(lasts, Later::End(Condition::Partition));
                true
            }
            FaultKind::Firewall { breakage, rejects } => {
                self.network
                    .block(breakage.blocked(self.settings.nodes), rejects);
                self.do_later(lasts, Later::End(Condition::Firewall));
                true
            }
            FaultKind::StaleNames => {
                self.network.misdirect(true);
                self.do_later(lasts, Later::End(Condition::StaleNames));
                true
            }
            FaultKind::SlowNetwork => {
                self.network.slow_down(Some(Duration::from_millis(150)));
                self.do_later(lasts, Later::End(Condition::SlowNetwork));
                true
            }
            FaultKind::Reset {
                hosts: (one, other),
            } => {
                self.network.reset(one, other);
                true
            }
            FaultKind::WrongClock { node, ahead_ms } => {
                self.nodes[node - 1]
                    .clock_ahead_ms
                    .store(ahead_ms, Ordering::Relaxed);
                self.progress.had_wrong_clock.store(true, Ordering::Relaxed);
                self.wrong_clocks
                    .insert(node, time::now() + lasts + CLOCK_SETTLE);
                self.do_later(lasts, Later::End(Condition::WrongClock(node)));
                true
            }
            FaultKind::JumpOfAllClocks { ahead_ms } => {
                for node in 1..=self.nodes.len() {
                    let kind = FaultKind::WrongClock { node, ahead_ms };
                    self.inflict(Fault { at, kind, lasts });
                }
                true
            }
            FaultKind::FailedSync { node } => {
                self.nodes[node - 1].disk.fail_sync(true);
                self.nodes[node - 1].process.is_some()
            }
            FaultKind::HungDisk { node } => {
                self.nodes[node - 1].disk.hang_until(time::now() + lasts);
                self.nodes[node - 1].process.is_some()
            }
            FaultKind::SlowDisks { nodes, delay_ms } => {
                for node in nodes {
                    let delay = Duration::from_millis(delay_ms);
                    self.nodes[node - 1].disk.delay_syncs(delay);
                    self.do_later(lasts, Later::End(Condition::SlowDisk(node)));
                }
                true
            }
            FaultKind::FullDisk { node, free_mib } => {
                self.nodes[node - 1].disk.leave_free(Some(free_mib << 20));
                self.do_later(lasts, Later::End(Condition::FullDisk(node)));
                true
            }
            FaultKind::FlippedBit { node } => {
                self.crash(node, true);
                self.do_later(lasts, Later::Start(node));
                let flipped = self.nodes[node - 1].disk.flip_bit();
                if let Some(flipped) = &flipped {
                    self.observer.line(&format!("a bit flips in {flipped}"));
                    self.damaged.insert(node);
                }
                flipped.is_some()
            }
            FaultKind::DamagedBlock {
                node,
                replica,
                damage,
            } => self.damage_block(node, replica, damage),
            FaultKind::LostDisk { node } => {
                self.crash(node, true);
                self.nodes[node - 1].wipe();
                self.do_later(lasts, Later::Start(node));
                true
            }
        }
    }

    /// Ends all faults at once. A disk that hangs recovers by itself.
    pub(super) fn heal_all(&mut self) -> Result<()> {
        self.observer.line("all faults end");
        let later = std::mem::take(&mut self.later);
        for ((_, number), later) in later {
            self.happens_later(number, later)?;
        }
        self.services.heal();
        self.interference = Default::default();
        for host in &self.nodes {
            host.disk.fail_sync(false);
        }
        for id in std::mem::take(&mut self.doomed).into_keys() {
            self.nodes[id - 1].disk.stop_after(None);
        }
        Ok(())
    }
}
