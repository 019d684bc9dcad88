//! Tests a pipeline that relays to a node with another shard map.

use cirrus_proto::SHARD_COUNT_METADATA;
use cirrus_proto::v1::SlotRange;
use futures::FutureExt as _;

use super::*;
use crate::pipeline::translate::response_of_failure;

/// A pipeline whose relayed requests the test answers.
struct Script {
    world: Arc<World>,
    client: Client,
    answers: mpsc::UnboundedSender<Result<PipelineResponse, BrokenStream>>,
}

impl Script {
    fn new() -> Script {
        let world = Arc::new(World::default());
        let (answers, scripted) = mpsc::unbounded_channel();
        world.led_elsewhere.store(true, Ordering::Relaxed);
        *world.scripted.lock().unwrap() = Some(scripted);
        let bounds = Bounds {
            deadline: Duration::from_secs(60),
            ..BOUNDS
        };
        Script {
            client: open(&world, bounds, std::future::pending()),
            world,
            answers,
        }
    }

    /// Returns the ids of the requests that the other node has received since the last call.
    async fn relayed(&mut self) -> Vec<u64> {
        for _ in 0..10 {
            assert!(self.client.answers.next().now_or_never().is_none());
            tokio::task::yield_now().await;
        }
        std::iter::from_fn(|| {
            Some(
                self.world
                    .unanswered
                    .lock()
                    .unwrap()
                    .as_mut()?
                    .try_recv()
                    .ok()?
                    .id,
            )
        })
        .collect()
    }

    async fn accept(&mut self, id: u64) {
        self.answers
            .send(Ok(PipelineResponse {
                id,
                response: Some(Response::Put(PutResponse::default())),
                leader_address: String::new(),
            }))
            .unwrap();
        self.client.answers.next().await.unwrap().unwrap();
    }
}

/// Returns a key that stays in shard 1 when it is split, and one that moves.
fn keys() -> [String; 2] {
    let key_in = |half: SlotRange| {
        (0..1000)
            .map(|nth| nth.to_string())
            .find(|key| half.has_key(key.as_bytes()))
    };
    SlotRange::at_founding(1, SHARDS)
        .halves()
        .unwrap()
        .map(|half| key_in(half).unwrap())
}

#[tokio::test]
async fn a_new_leader_gets_one_request_until_it_has_accepted_one() {
    let mut script = Script::new();
    for _ in 0..3 {
        script.client.put("k");
    }
    assert_eq!(script.relayed().await, [0]);
    script.accept(0).await;
    assert_eq!(script.relayed().await, [1, 2]);
}

#[tokio::test]
async fn a_refused_write_runs_in_the_new_shard_unless_a_later_one_got_there_first() {
    let [stays, moves] = keys();
    for (later, expected) in [(&stays, ""), (&moves, "NOT_LEADER")] {
        let mut script = Script::new();
        let [_, refused, _] = [&stays, &moves, later].map(|key| script.client.put(key));
        script.relayed().await;
        script.accept(0).await;
        script.relayed().await;
        script.accept(2).await;
        let refusal =
            Failure::new(Reason::NotLeader, "not here").with(SHARD_COUNT_METADATA, SHARDS + 1);
        script
            .answers
            .send(Ok(PipelineResponse {
                id: 1,
                response: Some(response_of_failure(refusal)),
                leader_address: String::new(),
            }))
            .unwrap();
        let early =
            tokio::time::timeout(Duration::from_millis(100), script.client.answers.next()).await;
        assert!(
            early.is_err(),
            "the request waits until this node knows the split: {early:?}"
        );

        script.world.is_split.store(true, Ordering::Relaxed);
        script.world.led_elsewhere.store(false, Ordering::Relaxed);
        assert_eq!(reason(&script.client.finish().await[&refused]), expected);
        assert_eq!(
            script.world.ran.lock().unwrap().len(),
            usize::from(expected.is_empty())
        );
    }
}

#[tokio::test]
async fn a_stuck_shard_does_not_hold_up_another_that_was_split() {
    let mut script = Script::new();
    script.client.put("foo");
    assert_eq!(script.relayed().await, [0]);
    script.world.is_split.store(true, Ordering::Relaxed);
    script.client.put(&keys()[1]);
    assert_eq!(script.relayed().await, [1]);
}

#[tokio::test(start_paused = true)]
async fn a_request_is_not_relayed_after_its_deadline() {
    let mut script = Script::new();
    let [_, late] = ["k", "k"].map(|key| script.client.put(key));
    script.relayed().await;
    tokio::time::advance(Duration::from_secs(61)).await;
    script.accept(0).await;
    assert_eq!(
        reason(&script.client.finish().await[&late]),
        "DEADLINE_EXCEEDED"
    );
}
