//! Tests a pipeline with shards in memory: which requests they receive, in which order, and what
//! the client receives.

#![allow(clippy::unwrap_used)]

mod across_shards;
mod splits;
mod unordered;

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use cirrus_evaluator::Turn;
use cirrus_proto::internal::v1::Caller;
use cirrus_proto::v1::pipeline_request::Request;
use cirrus_proto::v1::pipeline_response::Response;
use cirrus_proto::v1::{
    GetRequest, GetResponse, PipelineRequest, PipelineResponse, PutRequest, PutResponse,
};
use cirrus_proto::{Failure, Reason, ShardMap};
use cirrus_routing::{BrokenStream, Opening};
use futures::future::BoxFuture;
use futures::{Stream, StreamExt as _};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::UnboundedReceiverStream;

use super::lane::Runner;
use super::stream::{Bounds, Job, OpenPipeline, Outcome, Routing};
use super::translate::Operation;
use super::unordered::{Served, UnorderedRequest};
use crate::memory::requests::{Decoded, RequestPermit};

const SHARDS: u32 = 4;

/// The shards of this node and of another one.
#[derive(Default)]
struct World {
    /// The key and the runner of each request that ran on this node, in order.
    ran: Mutex<Vec<(String, Option<Runner>)>>,
    /// The requests that the other node received, in order.
    relayed: Mutex<Vec<String>>,
    /// The number of requests that are running here, and its maximum so far.
    running: AtomicUsize,
    running_most: AtomicUsize,
    /// Whether another node leads the shards. If `leaderless` is set, no node does.
    led_elsewhere: AtomicBool,
    leaderless: AtomicBool,
    leader_is_overdue: AtomicBool,
    /// Whether the other node refuses requests.
    leader_refuses: AtomicBool,
    leader_breaks: AtomicBool,
    /// Whether the client does not read its answers.
    is_full: AtomicBool,
    /// Whether other requests take the caller's share whenever some of it is free.
    is_share_taken: AtomicBool,
    turns: AtomicUsize,
    /// Whether running calls wait in their caller's queue, where no turn comes.
    are_calls_queued: AtomicBool,
    /// Whether shard 1 has been split.
    is_split: AtomicBool,
    /// The number of calls that have begun, and of those that have ended.
    begun_calls: AtomicUsize,
    ended_calls: AtomicUsize,
    /// Calls of the procedure "slow" wait for this.
    may_slow_calls_end: watch::Sender<bool>,
    /// The other node's answers, if the test gives them itself.
    scripted: Mutex<Option<mpsc::UnboundedReceiver<Result<PipelineResponse, BrokenStream>>>>,
    /// The requests that the other node has received in that case.
    unanswered: Mutex<Option<mpsc::UnboundedReceiver<PipelineRequest>>>,
}

type Requests = UnboundedReceiverStream<Result<Decoded<PipelineRequest>, Failure>>;

struct Client {
    requests: Option<mpsc::UnboundedSender<Result<Decoded<PipelineRequest>, Failure>>>,
    answers: Pin<Box<dyn Stream<Item = Result<PipelineResponse, Failure>> + Send>>,
    next_id: u64,
}

struct Routes(Arc<World>);

impl Routing for Routes {
    fn caller(&self) -> &Caller {
        static CALLER: LazyLock<Caller> = LazyLock::new(Caller::default);
        &CALLER
    }

    fn check(&self, operation: &Operation) -> Result<u32, Failure> {
        self.route(operation)
    }

    fn route(&self, operation: &Operation) -> Result<u32, Failure> {
        let key = key_of(operation);
        if key.is_empty() {
            return Err(Failure::new(Reason::KeyEmpty, "key is empty"));
        }
        Ok(self.map().unwrap().shard_of(key.as_bytes()))
    }

    fn log_if_slow(&self, _: &Operation, _: Duration, _: &Response) {}

    fn shard_count(&self) -> u32 {
        self.map().unwrap().shard_count()
    }

    fn map(&self) -> Option<Arc<ShardMap>> {
        let mut map = ShardMap::even(SHARDS);
        if self.0.is_split.load(Ordering::Relaxed) {
            map.split(1).unwrap();
        }
        Some(Arc::new(map))
    }

    fn awaits_leader(&self, _: u32) -> bool {
        !self.0.leader_is_overdue.load(Ordering::Relaxed)
    }

    fn has_share(&self) -> bool {
        !self.0.is_share_taken.load(Ordering::Relaxed)
    }

    fn waiting(&self) -> usize {
        if self.0.are_calls_queued.load(Ordering::Relaxed) {
            return self.0.begun_calls.load(Ordering::Relaxed);
        }
        usize::from(!self.has_share())
    }

    fn queue_for_turn(&self) -> BoxFuture<'static, Turn> {
        self.0.turns.fetch_add(1, Ordering::Relaxed);
        if self.0.are_calls_queued.load(Ordering::Relaxed) {
            return Box::pin(std::future::pending());
        }
        Box::pin(async {
            tokio::task::yield_now().await;
            Turn::default()
        })
    }

    fn has_room(&self) -> bool {
        !self.0.is_full.load(Ordering::Relaxed)
    }

    fn serve(&self, request: UnorderedRequest, _: RequestPermit) -> BoxFuture<'static, Served> {
        let Request::Call(call) = request.request else {
            unreachable!("these tests' only unordered requests are calls")
        };
        let world = Arc::clone(&self.0);
        Box::pin(async move {
            world.begun_calls.fetch_add(1, Ordering::Relaxed);
            if call.procedure == "slow" {
                let mut may_end = world.may_slow_calls_end.subscribe();
                may_end.wait_for(|may_end| *may_end).await.unwrap();
            }
            world.ended_calls.fetch_add(1, Ordering::Relaxed);
            Served {
                response: Response::Call(Box::default()),
                leader_address: String::new(),
                _unread: None,
            }
        })
    }

    fn open(
        &self,
        leader: &cirrus_replication::Recipient,
        requests: mpsc::UnboundedReceiver<PipelineRequest>,
    ) -> Opening<PipelineResponse> {
        assert_eq!((leader.node_id, &*leader.address), (2, "node-2:7100"));
        let world = Arc::clone(&self.0);
        if let Some(answers) = world.scripted.lock().unwrap().take() {
            *world.unanswered.lock().unwrap() = Some(requests);
            return Box::pin(async { Ok(UnboundedReceiverStream::new(answers).boxed()) });
        }
        let answers = UnboundedReceiverStream::new(requests).map(move |request| {
            let Some(Request::Put(put)) = request.request else {
                unreachable!("tests relay puts")
            };
            world.relayed.lock().unwrap().push(text(&put.key));
            if world.leader_breaks.load(Ordering::Relaxed) {
                return Err(BrokenStream {
                    failure: None,
                    message: "connection reset".to_owned(),
                });
            }
            let response = if world.leader_refuses.load(Ordering::Relaxed) {
                super::translate::response_of_failure(Failure::new(Reason::NotLeader, "deposed"))
            } else {
                Response::Put(PutResponse {
                    applied: true,
                    version: 2,
                    previous: None,
                })
            };
            Ok(PipelineResponse {
                id: request.id,
                response: Some(response),
                leader_address: String::new(),
            })
        });
        Box::pin(async { Ok(answers.boxed()) })
    }
}

fn text(key: &[u8]) -> String {
    String::from_utf8(key.to_vec()).unwrap()
}

fn key_of(operation: &Operation) -> String {
    match operation.clone().into_request() {
        Some(Request::Get(get)) => text(&get.key),
        Some(Request::Put(put)) => text(&put.key),
        Some(Request::Batch(batch)) => match &batch.operations[0].operation {
            Some(cirrus_proto::v1::write_operation::Operation::Put(put)) => text(&put.key),
            other => unreachable!("the tests' batches have puts, not {other:?}"),
        },
        other => unreachable!("tests send gets, puts and batches, not {other:?}"),
    }
}

async fn run(world: Arc<World>, job: Job) -> Outcome {
    let Job {
        pending, runner, ..
    } = job;
    let operation = pending.operation.clone();
    if world.leaderless.load(Ordering::Relaxed) {
        let failure = Failure::new(Reason::NoLeader, "an election is under way");
        return Outcome {
            pending,
            runner,
            result: Err(failure),
        };
    }
    if world.led_elsewhere.load(Ordering::Relaxed) {
        let failure = Failure::new(Reason::NotLeader, "not here")
            .with("leader", "node-2:7100")
            .with("leader_node_id", 2);
        return Outcome {
            pending,
            runner,
            result: Err(failure),
        };
    }
    world.ran.lock().unwrap().push((key_of(&operation), runner));
    let running = world.running.fetch_add(1, Ordering::Relaxed) + 1;
    world.running_most.fetch_max(running, Ordering::Relaxed);
    for _ in 0..3 {
        tokio::task::yield_now().await;
    }
    world.running.fetch_sub(1, Ordering::Relaxed);
    let response = match operation {
        Operation::Get(_) => Response::Get(GetResponse {
            found: true,
            ..GetResponse::default()
        }),
        Operation::Command(_) => Response::Put(PutResponse {
            applied: true,
            version: 1,
            previous: None,
        }),
    };
    Outcome {
        pending,
        runner,
        result: Ok(response),
    }
}

fn open(
    world: &Arc<World>,
    bounds: Bounds,
    stopping: impl Future<Output = ()> + Send + 'static,
) -> Client {
    let (requests, receiver) = mpsc::unbounded_channel();
    let for_runs = Arc::clone(world);
    let answers = OpenPipeline::new(
        Box::pin(Requests::new(receiver)),
        Routes(Arc::clone(world)),
        move |job| Box::pin(run(Arc::clone(&for_runs), job)),
        bounds,
        Box::pin(stopping),
    );
    Client {
        requests: Some(requests),
        answers: Box::pin(answers),
        next_id: 100,
    }
}

const BOUNDS: Bounds = Bounds {
    requests: 64,
    bytes: 1 << 20,
    deadline: Duration::from_secs(5),
    may_relay: true,
};

impl Client {
    fn send(&mut self, request: Request) -> u64 {
        self.next_id += 1;
        let message = PipelineRequest {
            id: self.next_id,
            request: Some(request),
            unordered: None,
        };
        let permit = RequestPermit::default();
        let decoded = Decoded { message, permit };
        self.requests.as_ref().unwrap().send(Ok(decoded)).unwrap();
        self.next_id
    }

    fn put(&mut self, key: &str) -> u64 {
        self.send(Request::Put(PutRequest {
            key: key.to_owned().into(),
            ..PutRequest::default()
        }))
    }

    fn get(&mut self, key: &str) -> u64 {
        self.send(Request::Get(GetRequest {
            key: key.to_owned().into(),
            ..GetRequest::default()
        }))
    }

    /// Closes the stream of requests, and reads all answers.
    async fn finish(mut self) -> HashMap<u64, Response> {
        self.requests = None;
        let answers: Vec<_> = self.answers.collect().await;
        answers
            .into_iter()
            .map(|answer| answer.unwrap())
            .map(|answer| (answer.id, answer.response.unwrap()))
            .collect()
    }
}

fn reason(response: &Response) -> &str {
    match response {
        Response::Failure(failure) => &failure.reason,
        _ => "",
    }
}

#[tokio::test]
async fn every_request_is_answered_and_one_shards_writes_run_in_the_order_sent() {
    let world = Arc::new(World::default());
    let mut client = open(&world, BOUNDS, std::future::pending());
    let mut ids: Vec<u64> = (0..1000)
        .map(|number| client.put(&format!("{{a}}{number:04}")))
        .collect();
    ids.push(client.get("{a}0000"));
    let answers = client.finish().await;
    assert_eq!(answers.len(), ids.len());
    assert!(ids.iter().all(|id| reason(&answers[id]).is_empty()));
    let ran = world.ran.lock().unwrap();
    let keys: Vec<&String> = ran[..1000].iter().map(|(key, _)| key).collect();
    assert!(keys.is_sorted(), "{keys:?}");
    assert_eq!(
        ran[1000],
        ("{a}0000".to_owned(), Some(Runner::Executor)),
        "a read joins the writes before it"
    );
    let most = world.running_most.load(Ordering::Relaxed);
    assert!(
        (2..=BOUNDS.requests).contains(&most),
        "{most} were under way at a time"
    );
}

#[tokio::test]
async fn a_request_that_cannot_be_routed_fails_alone() {
    let world = Arc::new(World::default());
    let mut client = open(&world, BOUNDS, std::future::pending());
    let bad = client.put("");
    let good = client.put("k");
    let answers = client.finish().await;
    assert_eq!(reason(&answers[&bad]), "KEY_EMPTY");
    assert!(matches!(answers[&good], Response::Put(_)));
}

#[tokio::test]
async fn requests_of_a_shard_led_elsewhere_go_there_in_order() {
    let world = Arc::new(World::default());
    world.led_elsewhere.store(true, Ordering::Relaxed);
    let mut client = open(&world, BOUNDS, std::future::pending());
    let ids: Vec<u64> = (0..200)
        .map(|number| client.put(&format!("{{a}}{number:03}")))
        .collect();
    let answers = client.finish().await;
    let relayed = |id: &u64| {
        answers[id]
            == Response::Put(PutResponse {
                applied: true,
                version: 2,
                previous: None,
            })
    };
    assert!(ids.iter().all(relayed));
    assert!(world.relayed.lock().unwrap().is_sorted());
    assert_eq!(world.relayed.lock().unwrap().len(), 200);
}

#[tokio::test]
async fn what_was_forwarded_here_goes_no_further() {
    let world = Arc::new(World::default());
    world.led_elsewhere.store(true, Ordering::Relaxed);
    let mut client = open(
        &world,
        Bounds {
            may_relay: false,
            ..BOUNDS
        },
        std::future::pending(),
    );
    let id = client.put("k");
    assert_eq!(reason(&client.finish().await[&id]), "NOT_LEADER");
    assert!(world.relayed.lock().unwrap().is_empty());
}

#[tokio::test]
async fn a_request_that_a_deposed_leader_refuses_goes_to_the_next_one() {
    let world = Arc::new(World::default());
    world.led_elsewhere.store(true, Ordering::Relaxed);
    world.leader_refuses.store(true, Ordering::Relaxed);
    let mut client = open(&world, BOUNDS, std::future::pending());
    let first = client.put("{a}1");
    let none_yet = tokio::time::timeout(Duration::from_millis(100), client.answers.next()).await;
    assert!(none_yet.is_err() && !world.relayed.lock().unwrap().is_empty());
    world.led_elsewhere.store(false, Ordering::Relaxed);
    let second = client.put("{a}2");
    let answers = client.finish().await;
    for id in [first, second] {
        assert_eq!(
            answers[&id],
            Response::Put(PutResponse {
                applied: true,
                version: 1,
                previous: None,
            }),
            "it ran here"
        );
    }
}

#[tokio::test]
async fn a_write_whose_relay_breaks_has_an_unknown_outcome() {
    let world = Arc::new(World::default());
    world.led_elsewhere.store(true, Ordering::Relaxed);
    world.leader_breaks.store(true, Ordering::Relaxed);
    let mut client = open(&world, BOUNDS, std::future::pending());
    let id = client.put("k");
    assert_eq!(reason(&client.finish().await[&id]), "OUTCOME_UNKNOWN");
}

#[tokio::test]
async fn a_write_whose_relay_is_silent_is_answered_at_its_deadline() {
    let world = Arc::new(World::default());
    world.led_elsewhere.store(true, Ordering::Relaxed);
    let (_silent, answers) = mpsc::unbounded_channel();
    *world.scripted.lock().unwrap() = Some(answers);
    let mut client = open(
        &world,
        Bounds {
            deadline: Duration::from_millis(500),
            ..BOUNDS
        },
        std::future::pending(),
    );
    let id = client.put("k");
    let answers = tokio::time::timeout(Duration::from_secs(60), client.finish())
        .await
        .unwrap();
    let was_sent = world.unanswered.lock().unwrap().is_some();
    assert_eq!(
        reason(&answers[&id]),
        if was_sent {
            "OUTCOME_UNKNOWN"
        } else {
            "DEADLINE_EXCEEDED"
        }
    );
}

#[tokio::test]
async fn requests_wait_for_an_election_and_keep_their_order() {
    let world = Arc::new(World::default());
    world.leaderless.store(true, Ordering::Relaxed);
    let mut client = open(&world, BOUNDS, std::future::pending());
    let ids: Vec<u64> = (0..50)
        .map(|number| client.put(&format!("{{a}}{number:02}")))
        .collect();
    let none_yet = tokio::time::timeout(Duration::from_millis(200), client.answers.next()).await;
    assert!(none_yet.is_err(), "nobody leads, and the requests wait");
    world.leaderless.store(false, Ordering::Relaxed);
    let answers = client.finish().await;
    assert!(ids.iter().all(|id| matches!(answers[id], Response::Put(_))));
    assert!(
        world
            .ran
            .lock()
            .unwrap()
            .is_sorted_by_key(|(key, _)| key.clone())
    );
}

#[tokio::test]
async fn a_client_that_leaves_its_answers_lying_gets_no_more() {
    let world = Arc::new(World::default());
    world.is_full.store(true, Ordering::Relaxed);
    let mut client = open(&world, BOUNDS, std::future::pending());
    let id = client.get("k");
    let none_yet = tokio::time::timeout(Duration::from_millis(50), client.answers.next()).await;
    assert!(none_yet.is_err(), "there is no room for an answer");
    world.is_full.store(false, Ordering::Relaxed);
    assert!(matches!(client.finish().await[&id], Response::Get(_)));
}

#[tokio::test]
async fn a_pipeline_without_a_leader_answers_at_its_deadline() {
    let world = Arc::new(World::default());
    world.leaderless.store(true, Ordering::Relaxed);
    let bounds = Bounds {
        deadline: Duration::from_millis(60),
        ..BOUNDS
    };
    let mut client = open(&world, bounds, std::future::pending());
    let id = client.put("k");
    let answers = tokio::time::timeout(Duration::from_secs(5), client.finish())
        .await
        .unwrap();
    assert_eq!(reason(&answers[&id]), "NO_LEADER");
}

#[tokio::test]
async fn a_pipeline_does_not_wait_for_a_leader_that_will_not_come() {
    let world = Arc::new(World::default());
    world.leaderless.store(true, Ordering::Relaxed);
    world.leader_is_overdue.store(true, Ordering::Relaxed);
    let mut client = open(
        &world,
        Bounds {
            deadline: Duration::from_secs(600),
            ..BOUNDS
        },
        std::future::pending(),
    );
    let id = client.put("k");
    let answers = tokio::time::timeout(Duration::from_secs(60), client.finish())
        .await
        .unwrap();
    assert_eq!(reason(&answers[&id]), "NO_LEADER");
}

#[tokio::test]
async fn a_node_that_stops_answers_what_it_read_and_ends_the_stream_with_the_reason() {
    let world = Arc::new(World::default());
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let mut client = open(&world, BOUNDS, async move { drop(stopped.await) });
    let id = client.put("k");
    assert_eq!(client.answers.next().await.unwrap().unwrap().id, id);
    drop(stop);
    let failure = client.answers.next().await.unwrap().unwrap_err();
    assert_eq!(failure.reason, Reason::ShuttingDown);
    assert!(client.answers.next().await.is_none());
}

#[tokio::test]
async fn a_pipeline_whose_share_is_never_free_runs_one_request_in_each_turn() {
    let world = Arc::new(World {
        is_share_taken: true.into(),
        ..World::default()
    });
    let mut client = open(&world, BOUNDS, std::future::pending());
    for number in 0..10 {
        client.put(&format!("{{a}}{number}"));
    }

    assert_eq!(client.finish().await.len(), 10);
    assert_eq!(world.turns.load(Ordering::Relaxed), 10);
    assert!(
        world
            .ran
            .lock()
            .unwrap()
            .iter()
            .map(|(key, _)| key)
            .is_sorted()
    );
}
