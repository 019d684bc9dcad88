//! The kinds of writers, and the users and databases that they share.

use std::fmt;

use anyhow::{Context as _, Result};
use cirrus_proto::v1::StatusResponse;
use cirrus_tests::shards::keys_of_shard;
use rand::seq::SliceRandom as _;

/// How a write reaches its databases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Method {
    Transaction,
    Execute,
    Call,
    CallAfterRead,
    Timer,
    Message,
    Schedule,
}

/// A database with the table `log`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Target {
    pub(super) user: String,
    dbname: &'static str,
}

impl Target {
    pub(super) fn database(&self, client: &cirrus_client::Client) -> cirrus_client::sql::Database {
        client.database(&self.user, self.dbname)
    }
}

impl fmt::Display for Target {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.user, self.dbname)
    }
}

/// Adds one row to each of its targets, in their order.
#[derive(Clone, Debug)]
pub(crate) struct Writer {
    /// Names the kind of writer in reports.
    pub(super) kind: &'static str,
    pub(crate) method: Method,
    /// The key of its call.
    pub(super) caller: String,
    pub(super) targets: Vec<Target>,
}

impl Writer {
    /// Returns a writer of one database, on behalf of that database's user.
    pub(super) fn of_one(method: Method, target: &Target) -> Writer {
        let kind = match method {
            Method::Transaction => "a transaction",
            Method::Execute => "an Execute",
            Method::Call | Method::CallAfterRead => "a call",
            Method::Timer => "a timer",
            Method::Message => "a message",
            Method::Schedule => "a tick",
        };
        Writer {
            kind,
            method,
            caller: target.user.clone(),
            targets: vec![target.clone()],
        }
    }

    /// Returns the targets as the library takes them.
    pub(super) fn targets_argument(&self) -> String {
        let names: Vec<String> = self.targets.iter().map(Target::to_string).collect();
        names.join(" ")
    }
}

/// The databases. They are spread over three shards, or over as many as there are.
pub(super) struct Layout {
    /// Two databases of one user in the first shard.
    pub(super) own: Target,
    sibling: Target,
    /// The database of another user in that shard. It is never busy.
    pub(super) neighbour: Target,
    in_second_shard: Target,
    in_third_shard: Target,
    /// A user in the second shard who has no database.
    outsider: String,
}

impl Layout {
    /// Chooses users whose names begin with `prefix`.
    pub(super) fn draw(status: &StatusResponse, prefix: &str) -> Result<Layout> {
        let data_shards = status.shards.iter().filter(|shard| !shard.slots.is_empty());
        let mut shard_ids: Vec<u32> = data_shards.map(|shard| shard.shard_id).collect();
        shard_ids.shuffle(&mut rand::rng());

        let user = |name: &str, shard_index: usize| {
            let shard_id = shard_ids
                .iter()
                .cycle()
                .nth(shard_index)
                .context("there is no data shard")?;
            keys_of_shard(status, *shard_id, &format!("{prefix}-{name}"), 1)
                .pop()
                .context("a shard has no keys")
        };
        Ok(Layout {
            own: Target {
                user: user("ada", 0)?,
                dbname: "first",
            },
            sibling: Target {
                user: user("ada", 0)?,
                dbname: "second",
            },
            neighbour: Target {
                user: user("bob", 0)?,
                dbname: "first",
            },
            in_second_shard: Target {
                user: user("cyd", 1)?,
                dbname: "first",
            },
            in_third_shard: Target {
                user: user("dee", 2)?,
                dbname: "first",
            },
            outsider: user("eve", 1)?,
        })
    }

    /// Returns the databases on which transactions run back to back.
    pub(super) fn busy(&self) -> [&Target; 4] {
        [
            &self.own,
            &self.sibling,
            &self.in_second_shard,
            &self.in_third_shard,
        ]
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &Target> {
        self.busy().into_iter().chain([&self.neighbour])
    }

    /// Returns a writer of each kind, in a random order. Each has its own order of targets, which
    /// invites deadlocks.
    pub(super) fn draw_writers(&self) -> Vec<Writer> {
        let writer = |kind, method, caller: &str, targets: &[&Target]| {
            let mut targets: Vec<Target> = targets.iter().copied().cloned().collect();
            targets.shuffle(&mut rand::rng());
            Writer {
                kind,
                method,
                caller: caller.to_owned(),
                targets,
            }
        };
        let owner = &self.own.user;
        let remote = if rand::random() {
            &self.outsider
        } else {
            &self.in_second_shard.user
        };
        let one = [&self.own];
        let both = [&self.own, &self.sibling];
        let two_shards = [&self.own, &self.in_second_shard];
        let three_shards = [&self.sibling, &self.in_second_shard, &self.in_third_shard];

        let mut writers = vec![
            Writer::of_one(Method::Execute, &self.own),
            Writer::of_one(Method::Call, &self.sibling),
            Writer::of_one(Method::Timer, &self.own),
            Writer::of_one(Method::Schedule, &self.sibling),
            writer("a call with two databases", Method::Call, owner, &both),
            writer("a timer with two databases", Method::Timer, owner, &both),
            writer("a tick with two databases", Method::Schedule, owner, &both),
            writer(
                "a call with a key and then a database of another shard",
                Method::CallAfterRead,
                remote,
                &one,
            ),
            writer(
                "a call with a key and then two databases of another shard",
                Method::CallAfterRead,
                remote,
                &both,
            ),
            writer(
                "a call with databases in two shards",
                Method::Call,
                remote,
                &two_shards,
            ),
            writer(
                "a call with databases in three shards",
                Method::Call,
                owner,
                &three_shards,
            ),
            writer(
                "a message from another shard",
                Method::Message,
                remote,
                &one,
            ),
        ];
        writers.shuffle(&mut rand::rng());
        writers
    }
}
