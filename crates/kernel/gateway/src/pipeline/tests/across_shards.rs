//! Tests a pipeline with batches whose keys are in several shards.

use cirrus_proto::v1::{BatchRequest, SlotRange, WriteOperation, write_operation};
use futures::FutureExt as _;

use super::*;

/// Ends a request, with this reason if it fails.
type Ending = tokio::sync::oneshot::Sender<Option<Reason>>;

/// A pipeline whose requests run until the test ends them. Each is known by its first key.
struct Stage {
    world: Arc<World>,
    client: Client,
    begun: Arc<Mutex<Vec<(String, Ending)>>>,
    answers: HashMap<u64, Response>,
}

impl Stage {
    fn new() -> Stage {
        let world = Arc::new(World::default());
        let begun = Arc::new(Mutex::new(Vec::new()));
        let (requests, receiver) = mpsc::unbounded_channel();
        let for_runs = Arc::clone(&begun);
        let run = move |Job {
                            pending, runner, ..
                        }| {
            let (end, ended) = tokio::sync::oneshot::channel::<Option<Reason>>();
            let key = key_of(&pending.operation);
            for_runs.lock().unwrap().push((key, end));
            Box::pin(async move {
                let refusal = ended
                    .await
                    .unwrap()
                    .map(|reason| Failure::new(reason, "the shard was split"));
                let result = refusal.map_or(Ok(Response::Put(PutResponse::default())), Err);
                Outcome {
                    pending,
                    runner,
                    result,
                }
            })
        };
        let routes = Routes(Arc::clone(&world));
        let answers = OpenPipeline::new(
            Box::pin(Requests::new(receiver)),
            routes,
            run,
            BOUNDS,
            Box::pin(std::future::pending()),
        );
        let client = Client {
            requests: Some(requests),
            answers: Box::pin(answers),
            next_id: 0,
        };
        Stage {
            world,
            client,
            begun,
            answers: HashMap::new(),
        }
    }

    fn batch(&mut self, keys: [&str; 2]) -> u64 {
        let put = |key: &str| PutRequest {
            key: key.to_owned().into(),
            ..PutRequest::default()
        };
        let operations = keys.map(|key| WriteOperation {
            operation: Some(write_operation::Operation::Put(put(key))),
        });
        self.client.send(Request::Batch(BatchRequest {
            operations: operations.into(),
            request_id: None,
        }))
    }

    /// Lets the pipeline do all that it can, and returns the requests that are running then.
    fn running(&mut self) -> Vec<String> {
        // A poll may return early to let other tasks run.
        for _ in 0..10 {
            while let Some(Some(answer)) = self.client.answers.next().now_or_never() {
                let answer = answer.unwrap();
                self.answers.insert(answer.id, answer.response.unwrap());
            }
        }
        self.begun
            .lock()
            .unwrap()
            .iter()
            .map(|(key, _)| key.clone())
            .collect()
    }

    fn end(&mut self, key: &str, refusal: Option<Reason>) {
        let mut begun = self.begun.lock().unwrap();
        let place = begun
            .iter()
            .position(|(running, _)| running == key)
            .unwrap();
        begun.remove(place).1.send(refusal).unwrap();
    }
}

/// Returns a key in one of so many equal ranges of slots.
fn key_in(range: u32, ranges: u32) -> String {
    let slots = SlotRange::at_founding(range, ranges);
    (0..1000)
        .map(|nth| nth.to_string())
        .find(|key| slots.has_key(key.as_bytes()))
        .unwrap()
}

#[tokio::test]
async fn a_batch_keeps_its_place_in_each_of_its_shards_and_holds_up_no_other() {
    let [home, away, other] = &[1, 2, 3].map(|shard_id| key_in(shard_id, SHARDS));
    let mut stage = Stage::new();
    stage.client.put(away);
    stage.batch([home, away]);
    stage.client.get(away);
    stage.client.put(other);
    assert_eq!(stage.running(), [&**away, other]);
    stage.end(away, None);
    assert_eq!(stage.running(), [&**other, home]);
    stage.end(home, None);
    assert_eq!(stage.running(), [&**other, away]);
}

#[tokio::test]
async fn a_batch_within_one_shard_is_no_barrier() {
    let [lower, upper] = &[1, 2].map(|half| key_in(half, 2 * SHARDS));
    let mut stage = Stage::new();
    stage.client.put(lower);
    stage.running();
    stage.end(lower, None);
    stage.batch([lower, upper]);
    stage.client.put(upper);
    assert_eq!(stage.running(), [&**lower, upper]);
}

#[tokio::test]
async fn a_batch_whose_keys_a_split_has_separated_becomes_a_barrier() {
    let [stays, moves] = &[1, 2].map(|half| key_in(half, 2 * SHARDS));
    let mut stage = Stage::new();
    stage.batch([moves, stays]);
    stage.running();
    stage.world.is_split.store(true, Ordering::Relaxed);
    stage.client.put(stays);
    stage.end(moves, Some(Reason::NoLeader));
    assert_eq!(stage.running(), [&**moves]);
    stage.end(moves, None);
    assert_eq!(stage.running(), [&**stays]);
}

#[tokio::test]
async fn such_a_batch_fails_if_a_later_write_to_the_old_half_came_first() {
    let [stays, moves] = &[1, 2].map(|half| key_in(half, 2 * SHARDS));
    let mut stage = Stage::new();
    stage.client.put(stays);
    stage.running();
    stage.end(stays, None);
    let overtaken = stage.batch([moves, stays]);
    stage.client.put(stays);
    assert_eq!(stage.running(), [&**moves, stays]);
    stage.world.is_split.store(true, Ordering::Relaxed);
    stage.end(stays, None);
    stage.end(moves, Some(Reason::NoLeader));
    assert_eq!(stage.running(), [""; 0]);
    assert_eq!(reason(&stage.answers[&overtaken]), "NOT_LEADER");
}
