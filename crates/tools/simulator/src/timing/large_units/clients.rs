//! Producers add jobs to the sorted set `waiting`, takers move the due ones to the list `taken`,
//! and readers read both.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Result, ensure};
use cirrus_platform::Connector;
use cirrus_redis_commands::Reply;
use cirrus_tests::redis::RedisClient;
use cirrus_tests::wait::within;
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::{sleep, timeout};

use super::PART_BYTES;
use super::history::{History, JOB_BYTES, Job, Outcome, Reading};
use crate::network::address;
use crate::progress::PATIENCE;
use crate::time;
use crate::timing::cluster::NODES;

const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);

/// Puts its own number before its jobs, so that the list shows which takes have had an effect.
const TAKE: &str = "local due = redis.call('ZRANGEBYSCORE', 'waiting', 0, 0) \
                    redis.call('ZREMRANGEBYSCORE', 'waiting', 0, 0) \
                    redis.call('RPUSH', 'taken', 'take ' .. ARGV[1], unpack(due)) \
                    return due";
const READ: &str = "MULTI\nZRANGE waiting 0 -1\nLRANGE taken 0 -1\nEXEC";

#[derive(Clone, Copy)]
enum Role {
    Producer,
    Taker,
    Reader,
}

impl Role {
    fn draw_pause(self) -> Duration {
        Duration::from_millis(match self {
            Role::Producer => rand::random_range(10..100),
            // Meanwhile, enough jobs become due for several parts.
            Role::Taker => rand::random_range(3_000..10_000),
            Role::Reader => rand::random_range(500..4_000),
        })
    }
}

pub(super) struct Clients {
    connector: Connector,
    database: usize,
    history: RefCell<History>,
    tasks: RefCell<Vec<JoinHandle<Result<()>>>>,
    is_over: Cell<bool>,
}

impl Clients {
    pub(super) fn new(connector: Connector, database: usize) -> Clients {
        Clients {
            connector,
            database,
            history: RefCell::default(),
            tasks: RefCell::default(),
            is_over: Cell::new(false),
        }
    }

    /// Starts clients of each role on each node.
    pub(super) fn start(self: Rc<Self>) {
        for node_id in NODES {
            for role in [Role::Producer, Role::Producer, Role::Taker, Role::Reader] {
                let task = spawn_local(self.clone().keep_working(role, node_id));
                self.tasks.borrow_mut().push(task);
            }
        }
    }

    /// Whether a taker and a reader have each got a complete reply that no part could hold.
    pub(super) fn have_had_large_replies(&self) -> bool {
        let jobs_min = 2 * PART_BYTES / JOB_BYTES;
        self.history.borrow().has_replies_with(jobs_min)
    }

    /// Stops the clients, and checks all that they have seen against the final state.
    pub(super) async fn finish(&self) -> Result<()> {
        self.is_over.set(true);
        for task in self.tasks.take() {
            task.await??;
        }

        let began = time::now();
        let reply = within(PATIENCE / 2, "the final state is read", async || {
            let reply = self.call(1, READ).await?;
            ensure!(!matches!(reply, Reply::Error(_)), "{reply:?}");
            Ok(reply)
        })
        .await?;
        self.history.borrow().check(&Reading::parse(began, &reply)?)
    }

    /// Only fails if a reply is malformed.
    async fn keep_working(self: Rc<Self>, role: Role, node_id: usize) -> Result<()> {
        while !self.is_over.get() {
            match role {
                Role::Producer => self.add(node_id).await?,
                Role::Taker => self.take(node_id).await?,
                Role::Reader => self.read(node_id).await?,
            }
            sleep(role.draw_pause()).await;
        }
        Ok(())
    }

    async fn add(&self, node_id: usize) -> Result<()> {
        let job = self.history.borrow_mut().begin_add();
        let score = u8::from(!job.is_due());
        let command = format!("ZADD waiting {score} {}", job.member());

        let reply = self.attempt(node_id, &command).await;
        let is_repeated = matches!(reply, Some(Reply::Integer(0)));
        ensure!(!is_repeated, "{job:?} was added twice");
        self.history.borrow_mut().adds[job.0] = outcome_of(reply)?;
        Ok(())
    }

    async fn take(&self, node_id: usize) -> Result<()> {
        let number = self.history.borrow_mut().begin_take();
        // The producers are not held up for a key that is not named, so such a take runs again.
        let keys = if number.is_multiple_of(3) {
            "1 taken"
        } else {
            "2 taken waiting"
        };
        let command = format!("EVAL \"{TAKE}\" {keys} {number}");

        let reply = self.attempt(node_id, &command).await;
        self.history.borrow_mut().takes[number] = outcome_of(reply)?;
        Ok(())
    }

    async fn read(&self, node_id: usize) -> Result<()> {
        let began = time::now();
        if let Some(reply) = self.attempt(node_id, READ).await
            && !matches!(reply, Reply::Error(_))
        {
            let reading = Reading::parse(began, &reply)?;
            self.history.borrow_mut().readings.push(reading);
        }
        Ok(())
    }

    /// Returns `None` if no complete reply arrives.
    async fn attempt(&self, node_id: usize, commands: &str) -> Option<Reply> {
        let answer = timeout(ATTEMPT_TIMEOUT, self.call(node_id, commands)).await;
        answer.ok()?.ok()
    }

    async fn call(&self, node_id: usize, commands: &str) -> Result<Reply> {
        let stream = self.connector.connect(&address(node_id)).await?;
        let mut client = RedisClient::new(Box::new(stream));
        let select = format!("SELECT {}", self.database);
        client.expect(&select, "OK").await?;
        client.call(commands).await
    }
}

fn outcome_of(reply: Option<Reply>) -> Result<Outcome> {
    Ok(match reply {
        None => Outcome::Unknown,
        Some(Reply::Error(error)) => Outcome::Refused(error),
        Some(reply) => Outcome::Acknowledged {
            at: time::now(),
            returned: Job::parse_all(&reply)?,
        },
    })
}
