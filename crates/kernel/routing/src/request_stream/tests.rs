//! Connects a sender and a receiver in memory.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use cirrus_proto::internal::v1::{RequestBatch, StreamedRequest};
use cirrus_proto::{Failure, Reason};
use futures::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, yield_now};
use tokio::time::Instant;
use tonic::Status;

use super::sender::RequestSender;
use super::*;

const TIMEOUT: Duration = Duration::from_secs(60);

/// A request that says what its handler should do.
#[derive(Clone, PartialEq, prost::Message)]
struct Script {
    #[prost(uint32, tag = "1")]
    number: u32,
    /// How often to let other tasks run first. `u32::MAX` stands for a request that never ends.
    #[prost(uint32, tag = "2")]
    turns: u32,
    #[prost(uint32, tag = "3")]
    response_bytes: u32,
    #[prost(bool, tag = "4")]
    fails: bool,
    #[prost(bool, tag = "5")]
    panics: bool,
    #[prost(bytes = "vec", tag = "6")]
    padding: Vec<u8>,
}

impl Script {
    fn quick(number: u32) -> Script {
        Script {
            number,
            response_bytes: 10,
            ..Script::default()
        }
    }

    fn endless(number: u32) -> Script {
        Script {
            turns: u32::MAX,
            ..Script::quick(number)
        }
    }

    fn random(number: u32, random: &mut StdRng) -> Script {
        let sizes = [
            0,
            10,
            PART_BYTES_MAX,
            PART_BYTES_MAX + 1,
            3 * PART_BYTES_MAX,
        ];
        let paddings = [0, 0, 0, REQUEST_BYTES_MAX - 100, REQUEST_BYTES_MAX];
        Script {
            number,
            turns: random.random_range(0..10),
            response_bytes: sizes[random.random_range(0..sizes.len())] as u32,
            fails: random.random_bool(0.2),
            panics: false,
            padding: vec![0; paddings[random.random_range(0..paddings.len())]],
        }
    }

    /// Returns a response that differs from request to request, and from part to part.
    fn response(&self) -> Bytes {
        let length = self.response_bytes as usize;
        let mut response = vec![self.number as u8; length];
        for (nth, part) in response.chunks_mut(PART_BYTES_MAX).enumerate() {
            part[0] = nth as u8;
        }
        response.into()
    }

    fn failure(&self) -> Failure {
        Failure::new(Reason::MailboxFull, "too many")
            .with("actual", self.number)
            .retry_after(Duration::from_millis(20))
    }
}

/// What the receiving node has seen.
#[derive(Default)]
struct Node {
    /// How often each script was begun, by its number.
    runs: Mutex<BTreeMap<u32, u32>>,
    batch_sizes: Mutex<Vec<usize>>,
    /// Each running script has a clone of this.
    running: Arc<()>,
    refuses: AtomicBool,
}

impl Node {
    fn runs_of(&self, number: u32) -> u32 {
        self.runs.lock().get(&number).copied().unwrap_or(0)
    }

    fn running_count(&self) -> usize {
        Arc::strong_count(&self.running) - 1
    }
}

struct Handler(Arc<Node>);

impl RequestHandler for Handler {
    fn admit(&self, request_count: usize) -> bool {
        self.0.batch_sizes.lock().push(request_count);
        !self.0.refuses.load(Ordering::Relaxed)
    }

    async fn run(&self, request: StreamedRequest) -> Result<Bytes, Failure> {
        let timeout = Duration::from_micros(request.timeout_us);
        assert!(!timeout.is_zero() && timeout <= TIMEOUT, "{timeout:?}");
        let script: Script = prost::Message::decode(request.request).unwrap();
        *self.0.runs.lock().entry(script.number).or_default() += 1;
        let _running = self.0.running.clone();

        if script.turns == u32::MAX {
            std::future::pending::<()>().await;
        }
        pass_turns(script.turns).await;
        assert!(!script.panics, "the script asks for a panic");
        if script.fails {
            return Err(script.failure());
        }
        Ok(script.response())
    }
}

/// An open stream.
struct Pair {
    sender: Arc<RequestSender>,
    node: Arc<Node>,
    /// Dropping this makes the receiving node close the stream.
    stays_open: Option<oneshot::Sender<()>>,
    connection: JoinHandle<()>,
}

impl Pair {
    async fn open() -> Pair {
        let sender = Arc::new(RequestSender::default());
        let node = Arc::new(Node::default());
        let (stays_open, closing) = oneshot::channel::<()>();

        let batches = sender.batches().map(Ok::<RequestBatch, Status>);
        let handler = Handler(node.clone());
        let receiver = RequestReceiver::new(batches, handler, closing.map(drop).boxed());
        // Other tasks run while a batch of responses is on its way.
        let responses = Box::pin(receiver.then(|batch| yield_now().map(move |()| batch)));

        let receiving = sender.clone();
        let connection = tokio::spawn(async move { receiving.receive(responses).await });
        yield_now().await;
        Pair {
            sender,
            node,
            stays_open: Some(stays_open),
            connection,
        }
    }

    fn send(&self, script: Script) -> JoinHandle<Outcome> {
        let sender = self.sender.clone();
        let deadline = Instant::now() + TIMEOUT;
        tokio::spawn(async move {
            sender
                .send(&script, StreamedRequest::default(), deadline)
                .await
        })
    }

    fn break_connection(&self) {
        self.connection.abort();
        self.sender.break_off("the connection broke");
    }

    /// Waits until exactly this many requests run on the receiving node.
    async fn until_running(&self, count: usize) {
        let reached = async {
            while self.node.running_count() != count {
                yield_now().await;
            }
        };
        in_time(reached).await;
    }
}

async fn pass_turns(count: u32) {
    for _ in 0..count {
        yield_now().await;
    }
}

async fn in_time<T>(work: impl Future<Output = T>) -> T {
    let ended = tokio::time::timeout(TIMEOUT, work).await;
    ended.expect("it has not ended")
}

async fn outcome_of(request: JoinHandle<Outcome>) -> Outcome {
    in_time(request).await.unwrap()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Disturbance {
    None,
    SenderCloses,
    ReceiverCloses,
    SenderIsRefused,
    ConnectionBreaks,
}

#[tokio::test]
async fn every_outcome_tells_the_truth_whatever_happens_to_the_stream() {
    let disturbances = [
        Disturbance::None,
        Disturbance::SenderCloses,
        Disturbance::ReceiverCloses,
        Disturbance::SenderIsRefused,
        Disturbance::ConnectionBreaks,
    ];
    for seed in 0..20 {
        for disturbance in disturbances {
            check_random_requests(seed, disturbance).await;
        }
    }
}

async fn check_random_requests(seed: u64, disturbance: Disturbance) {
    const REQUEST_COUNT: u32 = 40;
    let mut random = StdRng::seed_from_u64(seed);
    let mut pair = Pair::open().await;
    let disturbed_at = random.random_range(0..REQUEST_COUNT);

    let mut awaited = Vec::new();
    for number in 0..REQUEST_COUNT {
        if number == disturbed_at {
            match disturbance {
                Disturbance::None => {}
                Disturbance::SenderCloses => pair.sender.close(),
                Disturbance::ReceiverCloses => pair.stays_open = None,
                Disturbance::SenderIsRefused => pair.node.refuses.store(true, Ordering::Relaxed),
                Disturbance::ConnectionBreaks => pair.break_connection(),
            }
        }

        let script = Script::random(number, &mut random);
        awaited.push((script.clone(), pair.send(script)));
        pass_turns(random.random_range(0..3)).await;
        if random.random_bool(0.2) {
            let (_, given_up) = awaited.swap_remove(random.random_range(0..awaited.len()));
            given_up.abort();
        }
    }

    let mut outcomes = Vec::new();
    for (script, request) in awaited {
        outcomes.push((script, outcome_of(request).await));
    }
    pair.until_running(0).await;

    for (script, outcome) in outcomes {
        let case = format!("seed {seed}, {disturbance:?}, request {}", script.number);
        let runs = pair.node.runs_of(script.number);
        match outcome {
            Outcome::Answered(response) => {
                assert!(runs == 1 && !script.fails, "{case}");
                assert!(response == script.response(), "{case}");
            }
            Outcome::Failed(failure) => {
                assert!(runs == 1 && script.fails, "{case}");
                assert_eq!(failure, script.failure(), "{case}");
            }
            Outcome::NotRun => {
                let is_large = script.padding.len() >= REQUEST_BYTES_MAX;
                assert_eq!(runs, 0, "{case}");
                assert!(is_large || disturbance != Disturbance::None, "{case}");
            }
            Outcome::Unknown(_) => {
                assert!(runs <= 1, "{case}");
                assert_eq!(disturbance, Disturbance::ConnectionBreaks, "{case}");
            }
        }
    }
}

#[tokio::test]
async fn requests_that_are_ready_together_share_a_batch() {
    let pair = Pair::open().await;
    let requests: Vec<_> = (0..20).map(|nth| pair.send(Script::quick(nth))).collect();
    for request in requests {
        assert!(matches!(outcome_of(request).await, Outcome::Answered(_)));
    }
    assert_eq!(*pair.node.batch_sizes.lock(), [20]);
}

#[tokio::test]
async fn a_request_waits_neither_for_an_earlier_one_nor_for_a_large_response() {
    let pair = Pair::open().await;
    let endless = pair.send(Script::endless(1));
    let large = pair.send(Script {
        response_bytes: 100 * PART_BYTES_MAX as u32,
        ..Script::quick(2)
    });
    pass_turns(5).await;

    let small = outcome_of(pair.send(Script::quick(3))).await;
    assert!(matches!(small, Outcome::Answered(_)));
    assert!(!endless.is_finished() && !large.is_finished());
    assert!(matches!(outcome_of(large).await, Outcome::Answered(_)));
}

#[tokio::test]
async fn a_full_stream_takes_nothing_until_a_request_is_cancelled_on_both_nodes() {
    let pair = Pair::open().await;
    let numbers = 1..=REQUESTS_MAX as u32;
    let endless: Vec<_> = numbers.map(|nth| pair.send(Script::endless(nth))).collect();
    pair.until_running(REQUESTS_MAX).await;
    let refused = outcome_of(pair.send(Script::quick(0))).await;
    assert!(matches!(refused, Outcome::NotRun), "{refused:?}");

    endless[0].abort();
    pair.until_running(REQUESTS_MAX - 1).await;
    let taken = outcome_of(pair.send(Script::quick(0))).await;
    assert!(matches!(taken, Outcome::Answered(_)), "{taken:?}");

    pair.break_connection();
    pair.until_running(0).await;
}

#[tokio::test]
async fn a_stream_that_is_closed_answers_what_has_begun_and_then_ends() {
    let mut pair = Pair::open().await;
    let begun = pair.send(Script {
        turns: 50,
        ..Script::quick(1)
    });
    pair.until_running(1).await;

    pair.stays_open = None;
    let late = outcome_of(pair.send(Script::quick(2))).await;
    assert!(matches!(late, Outcome::NotRun), "{late:?}");
    assert!(matches!(outcome_of(begun).await, Outcome::Answered(_)));
    in_time(pair.connection).await.unwrap();
}

#[tokio::test]
async fn a_panic_costs_only_its_request() {
    let pair = Pair::open().await;
    let panicking = pair.send(Script {
        panics: true,
        ..Script::quick(1)
    });
    let other = pair.send(Script::quick(2));

    let Outcome::Failed(failure) = outcome_of(panicking).await else {
        panic!("the request has not failed");
    };
    assert_eq!(failure.reason, Reason::OutcomeUnknown);
    assert!(matches!(outcome_of(other).await, Outcome::Answered(_)));
}

#[tokio::test]
async fn a_sender_that_exceeds_the_limit_loses_its_stream() {
    let batch = RequestBatch {
        requests: vec![StreamedRequest::default(); REQUESTS_MAX + 1],
        cancelled_ids: Vec::new(),
    };
    let batches = futures::stream::iter([Ok::<_, Status>(batch)]);
    let handler = Handler(Arc::default());
    let mut receiver = RequestReceiver::new(batches, handler, std::future::pending().boxed());

    let status = receiver.next().await.unwrap().unwrap_err();
    assert!(status.message().contains("the limit of 1024"), "{status}");
}
