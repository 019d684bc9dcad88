//! Calls that wait for the same user in another shard share its lock. Each draws that user's next
//! ticket, so a write that is lost, repeated or applied out of order shows in the numbers.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use cirrus_client::{CallOptions, Client, ClientConfig};
use cirrus_proto::Reason;
use futures::future::try_join_all;
use tokio::sync::oneshot;

use super::cluster::{Cluster, NODES};
use super::planned_changes::split_into;
use crate::progress::PATIENCE;

/// Only the last ticket has a key. See [`TWISTS`] for `twist`.
const LIBRARY: &str = r#"
function draw(caller, owner, twist)
    local number = kv.incr(owner)
    local last = kv.get(`\{{owner}}/{number - 1}`)
    kv.delete(`\{{owner}}/{number - 1}`)
    kv.put(`\{{owner}}/{number}`, caller)
    kv.incr(`\{{caller}}drawn`)
    if twist == "looks ahead" then
        assert(not kv.get(`\{{owner}}/{number + 1}`), "a later ticket exists")
    elseif twist == "wins" then
        sql.exec({ user = owner, dbname = "prizes" }, "INSERT INTO won VALUES (?)", number)
    end
    assert(twist ~= "fails", "sold out")
    return if last or number == 1 then number else 0
end

function count_tickets(owner)
    return #kv.scan(`\{{owner}}/`)
end
"#;

/// The first is in shard 1, and the others in shard 2. With four shards, each has its own.
const USERS: [&str; 3] = ["bar", "foo", "a"];
/// A call may fail after its writes, read a key that it cannot have fetched before its turn, or
/// write the owner's database.
const TWISTS: [&str; 3] = ["fails", "looks ahead", "wins"];
const TWIST_ONE_IN: u32 = 5;

const CROWD: usize = 16;
/// Without shared grants, the crowd would draw no more tickets than one client.
const CROWD_GAIN_MIN: usize = 4;
const CLIENTS_OF_A_PAIR: usize = 3;
const PHASE: Duration = Duration::from_secs(3);

/// Indexes into [`USERS`].
#[derive(Clone, Copy)]
struct Pair {
    caller: usize,
    owner: usize,
}

struct Lottery {
    client: Client,
    is_open: Cell<bool>,
    has_twists: Cell<bool>,
    wins: Cell<usize>,
    /// The numbers that were drawn, for each owner.
    tickets: RefCell<[Vec<i64>; USERS.len()]>,
}

pub(super) fn run(cluster: &mut Cluster) -> Result<()> {
    // Each request outlasts the faults, so that its outcome is known.
    let config = ClientConfig {
        timeout: PATIENCE,
        ..cluster.client_config()
    };
    let client = cluster.block_on(Client::connect(config))??;
    cluster.block_on(split_into(client.clone(), 2))??;
    let lottery = Rc::new(cluster.block_on(Lottery::create(client))??);

    let alone = count_draws(cluster, &lottery, 1)?;
    let together = count_draws(cluster, &lottery, CROWD)?;
    let gain = format!("{CROWD} clients have drawn {together} tickets, and one client {alone}");
    cluster.note(&gain);
    ensure!(together >= CROWD_GAIN_MIN * alone, "{gain}");

    draw_through_faults(cluster, &lottery)?;
    cluster.block_on(async move { lottery.check().await })?
}

/// Returns how many tickets so many clients draw from one owner in one phase.
fn count_draws(cluster: &mut Cluster, lottery: &Rc<Lottery>, clients: usize) -> Result<usize> {
    let pair = Pair {
        caller: 0,
        owner: 1,
    };
    let count = || lottery.tickets.borrow()[pair.owner].len();
    let count_before = count();

    let drawing = lottery.open(cluster, vec![pair; clients]);
    cluster.run_for(PHASE)?;
    let drawn = count() - count_before;
    lottery.close(cluster, drawing)?;
    Ok(drawn)
}

/// All users draw from each other and from themselves, while nodes lose power and shards are split.
fn draw_through_faults(cluster: &mut Cluster, lottery: &Rc<Lottery>) -> Result<()> {
    let mut pairs = Vec::new();
    for caller in 0..USERS.len() {
        for owner in 0..USERS.len() {
            pairs.extend([Pair { caller, owner }; CLIENTS_OF_A_PAIR]);
        }
    }

    lottery.has_twists.set(true);
    let drawing = lottery.open(cluster, pairs);
    for node in NODES {
        cluster.run_for(PHASE)?;
        cluster.kill(node, true);
        cluster.run_for(PHASE)?;
        cluster.start_again(&[node])?;
    }
    cluster.block_on(split_into(lottery.client.clone(), 4))??;
    cluster.run_for(PHASE)?;
    lottery.close(cluster, drawing)
}

type Drawing = oneshot::Receiver<Result<Vec<()>>>;

impl Lottery {
    async fn create(client: Client) -> Result<Lottery> {
        client.admin().upload_library("lottery", LIBRARY).await?;
        for user in USERS {
            let prizes = client.database(user, "prizes");
            prizes.execute("CREATE TABLE won (number)", ()).await?;
        }
        Ok(Lottery {
            client,
            is_open: Cell::new(false),
            has_twists: Cell::new(false),
            wins: Cell::new(0),
            tickets: RefCell::default(),
        })
    }

    /// Starts a client for each pair.
    fn open(self: &Rc<Self>, cluster: &mut Cluster, pairs: Vec<Pair>) -> Drawing {
        self.is_open.set(true);
        let lottery = self.clone();
        cluster.spawn(async move {
            try_join_all(pairs.into_iter().map(|pair| lottery.keep_drawing(pair))).await
        })
    }

    fn close(&self, cluster: &mut Cluster, drawing: Drawing) -> Result<()> {
        self.is_open.set(false);
        cluster.block_on(drawing)???;
        Ok(())
    }

    async fn keep_drawing(&self, pair: Pair) -> Result<()> {
        while self.is_open.get() {
            let mut twist = "none";
            if self.has_twists.get() && rand::random_ratio(1, TWIST_ONE_IN) {
                twist = TWISTS[rand::random_range(0..TWISTS.len())];
            }
            let keys = CallOptions::new().also_key(USERS[pair.owner]);
            let caller = USERS[pair.caller];
            let drawn = self.client.call_with("lottery.draw", caller, [twist], keys);

            match drawn.await {
                Err(error)
                    if twist == "fails" && error.reason() == Some(Reason::ProcedureFailed) => {}
                drawn => {
                    let number = drawn?.as_i64().context("a ticket's number")?;
                    self.tickets.borrow_mut()[pair.owner].push(number);
                    self.wins.update(|wins| wins + usize::from(twist == "wins"));
                }
            }
        }
        Ok(())
    }

    async fn check(&self) -> Result<()> {
        let mut prize_count = 0;
        for (owner, mut numbers) in USERS.into_iter().zip(self.tickets.take()) {
            numbers.sort_unstable();
            let wrong = numbers.iter().zip(1..).find(|(drawn, due)| *drawn != due);
            ensure!(wrong.is_none(), "{owner} has (drawn, due) = {wrong:?}");

            let count = numbers.len();
            let stored = self.client.get(owner).await?;
            let expected = Some(count.to_string().into());
            ensure!(stored == expected, "{owner} has {stored:?} after {count}");

            let kept = self.client.call("lottery.count_tickets", owner, ()).await?;
            ensure!(kept.as_i64() == Some(1), "{owner} keeps {kept:?} tickets");

            let prizes = self.client.database(owner, "prizes");
            prize_count += prizes.query("SELECT number FROM won", ()).await?.len();
        }

        let wins = self.wins.get();
        ensure!(prize_count == wins, "{prize_count} prizes for {wins} wins");
        Ok(())
    }
}
