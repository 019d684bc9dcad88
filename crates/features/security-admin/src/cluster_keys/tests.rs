#![allow(clippy::unwrap_used)]

use cirrus_platform::SystemDisk;
use parking_lot::Mutex;

use super::*;

/// A service with one key, whose reads see each change only after a delay.
#[derive(Default)]
struct LaggingService {
    delay: Duration,
    answer_to_destroy: &'static str,
    /// Whether the next `get` fails in any case.
    is_throttling: Mutex<bool>,
    /// Each `create` and `destroy`, with its time.
    changes: Mutex<Vec<(String, Instant)>>,
}

impl LaggingService {
    fn answer(&self, verb: &str) -> Result<String, Failure> {
        let key = hex(&[7; 32]);
        let mut changes = self.changes.lock();
        if verb != "get" {
            changes.push((verb.to_owned(), Instant::now()));
        }

        let visible = changes.iter().rfind(|(_, at)| at.elapsed() >= self.delay);
        let exists = visible.is_some_and(|(change, _)| change == "create");
        match verb {
            "create" => Ok(format!("id {key}")),
            "destroy" => Ok(self.answer_to_destroy.to_owned()),
            _ if std::mem::take(&mut *self.is_throttling.lock()) => Err(Failure::internal("busy")),
            _ if exists => Ok(key),
            _ => Err(Failure::internal("there is no such key")),
        }
    }
}

impl KeyService for LaggingService {
    fn request<'r>(&'r self, arguments: &'r [&'r str]) -> BoxFuture<'r, Result<String, Failure>> {
        Box::pin(std::future::ready(self.answer(arguments[0])))
    }
}

/// Asks for a key until it gets one, as a node does.
async fn create(keys: &ClusterKeys, disk: &Arc<dyn Disk>) -> String {
    let mut waiting = None;
    for _ in 0..100 {
        if let Ok((id, _key)) = keys.create(disk, &mut waiting).await {
            return id;
        }
    }
    panic!("no key has become readable");
}

#[tokio::test(start_paused = true)]
async fn a_key_that_is_readable_only_later_is_used() {
    let disk: Arc<dyn Disk> = Arc::new(SystemDisk);
    for delay_s in [0, 2, 120] {
        let service = Arc::new(LaggingService {
            delay: Duration::from_secs(delay_s),
            ..Default::default()
        });
        create(&ClusterKeys::Service(service.clone()), &disk).await;
        assert_eq!(service.changes.lock().len(), 1, "after {delay_s} s");
    }
}

#[tokio::test(start_paused = true)]
async fn a_key_that_the_service_keeps_does_not_count_as_destroyed() {
    let disk: Arc<dyn Disk> = Arc::new(SystemDisk);
    for (delay_s, answer_to_destroy, expected) in [
        (0, "", Destruction::Final),
        (2, "", Destruction::Final),
        (120, "", Destruction::Incomplete),
        (0, "{}\nrecoverable\n", Destruction::Incomplete),
    ] {
        let keys = ClusterKeys::Service(Arc::new(LaggingService {
            delay: Duration::from_secs(delay_s),
            answer_to_destroy,
            ..Default::default()
        }));
        let id = create(&keys, &disk).await;
        assert_eq!(keys.destroy(&disk, &id).await, Ok(expected), "{delay_s} s");
    }
}

#[tokio::test(start_paused = true)]
async fn one_throttled_read_does_not_prove_that_a_key_is_gone() {
    let disk: Arc<dyn Disk> = Arc::new(SystemDisk);
    let service = Arc::new(LaggingService {
        delay: Duration::from_secs(120),
        ..Default::default()
    });
    let keys = ClusterKeys::Service(service.clone());
    let id = create(&keys, &disk).await;

    *service.is_throttling.lock() = true;
    assert_eq!(keys.destroy(&disk, &id).await, Ok(Destruction::Incomplete));
}
