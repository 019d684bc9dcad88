//! A backend with one shard in memory.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, UNIX_EPOCH};

use cirrus_gateway::drain::Drain;
use cirrus_kv::key_counts::{Selection, Tally};
use cirrus_kv::staged_changes::ReadSet;
use cirrus_kv::{AnyKey, MemoryShard, MemoryView, ShardHead, Transaction, Value};
use cirrus_limiter::{Limiter, Tenant};
use cirrus_lua_redis::Interpreter;
use cirrus_proto::internal::v1::redis_commit::Step;
use cirrus_proto::internal::v1::{
    Caller, CountKeys, KeyCount, RedisCommit, RedisExecute, RedisFinish, RedisPeerRequest,
    RedisReplyRequest,
};
use cirrus_proto::limits::Limits;
use cirrus_proto::routing::routing_key;
use cirrus_proto::{Failure, Reason, v1};
use cirrus_redis::{AbsentNodes, Backend, Login, RedisAnswers, Service, Settings};
use cirrus_redis_commands::{RunMode, Runner, Unsupervised, large};
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::Instant;

#[derive(Default)]
struct Shard {
    memory: MemoryShard,
    runner: Runner<Interpreter>,
    has_evaluated: bool,
    large_replies: BTreeMap<u64, (large::Replies, MemoryView)>,
    watchers: Vec<(bytes::Bytes, mpsc::UnboundedSender<Vec<v1::ChangedKey>>)>,
}

type Response = Result<v1::RedisExecuteResponse, Failure>;

impl Shard {
    fn evaluate(
        &mut self,
        command: impl FnOnce(&mut Runner<Interpreter>, &mut Transaction<'_>) -> Response,
    ) -> Response {
        let Shard {
            memory,
            runner,
            has_evaluated,
            watchers,
            ..
        } = self;

        let mut transaction = memory.begin();
        let start = transaction.savepoint();
        // A real shard only creates its runner during the first Redis command.
        if *has_evaluated {
            runner.begin_command(&transaction);
        }
        *has_evaluated = true;
        let response = command(runner, &mut transaction)?;
        runner.end_command(&transaction, start);

        let written = transaction.values_written_after(start)?;
        watchers.retain(|(prefix, watcher)| {
            let own = written
                .iter()
                .filter(|(key, _)| key.starts_with(prefix))
                .cloned();
            let keys = own.map(|(key, value)| v1::ChangedKey {
                removed: value.is_none(),
                pair: Some(pair(&key, value.unwrap_or_default())),
            });
            watcher.send(keys.collect()).is_ok()
        });

        let (effects, head) = transaction.finish();
        memory.apply(effects, head);
        Ok(response)
    }

    /// Takes all steps of a large unit at once.
    fn serve_large(&mut self, request: &RedisExecute) -> Result<v1::RedisResult, Failure> {
        let limits = Limits::DEFAULT;
        let head = self.memory.head;
        let reads = ReadSet::new(&self.memory.view, head.clock_ms);
        let mut transaction = Transaction::new(&reads, head, &large::limits(&limits));
        let answer = Runner::<Interpreter>::default().run_large(
            request,
            &mut transaction,
            &AnyKey,
            &Unsupervised,
        );
        let large::Outcome { answer, change } = large::Outcome::new(
            routing_key(&request.key),
            answer,
            transaction,
            &reads,
            &limits,
        )?;
        if let (Some(part), Some(replies)) = (answer.result.next_part, answer.replies) {
            self.large_replies
                .insert(part.reply_id, (replies, self.memory.view.clone()));
        }

        let change = change.unwrap_or_default();
        let finish = RedisFinish {
            watches: Some(v1::RedisUnit {
                commands: Default::default(),
                ..request.units[0].clone()
            }),
            commit: Some(change.commit),
            result: Some(answer.result),
        };
        let mut take = |step| {
            let command = RedisCommit {
                key: request.key.clone(),
                step: Some(step),
                ..Default::default()
            };
            self.evaluate(|runner, transaction| runner.take_step(&command, transaction))
        };
        // Unlike a real leader, this one leaves it to the node to repeat a postponed unit.
        let mut lock = large::named_keys(request);
        lock.job = request.jobs.first().copied();
        if let Some(postponed) = take(Step::Lock(lock))?.results.pop() {
            return Ok(postponed);
        }
        for part in change.parts {
            take(Step::Stage(part))?;
        }
        let mut response = take(Step::Finish(Box::new(finish)))?;

        // A page that was freed by mistake is missed at once.
        while self.memory.try_run(cirrus_kv::collections::sweep)?.more {}
        Ok(response.results.remove(0))
    }
}

#[derive(Clone)]
pub(crate) struct Node {
    service: Arc<Service>,
    rank: u64,
    /// Those of all nodes, by their ranks; `None` for one that is not reached.
    services: Arc<Mutex<BTreeMap<u64, Option<Arc<Service>>>>>,
    pub(crate) peer_requests: Arc<AtomicUsize>,
    pub(crate) drain: Drain,
    shard: Arc<Mutex<Shard>>,
    /// Logins take all but the name and the user from it.
    pub(crate) caller: Caller,
    /// The node's clock follows tokio's from here on, so that tests can pause it.
    started: Instant,
    started_since_epoch: Duration,
    /// How long a request takes to reach the shard.
    pub(crate) latency: Arc<Mutex<Duration>>,
    pub(crate) requests: Arc<AtomicUsize>,
    pub(crate) buffers: Limiter,
    pub(crate) standing: Arc<Mutex<Standing>>,
}

/// What holds for all callers.
#[derive(Default)]
pub(crate) struct Standing {
    pub(crate) are_all_units_large: bool,
    pub(crate) is_revoked: bool,
    pub(crate) is_over_quota: bool,
    /// Whether commands have waited for the quota in vain.
    pub(crate) is_refused: bool,
    /// Whether an operator kills the next request.
    pub(crate) kills_next_request: bool,
    pub(crate) is_cut_off: bool,
    pub(crate) erasures: u32,
}

impl Node {
    pub(crate) fn new() -> Node {
        let settings = Settings {
            is_cluster: false,
            port_offset: 0,
            transfer_timeout: Duration::from_secs(600),
        };
        let drain = Drain::default();
        Node {
            service: Service::new(settings, drain.clone()),
            rank: 0,
            services: Arc::default(),
            peer_requests: Arc::default(),
            drain,
            shard: Default::default(),
            caller: Default::default(),
            started: Instant::now(),
            started_since_epoch: UNIX_EPOCH.elapsed().unwrap(),
            latency: Arc::default(),
            requests: Default::default(),
            buffers: Limiter::new("KiB", 1 << 20),
            standing: Arc::default(),
        }
    }

    /// Returns another node with the same shard and clock.
    pub(crate) fn peer(&self, latency: Duration) -> Node {
        Node {
            shard: self.shard.clone(),
            started: self.started,
            started_since_epoch: self.started_since_epoch,
            latency: Arc::new(Mutex::new(latency)),
            ..Node::new()
        }
    }

    /// Drops what only the shard's leader knows.
    pub(crate) fn change_leader(&self) {
        self.shard.lock().runner = Runner::default();
    }

    /// Returns three nodes that share a shard.
    pub(crate) fn three() -> [Node; 3] {
        let template = Node::new();
        [0, 1, 2].map(|rank| {
            let mut node = Node {
                rank,
                ..template.clone()
            };
            node.restart();
            node
        })
    }

    /// Decides whether the other nodes reach this one.
    pub(crate) fn set_reachable(&self, is_reachable: bool) {
        let service = is_reachable.then(|| self.service.clone());
        self.services.lock().insert(self.rank, service);
    }

    /// Replaces the service with one that remembers nothing.
    pub(crate) fn restart(&mut self) {
        let fresh = Node::new();
        self.service = fresh.service;
        self.drain = fresh.drain;
        self.set_reachable(true);
    }

    pub(crate) fn accept(&self, stream: Box<dyn cirrus_platform::Stream>) {
        let node = self.clone();
        tokio::spawn(async move {
            cirrus_redis::serve(
                node.service.clone(),
                stream,
                "127.0.0.1:1".to_owned(),
                &node,
            )
            .await
        });
    }
}

/// A password names the only user whom the connection reaches.
impl Login for Node {
    fn log_in<'a>(
        &'a self,
        secret: Option<[&'a [u8]; 2]>,
    ) -> BoxFuture<'a, Result<Arc<dyn Backend>, Failure>> {
        Box::pin(async move {
            let only_user = secret.unwrap_or_default()[1].to_vec().into();
            let backend: Arc<dyn Backend> = Arc::new(Node {
                caller: Caller {
                    only_user,
                    name: secret.unwrap_or_default()[0].to_vec().into(),
                    ..self.caller.clone()
                },
                ..self.clone()
            });
            Ok(backend)
        })
    }
}

fn pair(key: &[u8], value: Value) -> v1::KeyValuePair {
    v1::KeyValuePair {
        key: key.to_vec().into(),
        value_type: value.value_type().into(),
        value: value.value,
        ..Default::default()
    }
}

impl Backend for Node {
    fn caller(&self) -> &Caller {
        &self.caller
    }

    fn limits(&self) -> Limits {
        Limits::DEFAULT
    }

    fn now_ms(&self) -> u64 {
        (self.started_since_epoch + self.started.elapsed()).as_millis() as u64
    }

    fn tenant(&self) -> Tenant {
        Tenant::of_user(&self.caller.only_user)
    }

    fn buffers(&self) -> &Limiter {
        &self.buffers
    }

    fn erasures(&self) -> u32 {
        self.standing.lock().erasures
    }

    fn revocation(&self) -> Option<Failure> {
        self.standing
            .lock()
            .is_revoked
            .then(|| Failure::new(Reason::Unauthenticated, "the token was revoked"))
    }

    fn check_read(&self, _: &[u8]) -> Result<(), Failure> {
        Ok(())
    }

    fn node_rank(&self) -> u64 {
        self.rank
    }

    fn ask_others<'a>(
        &'a self,
        request: &'a RedisPeerRequest,
        _: AbsentNodes,
    ) -> BoxFuture<'a, RedisAnswers> {
        Box::pin(async move {
            self.peer_requests.fetch_add(1, Relaxed);
            let mut others = self.services.lock().clone();
            others.remove(&self.rank);

            let mut responses = Vec::new();
            let mut gaps = Vec::new();
            for (rank, service) in others {
                let Some(service) = service else {
                    gaps.push(format!("node {rank} does not answer"));
                    continue;
                };
                let backend = Arc::new(Node {
                    rank,
                    service: service.clone(),
                    ..self.clone()
                });
                responses.push(service.answer_peer(backend, request.clone()).await);
            }
            RedisAnswers { responses, gaps }
        })
    }

    fn is_cut_off(&self) -> bool {
        self.standing.lock().is_cut_off
    }

    fn may_read_prefix(&self, _: &[u8]) -> bool {
        true
    }

    fn admit(&self) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move {
            if self.standing.lock().is_refused {
                return Err(Failure::new(Reason::QuotaExceeded, "too many requests"));
            }
            let is_over_quota = self.standing.lock().is_over_quota;
            if is_over_quota {
                std::future::pending().await
            } else {
                Ok(())
            }
        })
    }

    fn pause_owed(&self) -> Duration {
        Duration::ZERO
    }

    fn measure(&self, work: &mut dyn FnMut()) {
        work();
    }

    fn execute(
        &self,
        request: RedisExecute,
        may_write: bool,
    ) -> BoxFuture<'_, Result<v1::RedisExecuteResponse, Failure>> {
        Box::pin(async move {
            self.requests.fetch_add(1, Relaxed);
            if std::mem::take(&mut self.standing.lock().kills_next_request) {
                return Err(Failure::new(Reason::CallKilled, "killed"));
            }
            let mut latency = *self.latency.lock();
            // A flush repeats its postponed requests, and relies on the gateway for a pause.
            if request.jobs.is_empty() {
                latency += Duration::from_millis(1);
            }
            if !latency.is_zero() {
                tokio::time::sleep(latency).await;
            }

            let mut shard = self.shard.lock();
            shard.memory.advance_to(self.now_ms());
            let result = match request.route() {
                v1::RedisRoute::Large => shard.serve_large(&request)?,
                v1::RedisRoute::Batched if self.standing.lock().are_all_units_large => {
                    large::rerouted(v1::RedisRoute::Large)
                }
                _ => {
                    return shard.evaluate(|runner, transaction| {
                        transaction.set_read_only(!may_write);
                        runner.run(&request, transaction, &AnyKey, RunMode::OwnThread)
                    });
                }
            };
            Ok(v1::RedisExecuteResponse {
                results: vec![result],
            })
        })
    }

    fn ask_reply_holder(
        &self,
        request: RedisReplyRequest,
    ) -> BoxFuture<'_, Result<v1::RedisResult, Failure>> {
        Box::pin(async move {
            let mut shard = self.shard.lock();
            let Some(index) = request.part_index else {
                shard.large_replies.remove(&request.reply_id);
                return Ok(v1::RedisResult::default());
            };

            let (replies, snapshot) = shard.large_replies.get_mut(&request.reply_id).unwrap();
            // As if the first response was lost.
            replies.part(index, snapshot, &Limits::DEFAULT)?;
            replies.part(index, snapshot, &Limits::DEFAULT)
        })
    }

    fn scan(
        &self,
        request: v1::ScanRequest,
    ) -> BoxFuture<'_, Result<Vec<v1::KeyValuePair>, Failure>> {
        Box::pin(async move {
            let shard = self.shard.lock();
            let end = cirrus_kv::tables::database_keys::past(&request.prefix);
            let mut pairs = Vec::new();
            let head = ShardHead {
                clock_ms: self.now_ms(),
                ..shard.memory.head
            };
            Transaction::new(&shard.memory.view, head, &self.limits()).scan(
                &request.start,
                Some(&end),
                &mut |key, value| {
                    pairs.extend(value.map(|value| pair(key, value)));
                    if pairs.len() < request.limit as usize {
                        std::ops::ControlFlow::Continue(())
                    } else {
                        std::ops::ControlFlow::Break(())
                    }
                },
            )?;
            Ok(pairs)
        })
    }

    fn count_keys(&self, request: CountKeys) -> BoxFuture<'_, Result<KeyCount, Failure>> {
        Box::pin(async move {
            let selection = Selection {
                prefix: &request.prefix,
                filter: &|_| true,
            };
            let shard = self.shard.lock();
            Ok(Tally::scan(&shard.memory.view, selection, self.now_ms())?.count())
        })
    }

    fn watch(
        &self,
        request: v1::WatchRequest,
    ) -> BoxFuture<'_, Result<BoxStream<'static, Result<v1::WatchResponse, Failure>>, Failure>>
    {
        Box::pin(async move {
            let (watcher, changes) = mpsc::unbounded_channel();
            watcher.send(Vec::new()).unwrap();
            self.shard.lock().watchers.push((request.prefix, watcher));
            let message = |keys| {
                Ok(v1::WatchResponse {
                    changes: vec![v1::Change {
                        keys,
                        ..Default::default()
                    }],
                    position: "now".into(),
                })
            };
            Ok(
                tokio_stream::wrappers::UnboundedReceiverStream::new(changes)
                    .map(message)
                    .boxed(),
            )
        })
    }

    fn status(&self) -> BoxFuture<'_, Result<v1::StatusResponse, Failure>> {
        Box::pin(async move { Ok(v1::StatusResponse::default()) })
    }
}
