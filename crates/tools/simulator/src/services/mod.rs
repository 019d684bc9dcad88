//! The services outside the cluster, and how they fail: an object store for the archive, and a key
//! management service.

mod keys;
mod store;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

pub(crate) use self::keys::KeyVault;
pub(crate) use self::store::Bucket;
use crate::faults::{Fault, FaultKind};
use crate::host::Settings;
use crate::randomness::Dice;
use crate::time;

/// What goes wrong with a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ServiceFault {
    Store(Outage),
    /// The store returns to an earlier state, as if somebody had restored it from its own backup.
    StoreGoesBack,
    Keys(Outage),
}

/// How a service treats requests for a while.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outage {
    Refuses,
    /// Half of the requests fail, and half of these take effect nevertheless.
    Flaky,
    /// One request in five fails.
    Unreliable,
    Hangs,
}

impl ServiceFault {
    pub(crate) const NAMES: [&str; 3] = [
        "failing archive",
        "archive that goes back in time",
        "failing key service",
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            ServiceFault::Store(_) => Self::NAMES[0],
            ServiceFault::StoreGoesBack => Self::NAMES[1],
            ServiceFault::Keys(_) => Self::NAMES[2],
        }
    }
}

/// Both services. Clones refer to the same ones.
#[derive(Clone, Default)]
pub(crate) struct Services {
    pub(crate) bucket: Arc<Bucket>,
    pub(crate) keys: Arc<KeyVault>,
}

impl Services {
    /// Returns whether the fault changes anything.
    pub(crate) fn inflict(&self, fault: ServiceFault, lasts: Duration) -> bool {
        match fault {
            ServiceFault::Store(outage) => self.bucket.fail(outage, lasts),
            ServiceFault::StoreGoesBack => return self.bucket.go_back(),
            ServiceFault::Keys(outage) => self.keys.health.set(Some((outage, time::now() + lasts))),
        }
        true
    }

    /// Whether the key service answers. A node that has just started may need it to serve.
    pub(crate) fn has_keys(&self) -> bool {
        self.keys.health.outage().is_none()
    }

    pub(crate) fn heal(&self) {
        self.bucket.health.set(None);
        self.keys.health.set(None);
    }
}

/// Plans the faults of the services that a run uses.
pub(crate) fn plan(seed: u64, settings: &Settings, from: Duration, to: Duration) -> Vec<Fault> {
    let mut dice = Dice::new(seed, "services");
    let mut faults = Vec::new();
    let mut at = from;
    // After the store has gone back, less can be checked, so most runs do without.
    let goes_back = dice.once_in(4);
    while at < to {
        at += Duration::from_millis(dice.within(1_000..=20_000));
        let outage = dice.one_of(&[
            Outage::Refuses,
            Outage::Refuses,
            Outage::Flaky,
            Outage::Hangs,
        ]);
        let store = if goes_back && dice.once_in(3) {
            ServiceFault::StoreGoesBack
        } else {
            ServiceFault::Store(outage)
        };
        let (fault, is_used) = if dice.once_in(2) {
            (store, settings.archives)
        } else {
            (ServiceFault::Keys(outage), settings.encrypts)
        };
        let lasts = Duration::from_millis(dice.within(100..=20_000));
        if is_used && at < to {
            let kind = FaultKind::Service(fault);
            faults.push(Fault { at, kind, lasts });
        }
    }
    faults
}

/// The outage that a service has, and when it ends.
#[derive(Debug, Default)]
struct Health(Mutex<Option<(Outage, Duration)>>);

impl Health {
    fn set(&self, outage: Option<(Outage, Duration)>) {
        *self.0.lock() = outage;
    }

    fn outage(&self) -> Option<Outage> {
        self.0
            .lock()
            .filter(|(_, until)| time::now() < *until)
            .map(|(outage, _)| outage)
    }

    /// Runs a request as the service does now. Returns `None` if its sender sees it fail.
    async fn serve<T>(&self, request: impl Future<Output = T>) -> Option<T> {
        tokio::time::sleep(Duration::from_millis(rand::random_range(1..=20))).await;
        while self.outage() == Some(Outage::Hangs) {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        match self.outage() {
            Some(Outage::Refuses) => None,
            Some(Outage::Unreliable) if rand::random_ratio(1, 5) => None,
            Some(Outage::Flaky) if rand::random() => {
                if rand::random() {
                    request.await;
                }
                None
            }
            _ => Some(request.await),
        }
    }
}
