//! Checks the promises about times: how soon a healthy cluster with default settings gets over a
//! single fault.
//!
//! Real processes cannot show these, since their times depend on what else the machine is doing.
//! Here, a disk operation and a message each take up to 20 ms, and computing takes no time.

mod absences;
mod across_shards;
mod backstop;
mod cluster;
mod cold_commands;
mod cold_reads;
mod contention;
pub(crate) mod cost;
mod damage;
mod deploys;
mod disconnects;
mod drain;
mod fan_out;
mod full_disks;
mod growth;
mod health;
mod lagging_catalog;
mod large_sql_changes;
mod large_units;
mod lent_snapshots;
mod lock_free_reads;
mod migration;
mod networks;
mod overload;
mod planned_changes;
mod readiness;
mod refusals;
mod same_answers;
mod shared_grants;
mod slow_elections;
mod slow_nodes;
mod sorted_map;
mod stop_lease;
mod top;
mod users;

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use cirrus_proto::Reason;
use cirrus_proto::v1::ReadConsistency;
use cirrus_server::ServerConfig;
use cirrus_tests::checker::{Verdict, check};
use cirrus_tests::node_client::reason;
use cirrus_tests::shards::keys_of_shard;
use cirrus_tests::workload::{Access, Mix, Running, Workload};

use self::cluster::{Cluster, NODES};
use self::same_answers::Seeds;
use self::slow_nodes::Sickness;
use crate::host::Settings;
use crate::observer::Observer;
use crate::progress::PATIENCE;
use crate::time;
use crate::world::Outcome;

/// The shard that the clients use.
const SHARD: u32 = 1;
/// How long a shard may take no writes after its leader's process has ended. An election timeout
/// would take at least a second.
const ENDED_OUTAGE_MAX: Duration = Duration::from_millis(900);
/// The same after its leader has become silent. That is enough for more elections if the votes were
/// split, but a node that still waited for the old leader's answer would need 4 s.
const SILENT_OUTAGE_MAX: Duration = Duration::from_millis(3000);
/// The same while its leader stops.
const HANDOVER_OUTAGE_MAX: Duration = Duration::from_millis(500);
/// How long a node may take to stop. If it waited for the deadlines of its requests, it would take
/// 5 s or more.
const STOPS_WITHIN: Duration = Duration::from_secs(2);
/// How long a node may take to report that it has lost the others.
const REPORTS_WITHIN: Duration = Duration::from_secs(5);
/// How much later than its deadline a refusal may reach the client.
const REFUSAL_DELAY_MAX: Duration = Duration::from_millis(500);

/// What happens to the cluster.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum Scenario {
    /// A leader's process ends.
    Kill,
    /// A leader's machine loses power.
    PowerCut,
    /// A leader's process halts.
    Pause,
    /// A leader is cut off from the other nodes.
    Partition,
    /// Each node in turn stops, and starts again.
    RollingRestart,
    /// The same, while clients of several protocols use only the node that stops.
    Drain,
    /// Clients close their connections, in a healthy cluster and during outages.
    Disconnects,
    /// Refused requests arrive again after the data has changed, a failover, and a split.
    Refusals,
    /// Random operations on keys run while leaders die, and one shard is split into eight.
    SortedMap,
    /// Users are listed and deleted while leaders die, and one shard is split into four.
    Users,
    /// A leader stops and returns, and its shard is split, while SQL transactions run.
    PlannedChanges,
    /// The only shard outgrows the limit on size.
    GrowthInSize,
    /// The only shard is busy, first with calls that a split would cut, and then with others.
    GrowthInLoad,
    /// A cluster with one shard grows from three nodes to six.
    GrowthInNodes,
    /// A node returns to idle shards, then needs a snapshot, and then has lost its disk.
    Readiness,
    /// All nodes stop at the same time.
    StopAll,
    /// All nodes are told to stop at once, or while one is down, and wait for the stop lease.
    StopLease,
    /// Two nodes die, and the third stops while requests wait there.
    StopLast,
    /// Two nodes die, and the third goes on.
    Minority,
    /// Nothing, for a minute.
    Idle,
    /// A node is away from idle shards: it is killed, paused, and cut off, and returns each time.
    IdleWithoutNode,
    /// The nodes' addresses lead to the wrong nodes for some seconds.
    StaleNames,
    /// No node can connect to a leader, which can still connect to them.
    UnreachableLeader,
    /// The same, while that leader has lost its disk, and does not have the catalog again.
    LeaderWithoutCatalog,
    /// A node cannot connect to the others, which can still connect to it.
    NoWayOut,
    /// Two nodes do not reach each other, and both reach the third.
    BrokenLink,
    /// Each of five nodes has a broken link.
    BrokenLinks,
    /// The nodes are far apart, and many clients write to one shard.
    Distance,
    /// All fsyncs take a second, and a leader's process ends.
    SlowDisksKill,
    /// All fsyncs take a second, and a leader's machine loses power.
    SlowDisksPowerCut,
    /// All fsyncs take a second, and a leader stops.
    SlowDisksStop,
    /// The disks of five nodes become slow while all shards sleep, and a leader loses power.
    SlowDisksAsleep,
    /// All nodes lose power, and start on disks whose fsyncs take a second.
    SlowDisksColdStart,
    /// A new node starts on a slow disk, and must wait for its cluster.
    SlowFirstStart,
    /// A round trip takes a quarter of a second, and a leader's machine loses power.
    SlowLinks,
    /// A leader stops whose fsyncs take a second, while those of the others are quick.
    SlowLeaderStops,
    /// The fsyncs of one node take 1.5 s.
    OneSlowDisk,
    /// One node runs for a tenth of the time.
    OneStarvedNode,
    /// One node is starved again and again.
    Relapses,
    /// All nodes run for a tenth of the time.
    AllStarved,
    /// Readers meet a damaged block: of a leader, of two replicas, and while a node is down.
    DamagedBlock,
    /// Blocks are damaged while the fsyncs of the last intact replica take 1.5 s.
    DamageBesideSlowNode,
    /// A node starts with a damaged block in its catalog.
    DamagedCatalog,
    /// Calls meet a damaged block in their leader's catalog.
    DamagedCatalogUnderCalls,
    /// A read-only token's call arrives at a node whose catalog is damaged.
    DamagedCatalogUnderReads,
    /// A schedule's tick meets a damaged block.
    DamageUnderSchedule,
    /// Blocks that nobody reads are damaged while the shards sleep.
    Scrub,
    /// Each replica of a shard has a damaged block.
    AllDamaged,
    /// SQL transactions, calls, timers, messages and schedules compete for the same databases.
    Contention,
    /// One user sends messages to hundreds of users in all shards.
    FanOut,
    /// Users' code crashes in a call, a query, a script, a timer and a schedule.
    Backstop,
    /// An operator looks for a hot key and a forgotten transaction, and kills what is in the way.
    Top,
    /// Puts arrive at 2, 5 and 10 times the rate that their shard can serve.
    OverloadOfPuts,
    /// The same with calls.
    OverloadOfCalls,
    /// The same with transactions across shards.
    OverloadOfTransfers,
    /// The same with puts of the Rust client, which holds back what cannot be served.
    OverloadOfOurClient,
    /// One user floods a shard, which others use, too.
    Flood,
    /// Random procedures run on one shard and on eight, with the same seeds.
    SameAnswers,
    /// The same with different seeds. This must fail.
    OtherSeeds,
    /// Calls across shards make keys from the time and from busy values, while clocks differ.
    TimeAcrossShards,
    /// Calls across shards set and read expiries, while one shard's clock is minutes ahead.
    ExpiryAcrossShards,
    /// Calls and messages read the time across shards, while one shard's clock is far ahead.
    TimeAfterJump,
    /// Each run of a call across shards takes more than its library's budget.
    BudgetAcrossShards,
    /// Many calls wait for the same users in other shards, also during failovers and splits.
    SharedGrants,
    /// Calls, `Transact` and Redis's commands read several shards, alone and beside writers.
    ReadsAcrossShards,
    /// The client and each node are killed at various moments of a deploy, while calls run.
    InterruptedDeploys,
    /// A new leader's catalog lacks the release that has migrated one of its databases.
    LaggingCatalog,
    /// Commands need keys that only a slow disk has.
    ColdCommands,
    /// Reads and a sweep for expiry need keys that only a slow disk has.
    ColdReads,
    /// A reader never gives its snapshot of the catalog back.
    LentSnapshot,
    /// Large Redis scripts and replies meet crashes of their leader, hand-overs and a split.
    LargeUnits,
    /// The deltas of large SQL changes are merged beside calls, a failover and a split.
    LargeSqlChanges,
    /// All disks are completely full for a while, and a flush fails on each.
    FullDisks,
    /// All nodes start on an earlier release's data, and lose power while they migrate it.
    Migration,
}

impl Scenario {
    /// Returns the settings of the scenario's cluster.
    fn settings(self) -> Settings {
        let mut settings = Settings::defaults();
        if matches!(self, Scenario::BrokenLinks | Scenario::SlowDisksAsleep) {
            settings.nodes = 5;
        }
        if matches!(
            self,
            Scenario::SameAnswers
                | Scenario::OtherSeeds
                | Scenario::LaggingCatalog
                | Scenario::ColdCommands
                | Scenario::ColdReads
                | Scenario::SharedGrants
                | Scenario::SortedMap
                | Scenario::Users
                | Scenario::Disconnects
                | Scenario::FullDisks
                | Scenario::Migration
        ) {
            settings.shards = 1;
        }
        if matches!(
            self,
            Scenario::GrowthInSize | Scenario::GrowthInLoad | Scenario::GrowthInNodes
        ) {
            settings.shards = ServerConfig::default().shards;
        }
        if matches!(self, Scenario::LargeUnits) {
            settings.shards = 1;
            settings.write_set_bytes = large_units::PART_BYTES;
            settings.call_reply_bytes = large_units::PART_BYTES;
        }
        if matches!(self, Scenario::LargeSqlChanges) {
            settings.shards = 1;
            settings.write_set_bytes = large_sql_changes::WRITE_SET_BYTES;
        }
        if matches!(self, Scenario::FullDisks) {
            settings.snapshot_log_entries = full_disks::ENTRIES_PER_FLUSH;
        }
        if matches!(self, Scenario::SlowFirstStart) {
            settings.late_nodes = 1;
            settings.nodes += settings.late_nodes;
        }
        if matches!(self, Scenario::GrowthInNodes) {
            settings.late_nodes = growth::LATE_NODES.len();
            settings.nodes += settings.late_nodes;
        }
        if matches!(
            self,
            Scenario::SlowDisksKill
                | Scenario::SlowDisksPowerCut
                | Scenario::SlowDisksStop
                | Scenario::SlowDisksAsleep
                | Scenario::SlowDisksColdStart
                | Scenario::SlowLinks
        ) {
            settings.shards = slow_elections::SHARDS;
        }
        if matches!(
            self,
            Scenario::Scrub
                | Scenario::AllDamaged
                | Scenario::DamageBesideSlowNode
                | Scenario::DamagedCatalog
        ) {
            settings.scrub_interval_seconds = damage::SCRUB_INTERVAL.as_secs();
        }
        settings
    }
}

/// Runs a scenario to its end.
pub(crate) fn run(scenario: Scenario, seed: u64, observer: &Observer) -> Outcome {
    let ended = Cluster::start(seed, scenario.settings(), observer).and_then(|cluster| {
        // The process ends after this run, so the nodes need not be dropped.
        let cluster = Box::leak(Box::new(cluster));
        match scenario {
            Scenario::Kill => fail_over(cluster, ENDED_OUTAGE_MAX, |cluster, leader| {
                cluster.kill(leader, false)
            }),
            Scenario::PowerCut => fail_over(cluster, SILENT_OUTAGE_MAX, |cluster, leader| {
                cluster.kill(leader, true)
            }),
            Scenario::Pause => fail_over(cluster, SILENT_OUTAGE_MAX, Cluster::pause),
            Scenario::Partition => partition(cluster),
            Scenario::RollingRestart => rolling_restart(cluster),
            Scenario::PlannedChanges => planned_changes::run(cluster),
            Scenario::GrowthInSize => growth::in_size(cluster),
            Scenario::GrowthInLoad => growth::in_load(cluster),
            Scenario::GrowthInNodes => growth::in_nodes(cluster),
            Scenario::Readiness => readiness::run(cluster),
            Scenario::Disconnects => disconnects::run(cluster),
            Scenario::Refusals => refusals::run(cluster),
            Scenario::SortedMap => sorted_map::run(cluster),
            Scenario::Users => users::run(cluster),
            Scenario::Drain => drain::run(cluster),
            Scenario::StopAll => stop_all(cluster),
            Scenario::StopLease => stop_lease::run(cluster),
            Scenario::StopLast => stop_last(cluster),
            Scenario::Minority => minority(cluster),
            Scenario::Idle => idle(cluster),
            Scenario::IdleWithoutNode => absences::run(cluster),
            Scenario::StaleNames => networks::stale_names(cluster),
            Scenario::UnreachableLeader => networks::unreachable_leader(cluster),
            Scenario::LeaderWithoutCatalog => networks::leader_without_catalog(cluster),
            Scenario::NoWayOut => networks::no_way_out(cluster),
            Scenario::BrokenLink => networks::broken_link(cluster),
            Scenario::BrokenLinks => networks::broken_links(cluster),
            Scenario::Distance => networks::distance(cluster),
            Scenario::SlowDisksKill => slow_elections::kill(cluster),
            Scenario::SlowDisksPowerCut => slow_elections::power_cut(cluster),
            Scenario::SlowDisksStop => slow_elections::stop(cluster),
            Scenario::SlowDisksAsleep => slow_elections::asleep(cluster),
            Scenario::SlowDisksColdStart => slow_elections::cold_start(cluster),
            Scenario::SlowFirstStart => slow_elections::first_start(cluster),
            Scenario::SlowLinks => slow_elections::slow_links(cluster),
            Scenario::SlowLeaderStops => slow_elections::slow_leader_stops(cluster),
            Scenario::OneSlowDisk => slow_nodes::one_slow_node(cluster, Sickness::SlowDisk),
            Scenario::OneStarvedNode => slow_nodes::one_slow_node(cluster, Sickness::Starved),
            Scenario::Relapses => slow_nodes::relapses(cluster),
            Scenario::AllStarved => slow_nodes::all_slow(cluster),
            Scenario::DamagedBlock => damage::met_by_readers(cluster),
            Scenario::DamageBesideSlowNode => damage::beside_a_slow_node(cluster),
            Scenario::DamagedCatalog => damage::in_the_catalog_at_a_start(cluster),
            Scenario::DamagedCatalogUnderCalls => damage::in_the_catalog_under_calls(cluster),
            Scenario::DamagedCatalogUnderReads => damage::in_the_catalog_under_reads(cluster),
            Scenario::DamageUnderSchedule => damage::met_by_a_schedule(cluster),
            Scenario::Scrub => damage::found_by_scrub(cluster),
            Scenario::AllDamaged => damage::in_all_replicas(cluster),
            Scenario::Contention => contention::run(cluster),
            Scenario::FanOut => fan_out::run(cluster),
            Scenario::Backstop => backstop::run(cluster),
            Scenario::Top => top::run(cluster),
            Scenario::OverloadOfPuts => overload::run(cluster, overload::Request::Put),
            Scenario::OverloadOfCalls => overload::run(cluster, overload::Request::Call),
            Scenario::OverloadOfTransfers => overload::run(cluster, overload::Request::Transfer),
            Scenario::OverloadOfOurClient => overload::through_our_client(cluster),
            Scenario::Flood => overload::flood(cluster),
            Scenario::SameAnswers => same_answers::run(cluster, seed, Seeds::Same, observer),
            Scenario::OtherSeeds => same_answers::run(cluster, seed, Seeds::Other, observer),
            Scenario::TimeAcrossShards => across_shards::time_goes_forwards(cluster),
            Scenario::ExpiryAcrossShards => across_shards::expiry_after_a_jump(cluster),
            Scenario::TimeAfterJump => across_shards::time_after_a_jump(cluster),
            Scenario::BudgetAcrossShards => across_shards::budget(cluster),
            Scenario::SharedGrants => shared_grants::run(cluster),
            Scenario::ReadsAcrossShards => lock_free_reads::run(cluster),
            Scenario::InterruptedDeploys => deploys::run(cluster),
            Scenario::LaggingCatalog => lagging_catalog::run(cluster),
            Scenario::ColdCommands => cold_commands::run(cluster),
            Scenario::ColdReads => cold_reads::run(cluster),
            Scenario::LentSnapshot => lent_snapshots::run(cluster),
            Scenario::LargeUnits => large_units::run(cluster, seed),
            Scenario::LargeSqlChanges => large_sql_changes::run(cluster),
            Scenario::FullDisks => full_disks::run(cluster),
            Scenario::Migration => migration::run(cluster, seed),
        }
    });
    Outcome {
        violation: ended.err().map(|violation| format!("{violation:#}")),
        ..Outcome::default()
    }
}

fn others(id: usize) -> Vec<usize> {
    NODES.into_iter().filter(|other| *other != id).collect()
}

/// Returns keys of [`SHARD`] that begin with `name`.
fn keys(cluster: &mut Cluster, name: &str, count: usize) -> Result<Vec<String>> {
    let client = cluster.client(1, PATIENCE)?;
    let status = cluster.block_on(async move { client.status().await })??;
    Ok(keys_of_shard(&status, SHARD, name, count))
}

/// Starts clients that read and write through these nodes, without retries, and lets them work for
/// a second.
fn load(cluster: &mut Cluster, ids: &[usize]) -> Result<Running> {
    let keys = keys(cluster, &format!("key{}", time::now().as_millis()), 16)?;
    let nodes = ids
        .iter()
        .map(|id| cluster.client(*id, Duration::from_secs(30)))
        .collect::<Result<_>>()?;
    let workload = Workload {
        clients: 8,
        keys,
        mix: Mix::GET_PUT,
        pause: Duration::from_millis(20),
    };
    let running = cluster.block_on(async move { workload.start(Access::Nodes(nodes)) })?;
    cluster.run_for(Duration::from_secs(1))?;
    Ok(running)
}

/// Lets the clients work for `bound` and a second more. Fails if they ever had no write
/// acknowledged for longer than `bound`.
fn check_outage(cluster: &mut Cluster, running: Running, bound: Duration) -> Result<()> {
    cluster.run_for(bound + Duration::from_secs(1))?;
    let (ended, history) = cluster.block_on(async move {
        let ended = running.recorder().elapsed();
        running
            .stop()
            .await
            .map(|recorder| (ended, recorder.history()))
    })??;

    // The end of the run counts as a moment, too, in case the writes have never resumed.
    let writes = history
        .values()
        .flatten()
        .filter(|event| event.is_acknowledged_write());
    let mut moments: Vec<Duration> = writes.map(|event| event.ended).chain([ended]).collect();
    moments.sort_unstable();
    let pauses = moments.windows(2).map(|pair| (pair[1] - pair[0], pair[0]));
    let (outage, outage_began) = pauses.max().context("no write was acknowledged")?;
    let outage_ended = outage_began + outage;

    if let Err(error) = cluster.check("writes resume", outage, bound) {
        let mut requests = Vec::new();
        for event in history.values().flatten() {
            if event.ended > outage_began && event.at < outage_ended {
                requests.push(format!("{event}, until {} ms", event.ended.as_millis()));
            }
        }
        return Err(error.context(format!(
            "these requests ran during the pause, counted from the clients' start:\n{}\n",
            requests.join("\n")
        )));
    }

    ensure!(
        matches!(check(&history), Verdict::Linearizable),
        "the history is not linearizable"
    );
    Ok(())
}

fn fail_over(
    cluster: &mut Cluster,
    bound: Duration,
    fault: impl FnOnce(&mut Cluster, usize),
) -> Result<()> {
    let leader = cluster.leader_of(SHARD)?;
    let running = load(cluster, &others(leader))?;
    fault(cluster, leader);
    check_outage(cluster, running, bound)
}

fn partition(cluster: &mut Cluster) -> Result<()> {
    let leader = cluster.leader_of(SHARD)?;
    fail_over(cluster, SILENT_OUTAGE_MAX, Cluster::isolate)?;
    check_refuses_in_time(cluster, leader)
}

/// Checks that a node without a majority answers a write and a read with an error, by their
/// deadline.
fn check_refuses_in_time(cluster: &mut Cluster, id: usize) -> Result<()> {
    let deadline = Duration::from_secs(3);
    let client = cluster.client(id, deadline)?;
    let began = time::now();
    let (put, get) = cluster.block_on(async move {
        tokio::join!(
            client.put("key", "never"),
            client.get("key", ReadConsistency::Linearizable)
        )
    })?;
    ensure!(
        put.is_err() && get.is_err(),
        "a minority answered: {put:?}, {get:?}"
    );
    cluster.check(
        "a minority refuses",
        time::now() - began,
        deadline + REFUSAL_DELAY_MAX,
    )
}

fn rolling_restart(cluster: &mut Cluster) -> Result<()> {
    for id in NODES {
        let running = load(cluster, &others(id))?;
        let early_elections = cluster.counter("cirrus_early_elections_total");
        cluster.stop(&[id], STOPS_WITHIN)?;
        check_outage(cluster, running, HANDOVER_OUTAGE_MAX)?;
        let has_handed_over = cluster.counter("cirrus_early_elections_total") == early_elections;
        ensure!(
            has_handed_over,
            "node {id} still led a shard when its process ended"
        );
        health::start_without_alarm(cluster, id)?;
    }
    // Clients of the stopping node itself must not delay it either.
    let _running = load(cluster, &NODES)?;
    cluster.stop(&[cluster.leader_of(SHARD)?], STOPS_WITHIN)
}

fn stop_all(cluster: &mut Cluster) -> Result<()> {
    let _running = load(cluster, &NODES)?;
    cluster.stop(&NODES, STOPS_WITHIN)
}

fn stop_last(cluster: &mut Cluster) -> Result<()> {
    let last = cluster.leader_of(SHARD)?;
    let _running = load(cluster, &[last])?;
    for id in others(last) {
        cluster.kill(id, false);
    }
    cluster.run_for(Duration::from_millis(200))?;
    cluster.stop(&[last], STOPS_WITHIN)
}

fn minority(cluster: &mut Cluster) -> Result<()> {
    // Each node leads one shard, so the survivor led one and followed in the others.
    for survivor in [1, 2] {
        for id in others(survivor) {
            cluster.kill(id, false);
        }
        let killed = time::now();
        check_refuses_in_time(cluster, survivor)?;
        let has_noticed = |cluster: &Cluster| {
            cluster
                .not_ready(survivor)
                .is_some_and(|why| why.starts_with("no shard has a leader"))
        };
        cluster.within(PATIENCE, "the survivor has no leaders", has_noticed)?;
        cluster.check(
            "the survivor says that it is alone",
            time::now() - killed,
            REPORTS_WITHIN,
        )?;

        // From now on, requests fail long before their deadline, because the node does not wait for
        // dead nodes.
        let client = cluster.client(survivor, Duration::from_secs(60))?;
        let began = time::now();
        cluster.block_on(async move {
            for key in 0..12 {
                let refused = client
                    .put(&format!("key-{key}"), "value")
                    .await
                    .err()
                    .context("a minority took a write")?;
                ensure!(reason(&refused) == Some(Reason::NoLeader), "{refused:?}");
            }
            Ok(())
        })??;
        cluster.check(
            "twelve writes are refused",
            time::now() - began,
            Duration::from_secs(2),
        )?;
        cluster.start_again(&others(survivor))?;
    }
    Ok(())
}

/// Whether all nodes run, and all their replicas sleep.
fn all_sleep(cluster: &Cluster) -> bool {
    all_sleep_on(cluster, &NODES)
}

/// Whether these nodes run, and all their replicas sleep.
fn all_sleep_on(cluster: &Cluster, ids: &[usize]) -> bool {
    for &id in ids {
        let Some(node) = cluster.node(id) else {
            return false;
        };
        let shards = node.replication().shards();
        if !shards.values().all(|shard| shard.is_asleep()) {
            return false;
        }
    }
    true
}

fn idle(cluster: &mut Cluster) -> Result<()> {
    cluster.within(Duration::from_secs(10), "all replicas sleep", all_sleep)?;
    // A refused pre-vote changes no term, so only the requests show a sleeping follower whose timer
    // still runs.
    let vote_requests = cluster.counter("cirrus_vote_requests_total");
    ensure!(vote_requests > 0, "the first elections were not counted");
    cluster.run_for(Duration::from_secs(60))?;
    let since = cluster.counter("cirrus_vote_requests_total") - vote_requests;
    ensure!(since == 0, "idle replicas asked for {since} votes");
    cluster.within(
        Duration::from_secs(5),
        "all replicas still sleep",
        all_sleep,
    )?;

    // The followers of a sleeping leader notice its silence as soon as those of one that is awake.
    let leader = cluster.leader_of(SHARD)?;
    let key = keys(cluster, "key", 1)?.concat();
    let client = cluster.client(others(leader)[0], PATIENCE)?;
    cluster.pause(leader);
    let began = time::now();
    cluster.block_on(async move { while client.put(&key, "value").await.is_err() {} })?;
    cluster.check(
        "a sleeping shard has replaced its silent leader",
        time::now() - began,
        SILENT_OUTAGE_MAX,
    )
}
