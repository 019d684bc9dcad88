//! Runs whole clusters in one thread, with simulated time, network and disks, and makes things go
//! wrong.
//!
//! A run depends only on its seed: the same seed gives exactly the same run, so every failure can
//! be repeated. Each run has a process of its own, so that nothing is left over from earlier runs.
//!
//! | file | holds |
//! | --- | --- |
//! | `world`, `world/injection` | the loop that lets hosts run; how faults begin and end |
//! | `world/majority` | whether a majority that can work serves while faults last |
//! | `host`, `network`, `disk`, `time`, `starvation` | the simulated machines |
//! | `services` | the object store and the key service |
//! | `randomness` | where all random numbers come from |
//! | `faults` | what can go wrong, and the plan for a run |
//! | `wiretap`, `interference` | the faults that are aimed at transactions across shards |
//! | `scenario`, `expiry`, `repeats` | what the clients do, and what they check |
//! | `workloads` | backups, restores, erasures, roles and recoveries, and whether their reports are true |
//! | `contention` | writers that compete for the same databases, and whether each gets its turn |
//! | `timing` | single faults in a healthy cluster, and how long it may take to get over each |
//! | `observer` | the trace, and counters of rare events |
//! | `campaign` | runs many seeds, reduces the faults of a failed one, and reports |

mod broken_links;
mod campaign;
mod contention;
mod disk;
mod expiry;
mod faults;
mod host;
mod interference;
mod network;
mod observer;
mod open_loop;
mod operator;
mod output;
mod progress;
mod randomness;
mod repeats;
mod scenario;
mod services;
mod splits;
mod starvation;
mod time;
mod timing;
mod wiretap;
mod workloads;
mod world;

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;

use crate::campaign::{Campaign, RunKind};
use crate::host::Focus;
use crate::observer::Observer;
use crate::world::Plan;

/// Runs simulated clusters and checks Cirrus' promises.
#[derive(Debug, Parser)]
#[command(name = "simulate")]
struct Arguments {
    /// Repeat the run with this seed, and print what happens.
    #[arg(long)]
    seed: Option<u64>,
    /// Run this many seeds.
    #[arg(long, default_value_t = 100, conflicts_with = "seed")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    seeds: u64,
    /// The first seed. Default: a new one, which is printed.
    #[arg(long, conflicts_with = "seed")]
    from: Option<u64>,
    /// The distance between two seeds. Multiples of 2 split shards, and multiples of 3 resize the
    /// cluster.
    #[arg(long, default_value_t = 1, requires = "from")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    step: u16,
    /// Begin no further runs after this many minutes.
    #[arg(long, conflicts_with = "seed", value_parser = clap::value_parser!(u64).range(1..))]
    minutes: Option<u64>,
    /// End with the first broken promise.
    #[arg(long, conflicts_with = "seed")]
    until_failure: bool,
    /// How long faults happen in each run, in simulated seconds.
    #[arg(long, default_value_t = 60, default_value_if("bank", "true", "6"))]
    #[arg(default_value_if("restores", "true", "8"))]
    seconds: u64,
    /// Run only the bank, whose transactions span shards, with faults that are aimed at them. Each
    /// run has 6 seconds of faults by default.
    #[arg(long, conflicts_with_all = ["timing", "cost"])]
    bank: bool,
    /// Run only a bank whose customers are restored with their partners, while timers fire and
    /// clocks jump. Each run has 8 seconds of faults by default.
    #[arg(long, conflicts_with_all = ["bank", "timing", "cost"])]
    restores: bool,
    /// Let only the faults with these numbers happen. Without a number: none.
    #[arg(long, value_delimiter = ',', num_args = 0..)]
    faults: Option<Vec<usize>>,
    /// Instead of random faults, cause this one in a healthy cluster, and check how long the
    /// cluster takes to get over it.
    #[arg(long, requires = "seed", conflicts_with_all = ["faults", "seconds"])]
    #[arg(conflicts_with_all = ["seeds", "from", "minutes", "until_failure"])]
    timing: Option<timing::Scenario>,
    /// Instead of faults, run this load in a healthy cluster, and print its numbers of requests,
    /// log entries and log bytes. `scripts/ci/cost` counts its instructions.
    #[arg(long, hide = true, requires = "child", conflicts_with = "timing")]
    cost: Option<timing::cost::Load>,
    /// Also print the messages of the Raft library.
    #[arg(long)]
    raft: bool,
    /// The format of the report.
    #[arg(short, long, default_value = "table", conflicts_with = "seed")]
    output: campaign::Format,
    /// Run one seed, and print its result as JSON. This is how a campaign starts its runs.
    #[arg(long, hide = true)]
    child: bool,
}

impl Arguments {
    fn focus(&self) -> Focus {
        if self.bank {
            Focus::Bank
        } else if self.restores {
            Focus::Restores
        } else {
            Focus::Everything
        }
    }
}

fn main() -> anyhow::Result<ExitCode> {
    let arguments = Arguments::parse();
    let Some(seed) = arguments.seed else {
        anyhow::ensure!(
            arguments.faults.is_none() && !arguments.raft,
            "--faults and --raft need --seed"
        );
        let campaign = Campaign {
            from: arguments.from.unwrap_or_else(campaign::new_seed),
            step: arguments.step,
            seeds: arguments.seeds,
            minutes: arguments.minutes,
            until_failure: arguments.until_failure,
            kind: RunKind {
                seconds: arguments.seconds,
                focus: arguments.focus(),
            },
        };
        return campaign.run(arguments.output);
    };
    if !arguments.child {
        return campaign::repeat(&std::env::args().skip(1).collect::<Vec<_>>());
    }
    if arguments.cost.is_some() {
        // With a second thread, the allocator would take locks, and add to the counts.
        return simulate(seed, arguments);
    }
    simulate_on_new_stack(seed, arguments)
}

/// hashbrown seeds its maps with addresses on the stack. The main thread's stack begins after the
/// environment and the arguments, so their lengths would change the order of maps, and thus the
/// run. Another thread's stack always has the same address.
fn simulate_on_new_stack(seed: u64, arguments: Arguments) -> anyhow::Result<ExitCode> {
    /// The usual size of a main thread's stack.
    const STACK_BYTES: usize = 8 << 20;

    let thread = std::thread::Builder::new()
        .stack_size(STACK_BYTES)
        .spawn(move || simulate(seed, arguments))?;
    thread
        .join()
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Makes one run in this process, and prints its result.
fn simulate(seed: u64, arguments: Arguments) -> anyhow::Result<ExitCode> {
    randomness::seed(seed);
    time::begin();
    let focus = arguments.focus();
    cirrus_platform::threads::simulate(if arguments.cost.is_some() {
        time::of_regular_work
    } else if focus.is_narrow() || arguments.timing.is_some() {
        time::of_steady_work
    } else {
        time::of_blocking_work
    });

    let prints = std::env::var_os(campaign::TRACE).is_some();
    if !prints && arguments.cost.is_none() {
        campaign::limit_processor_time(arguments.seconds)?;
    }
    let observer = Observer::install(prints, arguments.raft)?;

    if let Some(scenario) = arguments.timing {
        return campaign::print_result(seed, &timing::run(scenario, seed, &observer), &observer);
    }
    if let Some(load) = arguments.cost {
        let counts = timing::cost::run(load, seed, &observer)?;
        output::line(&counts.to_string());
        return Ok(ExitCode::SUCCESS);
    }

    let only = arguments
        .faults
        .map(|faults| faults.into_iter().collect::<BTreeSet<usize>>());
    let last_wanted = only.as_ref().and_then(BTreeSet::last).copied();
    let outcome = world::run(
        &Plan {
            seed,
            lasts: Duration::from_secs(arguments.seconds),
            only,
            focus,
        },
        &observer,
    )?;

    // A broken promise ends a run early, which explains the faults that it has not reached.
    if outcome.violation.is_none()
        && let Some(number) = last_wanted
        && number >= outcome.planned
    {
        anyhow::bail!(
            "--faults names fault {number}, but the run ended before fault {}",
            outcome.planned
        );
    }
    campaign::print_result(seed, &outcome, &observer)
}
