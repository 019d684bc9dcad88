//! The faults of a run. They are planned before the run begins, so that a run can be repeated
//! without some of them.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::RangeInclusive;
use std::time::Duration;

use cirrus_storage::SimulatedDamage;

use crate::broken_links::Breakage;
use crate::network::CLIENTS;
use crate::randomness::Dice;
use crate::services::{Outage, ServiceFault};
use crate::wiretap::Message;

/// The name of [`FaultKind::InterruptedDisk`].
pub(crate) const INTERRUPTED_DISK: &str = "crash during disk work";

/// A fault, and when it happens.
#[derive(Clone, Debug)]
pub(crate) struct Fault {
    pub(crate) at: Duration,
    pub(crate) kind: FaultKind,
    /// After this time, the fault ends.
    pub(crate) lasts: Duration,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Fault { kind, lasts, .. } = self;
        write!(f, "{} ({kind:?})", kind.name())?;
        match kind {
            FaultKind::Reset { .. }
            | FaultKind::DamagedBlock { .. }
            | FaultKind::Service(ServiceFault::StoreGoesBack) => Ok(()),
            FaultKind::InterruptedDisk { .. } | FaultKind::FailedSync { .. } => {
                write!(f, ", once the node uses its disk")
            }
            FaultKind::FlippedBit { .. } | FaultKind::LostDisk { .. } => {
                write!(f, ", and the node is off for {lasts:?}")
            }
            _ => write!(f, " for {lasts:?}"),
        }
    }
}

/// What goes wrong. Nodes are counted from 1.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum FaultKind {
    /// A service outside the cluster fails.
    Service(ServiceFault),
    /// A node's process is killed, and starts again.
    Kill { node: usize },
    /// Machines lose their power, and with it everything that was not synced.
    PowerCut { nodes: BTreeSet<usize> },
    /// A node's disk stops in the middle of its work, after this many further operations. The
    /// process runs for another moment, in which it can still send messages. Then it is killed, or
    /// its machine loses power.
    InterruptedDisk {
        node: usize,
        operations: u64,
        loses_power: bool,
    },
    /// A node's process does not run for a while, although its machine does.
    Pause { node: usize },
    /// A node's process runs only in the first tenth of each period.
    Starved { node: usize, period_ms: u64 },
    /// The hosts in the set do not reach the others. If `one_way` is set, the others still reach
    /// them. Host 0 has the clients.
    Partition {
        hosts: BTreeSet<usize>,
        one_way: bool,
    },
    /// A firewall blocks some of the connections between nodes. It drops their packets, unless it
    /// `rejects` them.
    Firewall { breakage: Breakage, rejects: bool },
    /// The nodes' addresses lead to the wrong nodes.
    StaleNames,
    /// All messages take longer.
    SlowNetwork,
    /// The connections between two hosts break.
    Reset { hosts: (usize, usize) },
    /// A machine's clock jumps, and is set right later.
    WrongClock { node: usize, ahead_ms: i64 },
    /// The clocks of all machines jump together, and are set right later. No node can notice that.
    /// After a jump forwards, the shards that have written meanwhile stay ahead of the others.
    JumpOfAllClocks { ahead_ms: i64 },
    /// The next fsync on the node's disk fails.
    FailedSync { node: usize },
    /// Fsyncs and most other work on the disk do not end for a while.
    HungDisk { node: usize },
    /// Each fsync of these nodes' logs takes this much longer.
    SlowDisks {
        nodes: BTreeSet<usize>,
        delay_ms: u64,
    },
    /// Something else fills a node's disk.
    FullDisk { node: usize, free_mib: u64 },
    /// A bit on a node's disk flips while the node is off.
    FlippedBit { node: usize },
    /// A block in the state of one of a running node's replicas becomes unreadable.
    DamagedBlock {
        node: usize,
        /// Chooses the replica among those that the node has.
        replica: usize,
        damage: SimulatedDamage,
    },
    /// A node loses its disk, and starts with an empty one.
    LostDisk { node: usize },
    /// A node fails in the middle of a transaction across shards.
    Ambush(Ambush),
    /// Some Lock and Unlock commands arrive once more, up to two seconds later.
    LateCopies,
    /// Commands take long, and clients send more of them than the shards can serve.
    Overload,
}

/// Waits for the next message of a kind, and then strikes the node that has sent it, or the one
/// that it is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Ambush {
    pub(crate) message: Message,
    pub(crate) hits_sender: bool,
    pub(crate) delay_ms: u64,
    pub(crate) blow: Blow,
}

/// What an [`Ambush`] does to its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Blow {
    Kill,
    PowerCut,
    Pause,
    Isolate,
    /// What the node sends does not arrive.
    Mute,
}

impl FaultKind {
    /// Returns the name under which the report counts the fault.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            FaultKind::Service(fault) => fault.name(),
            FaultKind::Kill { .. } => "killed process",
            FaultKind::PowerCut { .. } => "power cut",
            FaultKind::InterruptedDisk { .. } => INTERRUPTED_DISK,
            FaultKind::Pause { .. } => "paused process",
            FaultKind::Starved { .. } => "starved node",
            FaultKind::Partition { one_way: false, .. } => "partition",
            FaultKind::Partition { one_way: true, .. } => "one-way partition",
            FaultKind::Firewall {
                breakage: Breakage::Incoming(_),
                ..
            } => "node that accepts no connections",
            FaultKind::Firewall {
                breakage: Breakage::Outgoing(_),
                ..
            } => "node that cannot connect",
            FaultKind::Firewall { .. } => "broken link",
            FaultKind::StaleNames => "stale names",
            FaultKind::SlowNetwork => "slow network",
            FaultKind::Reset { .. } => "broken connections",
            FaultKind::WrongClock { .. } => "wrong clock",
            FaultKind::JumpOfAllClocks { .. } => "jump of all clocks",
            FaultKind::FailedSync { .. } => "failed fsync",
            FaultKind::HungDisk { .. } => "hung disk",
            FaultKind::SlowDisks { .. } => "slow disks",
            FaultKind::FullDisk { .. } => "full disk",
            FaultKind::FlippedBit { .. } => "flipped bit",
            FaultKind::DamagedBlock { .. } => "damaged block",
            FaultKind::LostDisk { .. } => "lost disk",
            FaultKind::Ambush(_) => "ambush of a transaction",
            FaultKind::LateCopies => "late copies of messages",
            FaultKind::Overload => "overload",
        }
    }

    /// All names of faults, except for those of the services.
    pub(crate) const NAMES: [&str; 25] = [
        INTERRUPTED_DISK,
        "killed process",
        "power cut",
        "paused process",
        "starved node",
        "partition",
        "one-way partition",
        "node that accepts no connections",
        "node that cannot connect",
        "broken link",
        "stale names",
        "slow network",
        "broken connections",
        "wrong clock",
        "jump of all clocks",
        "failed fsync",
        "hung disk",
        "slow disks",
        "full disk",
        "flipped bit",
        "damaged block",
        "lost disk",
        "ambush of a transaction",
        "late copies of messages",
        "overload",
    ];
}

/// When the episodes of a series of faults begin. An episode is a fault, and perhaps others that
/// accompany it.
struct Series {
    /// The pause before each episode is drawn from this range.
    pause_ms: RangeInclusive<u64>,
    spacing: Spacing,
}

/// From when the pause before the next episode is counted.
#[derive(Clone, Copy)]
enum Spacing {
    /// From the beginning of an episode, so that episodes may overlap.
    FromBeginning,
    /// From the end of an episode's first fault.
    FromEnd,
}

impl Series {
    /// Plans the episodes that begin between two moments. `draw_episode` gets an episode's time.
    fn plan(
        &self,
        dice: &mut Dice,
        from: Duration,
        to: Duration,
        draw_episode: impl Fn(&mut Dice, Duration) -> Vec<Fault>,
    ) -> Vec<Fault> {
        let mut faults = Vec::new();
        let mut at = from;
        loop {
            at += Duration::from_millis(dice.within(self.pause_ms.clone()));
            if at >= to {
                return faults;
            }

            let episode = draw_episode(dice, at);
            at += match self.spacing {
                Spacing::FromBeginning => Duration::ZERO,
                Spacing::FromEnd => episode[0].lasts,
            };
            faults.extend(episode);
        }
    }
}

/// Plans the faults between two moments.
pub(crate) fn plan(dice: &mut Dice, nodes: usize, from: Duration, to: Duration) -> Vec<Fault> {
    // Some runs have many faults at once, others have time to recover in between.
    let pause_ms_max = dice.one_of(&[2_000, 6_000, 10_000]);
    let series = Series {
        pause_ms: 200..=pause_ms_max,
        spacing: Spacing::FromBeginning,
    };
    series.plan(dice, from, to, |dice, at| {
        let kind = draw(dice, nodes);
        let lasts_ms = match kind {
            FaultKind::Kill { .. } | FaultKind::PowerCut { .. } if dice.once_in(2) => {
                dice.within(5..=300)
            }
            FaultKind::WrongClock { .. } => 2 * dice.within(100..=10_000),
            FaultKind::StaleNames => dice.within(100..=4_000),
            FaultKind::HungDisk { .. } => dice.within(100..=8_000),
            FaultKind::Pause { .. } if dice.once_in(4) => dice.within(10_000..=30_000),
            _ => dice.within(100..=10_000),
        };
        let lasts = Duration::from_millis(lasts_ms);
        vec![Fault { at, kind, lasts }]
    })
}

/// Plans the times in which disks are slow. In most of them, a node is killed, so that the others
/// must elect leaders.
pub(crate) fn plan_slow_disks(seed: u64, nodes: usize, from: Duration, to: Duration) -> Vec<Fault> {
    let mut dice = Dice::new(seed, "slow disks");
    let series = Series {
        pause_ms: 1_000..=120_000,
        spacing: Spacing::FromEnd,
    };
    series.plan(&mut dice, from, to, |dice, at| {
        let slow_nodes = if nodes == 1 || dice.once_in(2) {
            (1..=nodes).collect()
        } else {
            draw_some_hosts(dice, 1, nodes)
        };
        let lasts_ms = dice.within(2_000..=12_000);
        let mut episode = vec![Fault {
            at,
            kind: FaultKind::SlowDisks {
                nodes: slow_nodes,
                delay_ms: dice.within(200..=1_500),
            },
            lasts: Duration::from_millis(lasts_ms),
        }];

        if !dice.once_in(4) {
            let node = dice.within(1..=nodes as u64) as usize;
            episode.push(Fault {
                at: at + Duration::from_millis(dice.within(0..=lasts_ms - 1)),
                kind: FaultKind::Kill { node },
                lasts: Duration::from_millis(dice.within(100..=10_000)),
            });
        }
        episode
    })
}

/// Plans the times of overload. They are rare and short, since each has many requests.
pub(crate) fn plan_overload(seed: u64, from: Duration, to: Duration) -> Vec<Fault> {
    let mut dice = Dice::new(seed, "overload");
    let series = Series {
        pause_ms: 5_000..=120_000,
        spacing: Spacing::FromBeginning,
    };
    series.plan(&mut dice, from, to, |dice, at| {
        vec![Fault {
            at,
            kind: FaultKind::Overload,
            lasts: Duration::from_millis(dice.within(1_500..=4_000)),
        }]
    })
}

/// Plans the times in which a node is starved. Most are long enough for its leaders to leave.
pub(crate) fn plan_starvation(seed: u64, nodes: usize, from: Duration, to: Duration) -> Vec<Fault> {
    let mut dice = Dice::new(seed, "starvation");
    let series = Series {
        pause_ms: 1_000..=90_000,
        spacing: Spacing::FromEnd,
    };
    series.plan(&mut dice, from, to, |dice, at| {
        let kind = FaultKind::Starved {
            node: dice.within(1..=nodes as u64) as usize,
            period_ms: dice.one_of(&[40, 100, 100, 1_000]),
        };
        let lasts = Duration::from_millis(dice.within(2_000..=20_000));
        vec![Fault { at, kind, lasts }]
    })
}

/// Plans the blocks that are damaged between two moments.
pub(crate) fn plan_damage(seed: u64, nodes: usize, from: Duration, to: Duration) -> Vec<Fault> {
    let mut dice = Dice::new(seed, "damaged blocks");
    let series = Series {
        pause_ms: 200..=40_000,
        spacing: Spacing::FromBeginning,
    };
    series.plan(&mut dice, from, to, |dice, at| {
        let kind = FaultKind::DamagedBlock {
            node: dice.within(1..=nodes as u64) as usize,
            replica: dice.within(0..=1_000) as usize,
            damage: SimulatedDamage {
                choice: dice.within(0..=1_000_000),
                stops_writes: dice.once_in(4),
            },
        };
        vec![Fault {
            at,
            kind,
            lasts: Duration::ZERO,
        }]
    })
}

/// Plans the faults that are aimed at transactions. If the bank runs alone, they are frequent, and
/// short faults of all other kinds are among them.
pub(crate) fn plan_for_bank(
    seed: u64,
    nodes: usize,
    is_alone: bool,
    from: Duration,
    to: Duration,
) -> Vec<Fault> {
    let mut dice = Dice::new(seed, "bank");
    let mut faults = Vec::new();
    let mut at = from;
    let pause_ms_max = if is_alone {
        dice.one_of(&[1_500, 3_000])
    } else {
        20_000
    };
    while at < to && nodes > 1 {
        at += Duration::from_millis(dice.within(100..=pause_ms_max));
        let delay_ms_max = dice.one_of(&[0, 10, 40]);
        let ambush = Ambush {
            message: dice.one_of(&[Message::Lock, Message::Unlock]),
            hits_sender: !dice.once_in(3),
            delay_ms: dice.within(0..=delay_ms_max),
            blow: dice.one_of(&[
                Blow::Kill,
                Blow::PowerCut,
                Blow::Pause,
                Blow::Isolate,
                Blow::Mute,
            ]),
        };
        let kind = match dice.within(1..=4) {
            1 => FaultKind::LateCopies,
            2 if is_alone => draw(&mut dice, nodes),
            _ => FaultKind::Ambush(ambush),
        };
        // A shard asks about a lock after a second, and an election takes about as long.
        let lasts_ms = if kind != FaultKind::LateCopies && dice.once_in(2) {
            10..=300
        } else {
            1_000..=3_000
        };
        let lasts = Duration::from_millis(dice.within(lasts_ms));
        if at < to {
            faults.push(Fault { at, kind, lasts });
        }
    }
    faults
}

/// Plans the faults of a run that restores users, in the order of their times. None of them loses
/// data, so that the archive stays complete, and a restore has no reason to refuse for good.
pub(crate) fn plan_for_restores(
    seed: u64,
    nodes: usize,
    from: Duration,
    to: Duration,
) -> Vec<Fault> {
    let mut dice = Dice::new(seed, "restores");
    let outages = Series {
        pause_ms: 300..=dice.one_of(&[3_000, 8_000]),
        spacing: Spacing::FromEnd,
    };
    let mut faults = outages.plan(&mut dice, from, to, |dice, at| {
        let kind = draw_outage(dice, nodes);
        let lasts_ms_max = dice.one_of(&[300, 2_000]);
        let lasts = Duration::from_millis(dice.within(10..=lasts_ms_max));
        vec![Fault { at, kind, lasts }]
    });

    // Only while the clocks are right can the checker tell which state a time stands for.
    let has_right_clocks = dice.once_in(4);
    if !has_right_clocks {
        let jumps = Series {
            pause_ms: 200..=5_000,
            spacing: Spacing::FromEnd,
        };
        faults.extend(jumps.plan(&mut dice, from, to, |dice, at| {
            let kind = draw_clock_jump(dice, nodes);
            let lasts = Duration::from_millis(dice.within(200..=1_500));
            vec![Fault { at, kind, lasts }]
        }));
    }

    faults.sort_by_key(|fault| fault.at);
    faults
}

/// Draws a fault that interrupts work, and damages nothing.
fn draw_outage(dice: &mut Dice, nodes: usize) -> FaultKind {
    let node = dice.within(1..=nodes as u64) as usize;
    match dice.within(1..=8) {
        1..=3 => FaultKind::Kill { node },
        4 => FaultKind::PowerCut {
            nodes: (1..=nodes).collect(),
        },
        5 => FaultKind::Pause { node },
        6 => FaultKind::Partition {
            hosts: draw_some_hosts(dice, CLIENTS, nodes),
            one_way: dice.once_in(3),
        },
        7 => FaultKind::Reset {
            hosts: (CLIENTS, node),
        },
        _ => FaultKind::Service(ServiceFault::Store(Outage::Flaky)),
    }
}

/// Draws a jump of one clock or of all, by seconds, minutes or hours. Most jumps go forwards, since
/// these have lasting effects.
fn draw_clock_jump(dice: &mut Dice, nodes: usize) -> FaultKind {
    let distance_ms_max = dice.one_of(&[5_000, 300_000, 7_200_000]);
    let distance_ms = dice.within(distance_ms_max / 10..=distance_ms_max) as i64;
    let ahead_ms = if dice.once_in(4) {
        -distance_ms
    } else {
        distance_ms
    };

    if nodes > 1 && dice.once_in(4) {
        let node = dice.within(1..=nodes as u64) as usize;
        FaultKind::WrongClock { node, ahead_ms }
    } else {
        FaultKind::JumpOfAllClocks { ahead_ms }
    }
}

/// Draws some of the hosts from `first` to `last`, but neither none nor all.
fn draw_some_hosts(dice: &mut Dice, first: usize, last: usize) -> BTreeSet<usize> {
    loop {
        let hosts: BTreeSet<usize> = (first..=last).filter(|_| dice.once_in(2)).collect();
        if !hosts.is_empty() && hosts.len() <= last - first {
            return hosts;
        }
    }
}

/// Draws a fault of the machines or the network. The numbers of an arm of the match are its weight.
fn draw(dice: &mut Dice, nodes: usize) -> FaultKind {
    let node = dice.within(1..=nodes as u64) as usize;
    if nodes > 1 && dice.once_in(8) {
        let breakage = Breakage::draw(dice, &Vec::from_iter(1..=nodes));
        return if dice.once_in(4) {
            FaultKind::StaleNames
        } else {
            FaultKind::Firewall {
                breakage,
                rejects: dice.once_in(3),
            }
        };
    }
    match dice.within(1..=26) {
        1..=4 => FaultKind::Kill { node },
        5 => FaultKind::PowerCut {
            nodes: (1..=nodes).collect(),
        },
        6 => FaultKind::PowerCut {
            nodes: BTreeSet::from([node]),
        },
        7 if nodes > 1 => FaultKind::PowerCut {
            nodes: draw_some_hosts(dice, 1, nodes),
        },
        8 | 9 => FaultKind::Pause { node },
        7 | 10..=12 => FaultKind::Partition {
            hosts: draw_some_hosts(dice, CLIENTS, nodes),
            one_way: dice.once_in(3),
        },
        13 => FaultKind::SlowNetwork,
        14 | 15 => {
            // The other host is any but the node, and may be that of the clients.
            let offset = dice.within(1..=nodes as u64) as usize;
            let other = (node + offset) % (nodes + 1);
            FaultKind::Reset {
                hosts: (node, other),
            }
        }
        16 | 17 => {
            let ahead_ms = dice.within(100..=24 * 60 * 60 * 1000) as i64;
            FaultKind::WrongClock {
                node,
                ahead_ms: if dice.once_in(2) { ahead_ms } else { -ahead_ms },
            }
        }
        18 => FaultKind::FailedSync { node },
        19 | 20 => FaultKind::HungDisk { node },
        21 => FaultKind::FullDisk {
            node,
            free_mib: dice.within(4..=80),
        },
        22 => FaultKind::FlippedBit { node },
        23 | 24 => FaultKind::InterruptedDisk {
            node,
            operations: dice.within(1..=100),
            loses_power: !dice.once_in(3),
        },
        _ => FaultKind::LostDisk { node },
    }
}
