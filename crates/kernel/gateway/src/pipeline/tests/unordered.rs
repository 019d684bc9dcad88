//! Calls keep no order, and count towards their pipeline's limits.

use cirrus_proto::v1::CallRequest;

use super::*;

/// The clock is paused, so this passes as soon as nothing can happen any more.
const STANDSTILL: Duration = Duration::from_secs(1);

impl Client {
    fn call(&mut self, procedure: &str) -> u64 {
        self.send(Request::Call(CallRequest {
            procedure: procedure.to_owned(),
            key: "{a}".into(),
            args: vec![vec![0; 1000].into()],
            ..CallRequest::default()
        }))
    }

    /// Returns the ids of the answers that arrive until nothing happens any more, sorted.
    async fn answered_ids(&mut self) -> Vec<u64> {
        let mut ids = Vec::new();
        while let Ok(answer) = tokio::time::timeout(STANDSTILL, self.answers.next()).await {
            ids.push(answer.unwrap().unwrap().id);
        }
        ids.sort();
        ids
    }
}

#[tokio::test(start_paused = true)]
async fn a_pipeline_goes_on_without_waiting_for_a_slow_call() {
    let world = Arc::new(World::default());
    let mut client = open(&world, BOUNDS, std::future::pending());
    let slow = client.call("slow");
    let others = [client.put("{a}"), client.call("quick"), client.get("{a}")];
    assert_eq!(client.answered_ids().await, others);

    world.may_slow_calls_end.send_replace(true);
    assert!(matches!(client.finish().await[&slow], Response::Call(_)));
}

#[tokio::test(start_paused = true)]
async fn calls_are_read_only_up_to_the_limits_of_requests_and_bytes() {
    let few_bytes = Bounds {
        bytes: 10_000,
        ..BOUNDS
    };
    for (bounds, running_max) in [(BOUNDS, BOUNDS.requests), (few_bytes, 10)] {
        let world = Arc::new(World::default());
        let mut client = open(&world, bounds, std::future::pending());
        for _ in 0..1000 {
            client.call("slow");
        }
        assert!(client.answered_ids().await.is_empty());
        assert_eq!(world.begun_calls.load(Ordering::Relaxed), running_max);

        world.may_slow_calls_end.send_replace(true);
        assert_eq!(client.finish().await.len(), 1000);
    }
}

#[tokio::test(start_paused = true)]
async fn a_flood_of_calls_does_not_fill_its_callers_queue() {
    let world = Arc::new(World {
        are_calls_queued: true.into(),
        ..World::default()
    });
    let mut client = open(&world, BOUNDS, std::future::pending());
    for _ in 0..1000 {
        client.call("slow");
    }
    assert!(client.answered_ids().await.is_empty());
    assert_eq!(world.begun_calls.load(Ordering::Relaxed), 32);
}

#[tokio::test(start_paused = true)]
async fn a_call_ends_although_its_client_does_not_read() {
    let world = Arc::new(World::default());
    let mut client = open(&world, BOUNDS, std::future::pending());
    let id = client.call("slow");
    assert!(client.answered_ids().await.is_empty());

    world.may_slow_calls_end.send_replace(true);
    tokio::time::sleep(STANDSTILL).await;
    assert_eq!(world.ended_calls.load(Ordering::Relaxed), 1);

    // The answer itself may be what fills the connection.
    world.is_full.store(true, Ordering::Relaxed);
    assert_eq!(client.answered_ids().await, [id]);
}

#[tokio::test(start_paused = true)]
async fn a_stream_that_breaks_cancels_its_calls() {
    let world = Arc::new(World::default());
    let mut client = open(&world, BOUNDS, std::future::pending());
    client.call("slow");
    assert!(client.answered_ids().await.is_empty());

    drop(client);
    world.may_slow_calls_end.send_replace(true);
    tokio::time::sleep(STANDSTILL).await;
    assert_eq!(world.begun_calls.load(Ordering::Relaxed), 1);
    assert_eq!(world.ended_calls.load(Ordering::Relaxed), 0);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_stops_answers_the_calls_that_it_has_read() {
    let world = Arc::new(World::default());
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let mut client = open(&world, BOUNDS, async move { drop(stopped.await) });
    let id = client.call("slow");
    assert!(client.answered_ids().await.is_empty());

    drop(stop);
    client.call("quick");
    assert!(client.answered_ids().await.is_empty());

    world.may_slow_calls_end.send_replace(true);
    assert_eq!(client.answers.next().await.unwrap().unwrap().id, id);
    let failure = client.answers.next().await.unwrap().unwrap_err();
    assert_eq!(failure.reason, Reason::ShuttingDown);
    assert_eq!(world.begun_calls.load(Ordering::Relaxed), 1);
}
