//! Checks that a procedure means the same wherever its keys lie.
//!
//! Random procedures over keys, SQL, collections, time and chance run one after the other, first in
//! a cluster with one shard, and then in one with eight. Redis's scripts and transactions run
//! between them. Each request gets the same seed in both clusters. All answers, and the data at the
//! end, must be equal.

mod grammar;
mod procedures;
mod redis_units;

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use cirrus_platform::chance::{self, Seed};
use cirrus_tests::node_client::NodeClient;

use self::grammar::{USERS, user};
use self::procedures::{LIBRARY_NAME, Procedure, Trigger};
use self::redis_units::Unit;
use super::cluster::Cluster;
use crate::host::Settings;
use crate::observer::Observer;
use crate::progress::PATIENCE;
use crate::randomness::Dice;

const MANY_SHARDS: u32 = 8;
const PROCEDURES: usize = 40;
const CALLS: usize = 80;
/// One of Redis's scripts and one of its transactions follow after this many calls.
const CALLS_PER_REDIS_UNIT: usize = 5;
const RECEIPT_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// What the seeds of a request are made of.
#[derive(Clone, Copy, Default)]
struct NextSeed {
    series: u64,
    request: u64,
    /// How many seeds were drawn during the request. A node that draws again gets another one, as
    /// it would in a real process.
    drawn: u64,
}

thread_local! {
    static NEXT_SEED: Cell<NextSeed> = Cell::default();
}

fn next_seed() -> Seed {
    let next = NEXT_SEED.get();
    NEXT_SEED.set(NextSeed {
        drawn: next.drawn + 1,
        ..next
    });

    let mut bytes = [0; 32];
    bytes[..8].copy_from_slice(&next.series.to_be_bytes());
    bytes[8..16].copy_from_slice(&next.request.to_be_bytes());
    bytes[16..24].copy_from_slice(&next.drawn.to_be_bytes());
    Seed::from_bytes(bytes)
}

/// Which seeds the second cluster's requests get.
#[derive(Clone, Copy)]
pub(super) enum Seeds {
    Same,
    /// The check must then fail, which shows that it can.
    Other,
}

/// What both clusters get.
#[derive(Clone)]
enum Request {
    Call(Call),
    Redis(Unit),
}

impl Request {
    async fn send(self, client: NodeClient) -> Result<String> {
        match self {
            Request::Call(call) => call.send(client).await,
            Request::Redis(unit) => unit.send(client).await,
        }
    }

    fn describe(&self) -> String {
        match self {
            Request::Call(call) => call.describe(),
            Request::Redis(unit) => unit.describe(),
        }
    }
}

/// A call of a procedure.
#[derive(Clone)]
struct Call {
    function: String,
    key: String,
    arguments: Vec<String>,
    /// If the call starts a handler: the key in which that stores its answer.
    receipt: Option<String>,
    /// For the report: the generated code that runs, if any.
    source: String,
}

impl Call {
    fn new(function: &str, key: String) -> Call {
        Call {
            function: function.to_owned(),
            key,
            arguments: Vec::new(),
            receipt: None,
            source: String::new(),
        }
    }

    /// Returns a call that runs a procedure for random users.
    fn draw(dice: &mut Dice, procedure: &Procedure, receipt: String) -> Call {
        let function = match procedure.trigger {
            Trigger::Call | Trigger::ReadOnlyCall => procedure.name.as_str(),
            Trigger::Message => "post",
            Trigger::Timer => "arm",
        };
        let mut call = Call::new(function, user(dice.within(0..=USERS - 1)));
        call.source = procedure.source.clone();

        if matches!(procedure.trigger, Trigger::Message | Trigger::Timer) {
            let handler = format!("{LIBRARY_NAME}.{}", procedure.name);
            let receiver = user(dice.within(0..=USERS - 1));
            call.arguments = vec![handler, receiver, receipt.clone()];
            call.receipt = Some(receipt);
        }
        call
    }

    /// Sends the call. Returns its result or that of its handler, or the procedure's own error.
    async fn send(self, client: NodeClient) -> Result<String> {
        let procedure = format!("{LIBRARY_NAME}.{}", self.function);
        let arguments: Vec<&str> = self.arguments.iter().map(String::as_str).collect();
        let result = match client.call(&procedure, &self.key, &arguments).await {
            Ok(result) => result,
            Err(status) if status.message().contains("gave up after") => {
                return Ok(status.message().to_owned());
            }
            Err(status) => bail!("{:?}: {}", status.code(), status.message()),
        };

        let Some(receipt) = &self.receipt else {
            return Ok(String::from_utf8(result)?);
        };
        loop {
            tokio::time::sleep(RECEIPT_POLL_INTERVAL).await;
            if let Some(answer) = client.value(receipt).await? {
                return Ok(String::from_utf8(answer)?);
            }
        }
    }

    fn describe(&self) -> String {
        let Call {
            function,
            key,
            arguments,
            source,
            ..
        } = self;
        format!("{function} for {key} with {arguments:?}{source}")
    }
}

/// A library, and the requests that create the users, run its procedures, and read all data.
struct Plan {
    library: String,
    requests: Vec<Request>,
}

impl Plan {
    fn draw(seed: u64) -> Plan {
        let mut dice = Dice::new(seed, "procedures");
        let mut procedures = Vec::new();
        for number in 0..PROCEDURES {
            procedures.push(Procedure::draw(&mut dice, format!("p{number}")));
        }

        let mut requests = Vec::new();
        for number in 0..USERS {
            requests.push(Request::Call(Call::new("set_up", user(number))));
        }
        for number in 0..CALLS {
            let procedure = &procedures[number % PROCEDURES];
            let receipt = format!("receipt-{number}");
            requests.push(Request::Call(Call::draw(&mut dice, procedure, receipt)));

            if number.is_multiple_of(CALLS_PER_REDIS_UNIT) {
                requests.push(Request::Redis(Unit::draw_script(&mut dice)));
                requests.push(Request::Redis(Unit::draw_transaction(&mut dice)));
            }
        }
        for number in 0..USERS {
            requests.push(Request::Call(Call::new("dump", user(number))));
        }
        requests.push(Request::Call(Call::new("dump_created", user(0))));

        Plan {
            library: procedures::library(&procedures),
            requests,
        }
    }

    /// Sends all requests to a cluster, with a series of seeds, and returns their answers.
    fn run(&self, cluster: &mut Cluster, series: u64) -> Result<Vec<String>> {
        let client = cluster.client(1, PATIENCE)?;
        let uploader = client.clone();
        let library = self.library.clone();
        cluster.block_on(async move { uploader.upload(LIBRARY_NAME, library).await })??;

        let mut answers = Vec::new();
        for (number, request) in self.requests.iter().enumerate() {
            NEXT_SEED.set(NextSeed {
                series,
                request: number as u64,
                drawn: 0,
            });
            let answer = cluster
                .block_on(request.clone().send(client.clone()))
                .and_then(|answer| answer)
                .with_context(|| format!("request {number} failed: {}", request.describe()))?;
            answers.push(answer);
        }
        Ok(answers)
    }
}

/// Runs the procedures of a seed on `one_shard`, and compares that with a cluster of eight.
pub(super) fn run(
    one_shard: &mut Cluster,
    seed: u64,
    seeds: Seeds,
    observer: &Observer,
) -> Result<()> {
    chance::simulate(next_seed);
    let plan = Plan::draw(seed);
    let expected = plan.run(one_shard, seed).context("on one shard")?;

    let mut settings = Settings::defaults();
    settings.shards = MANY_SHARDS;
    // The process ends after this run, so the nodes need not be dropped.
    let many_shards = Box::leak(Box::new(Cluster::start(seed, settings, observer)?));
    let series = match seeds {
        Seeds::Same => seed,
        Seeds::Other => !seed,
    };
    let actual = plan.run(many_shards, series).context("on eight shards")?;

    for (number, request) in plan.requests.iter().enumerate() {
        ensure!(
            actual[number] == expected[number],
            "the answers to request {number} differ: {}\none shard:    {}\neight shards: {}",
            request.describe(),
            expected[number],
            actual[number],
        );
    }

    let transactions = many_shards.counter("cirrus_transactions_total")
        + many_shards.counter("cirrus_lock_free_reads_total");
    many_shards.note(&format!(
        "{} answers are equal, and {transactions} requests needed several shards",
        actual.len()
    ));
    ensure!(
        transactions >= CALLS as u64 / 2,
        "only {transactions} requests needed several shards"
    );
    Ok(())
}
