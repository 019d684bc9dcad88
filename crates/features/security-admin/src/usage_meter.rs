//! Measures what users have stored in the shards that this node leads.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cirrus_platform::tasks::{Cadence, Next, Task};
use cirrus_platform::threads;
use cirrus_proto::Failure;
use cirrus_proto::v1::Usage;
use cirrus_replication::Shard;
use cirrus_routing::RequestPath;
use tokio::time::Instant;

/// A shard is measured again after this many times as long as measuring took: for quotas, and for a
/// request or after a change of the quotas.
const ROUTINE_PAUSE_FACTOR: u32 = 200;
const URGENT_PAUSE_FACTOR: u32 = 10;
const ROUTINE_PAUSE_MIN: Duration = Duration::from_secs(30);
/// Number of users that are reported for each measure.
const TOP: usize = 20;

/// A shard's last measurement.
struct Measured {
    term: u64,
    /// The version of the quotas. Writes are only counted while the user has a quota.
    version: u64,
    at: Instant,
    took: Duration,
    /// False if only the users with quotas were measured.
    has_all_users: bool,
}

/// Keeps the largest, the busiest, and the most refused users.
pub(crate) fn top(mut users: Vec<Usage>) -> Vec<Usage> {
    let measures: [fn(&Usage) -> f64; 4] = [
        |user| user.stored_bytes as f64,
        |user| user.cpu_percent,
        |user| user.requests_per_second,
        |user| user.refused_per_second,
    ];
    let mut top_users = Vec::new();
    for measure in measures {
        users.sort_by(|a, b| measure(b).total_cmp(&measure(a)));
        let count = users
            .iter()
            .take(TOP)
            .take_while(|user| measure(user) > 0.0)
            .count();
        top_users.extend(users.drain(..count));
    }
    top_users
}

pub(crate) fn add(sums: &mut BTreeMap<Bytes, Usage>, more: &Usage) {
    let sum = sums.entry(more.user.clone()).or_insert_with(|| Usage {
        user: more.user.clone(),
        ..Usage::default()
    });
    sum.stored_bytes += more.stored_bytes;
    sum.requests_per_second += more.requests_per_second;
    sum.cpu_percent += more.cpu_percent;
    sum.refused_per_second += more.refused_per_second;
}

/// Measures users' resource usage on this node.
pub(crate) struct UsageMeter {
    path: RequestPath,
    measured: tokio::sync::Mutex<HashMap<u32, Measured>>,
}

impl UsageMeter {
    pub(crate) fn new(path: &RequestPath) -> Arc<Self> {
        Arc::new(UsageMeter {
            path: path.clone(),
            measured: tokio::sync::Mutex::default(),
        })
    }

    /// Measures the shards that this node leads, unless it has done so recently. `is_asked` says
    /// whether a request waits for the result.
    async fn measure_shards(&self, is_asked: bool) -> Result<(), Failure> {
        let mut measured = self.measured.lock().await;
        let mut shards = self.path.replication.shards();
        // The users of a new shard are not known until the map has its split.
        let shard_ids = 1..=self.path.router.shard_count();
        shards.retain(|shard_id, shard| shard_ids.contains(shard_id) && shard.leads());
        self.path
            .evaluators
            .stored()
            .retain(|shard_id| shards.contains_key(&shard_id));
        measured.retain(|shard_id, last| {
            shards
                .get(shard_id)
                .is_some_and(|shard| shard.term() == last.term)
        });
        let policy = Arc::clone(&self.path.evaluators.rights().policy());
        let version = policy.stored().version;
        for (shard_id, shard) in shards {
            let is_recent = |last: &Measured| {
                let pause = if is_asked || last.version != version {
                    last.took * URGENT_PAUSE_FACTOR
                } else {
                    (last.took * ROUTINE_PAUSE_FACTOR).max(ROUTINE_PAUSE_MIN)
                };
                last.at.elapsed() < pause && (last.has_all_users || !is_asked)
            };
            if !measured.get(&shard_id).is_some_and(is_recent) {
                let only_users = if is_asked {
                    None
                } else {
                    policy.users_with_byte_quotas()
                };
                let term = shard.term();
                let began = Instant::now();
                match &only_users {
                    Some(users) => self.measure_users(shard, users.clone()).await?,
                    None => self.measure_all_users(shard).await?,
                }
                measured.insert(
                    shard_id,
                    Measured {
                        term,
                        version,
                        at: Instant::now(),
                        took: began.elapsed(),
                        has_all_users: only_users.is_none(),
                    },
                );
            }
        }
        Ok(())
    }

    async fn measure_all_users(&self, shard: Arc<Shard>) -> Result<(), Failure> {
        let evaluators = self.path.evaluators.clone();
        let measuring = threads::spawn_blocking(move || evaluators.stored().measure(&shard));
        measuring.await?
    }

    /// Measures those of the users who may have data in the shard.
    async fn measure_users(&self, shard: Arc<Shard>, mut users: Vec<Bytes>) -> Result<(), Failure> {
        let map = self.path.router.shard_map()?;
        // A name with a closing brace has its key in one slot, and its databases in another.
        users.retain(|user| {
            map.shard_of(user) == shard.id() || map.shard_of_user(user) == shard.id()
        });
        if users.is_empty() {
            return Ok(());
        }

        let evaluators = self.path.evaluators.clone();
        let measuring =
            threads::spawn_blocking(move || evaluators.stored().measure_users(&shard, &users));
        measuring.await?
    }

    /// Measures a user, if this node leads its shard.
    async fn measure_one_user(&self, user: &[u8]) -> Result<(), Failure> {
        let _one_at_a_time = self.measured.lock().await;
        let shard_id = self.path.router.shard_of_user(user)?;
        match self.path.replication.shard(shard_id) {
            Some(shard) if shard.leads() => {
                self.measure_users(shard, vec![Bytes::copy_from_slice(user)])
                    .await
            }
            // Only the leader may report the user's bytes.
            _ => {
                self.path
                    .evaluators
                    .stored()
                    .retain(|other_id| other_id != shard_id);
                Ok(())
            }
        }
    }

    /// Returns one user's resource usage on this node, or that of the top users if `only_user` is
    /// empty.
    pub(crate) async fn local_usage(&self, only_user: &[u8]) -> Result<Vec<Usage>, Failure> {
        if only_user.is_empty() {
            self.measure_shards(true).await?;
        } else {
            self.measure_one_user(only_user).await?;
        }
        let map = self.path.router.shard_map()?;
        let is_wanted = |user: &[u8]| only_user.is_empty() || user == only_user;

        let mut active = BTreeMap::new();
        for usage in self.path.evaluators.shares().usage() {
            if is_wanted(&usage.user) {
                add(&mut active, &usage);
            }
        }

        // Of the idle users, only the largest can be among the top. The heap drops its smallest.
        let mut largest_idle = BinaryHeap::new();
        let stored = self.path.evaluators.stored();
        stored.visit(|shard_id, user, stored_bytes| {
            // After a split, both shards have the data for a while.
            if !is_wanted(user) || map.shard_of_user(user) != shard_id {
                return;
            }
            match active.get_mut(user) {
                Some(usage) => usage.stored_bytes = stored_bytes,
                None => largest_idle.push(Reverse((stored_bytes, user.clone()))),
            }
            if largest_idle.len() > TOP {
                largest_idle.pop();
            }
        });

        let mut users: Vec<Usage> = active.into_values().collect();
        for Reverse((stored_bytes, user)) in largest_idle {
            users.push(Usage {
                user,
                stored_bytes,
                ..Usage::default()
            });
        }
        Ok(top(users))
    }
}

/// Measures the shards while any quota needs it.
pub(crate) struct Measuring(pub(crate) Arc<UsageMeter>);

impl Task for Measuring {
    const NAME: &str = "measuring what users have stored";
    const CADENCE: Cadence = Cadence::every_ms(1000);

    async fn run(&mut self) -> Result<Next, Failure> {
        if self.0.path.evaluators.rights().policy().has_byte_quotas() {
            self.0.measure_shards(false).await?;
        }
        Ok(Next::Period)
    }
}
