//! Limits how many requests or streams of a kind run at the same time. Above the limit, new ones are refused immediately, with a retry
//! delay.

use std::hash::BuildHasher as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use cirrus_proto::internal::v1::Caller;
use cirrus_proto::{Failure, Reason};
use hashbrown::HashMap;
use metrics::Gauge;
use parking_lot::Mutex;

/// How long clients should wait before they retry refused work: long enough for a queue to drain, but too short for people to notice.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Limits one kind of work, such as scans. Cheap to clone; all clones share one counter.
#[derive(Clone)]
pub(crate) struct Admission {
    shared: Arc<Shared>,
}

struct Shared {
    what: &'static str,
    most: usize,
    current: AtomicUsize,
    /// The places that callers with credentials have, and those of their tokens for one user.
    by_caller: Mutex<HashMap<u64, usize>>,
    gauge: Gauge,
}

/// An admitted piece of work. It takes one of the `most` places until it is dropped.
pub(crate) struct Admitted {
    shared: Arc<Shared>,
    /// Its entries in `by_caller`.
    share_ids: [Option<u64>; 2],
}

/// Admitted work that has temporarily given up its place.
pub(crate) struct SteppedAside {
    shared: Arc<Shared>,
}

impl Admission {
    /// Creates a limit of `most` concurrent pieces of work. `what` names this work in errors and metrics, for example "scans".
    pub(crate) fn new(what: &'static str, most: usize) -> Admission {
        let gauge = metrics::gauge!("cirrus_requests_in_flight", "kind" => what);
        Admission {
            shared: Arc::new(Shared { what, most, current: AtomicUsize::new(0), by_caller: Mutex::default(), gauge }),
        }
    }

    /// Admits another piece of work, or fails with TOO_MANY_REQUESTS.
    pub(crate) fn admit(&self) -> Result<Admitted, Failure> {
        let shared = &self.shared;
        if shared.current.fetch_add(1, Ordering::Relaxed) >= shared.most {
            shared.current.fetch_sub(1, Ordering::Relaxed);
            let message = format!("the node has {} {} under way, its limit", shared.most, shared.what);
            return Err(Failure::new(Reason::TooManyRequests, message)
                .with("limit", shared.most)
                .retry_after(RETRY_DELAY));
        }
        shared.gauge.increment(1.0);
        Ok(Admitted { shared: Arc::clone(shared), share_ids: [None; 2] })
    }

    /// Like [`Admission::admit`], but one caller leaves about a quarter of the places that it finds free to the others. A token for one
    /// user leaves half of them, so that its account's other users still get some.
    pub(crate) fn admit_for(&self, caller: &Caller) -> Result<Admitted, Failure> {
        let mut admitted = self.admit()?;
        let Some(share_id) = caller.share_id() else { return Ok(admitted) };
        let mut by_caller = self.shared.by_caller.lock();
        let of_user =
            (!caller.only_user.is_empty()).then(|| by_caller.hasher().hash_one((share_id, &caller.only_user)));
        let (share_ids, free) = ([Some(share_id), of_user], self.shared.most.saturating_sub(self.current()));
        for (id, most) in share_ids.into_iter().flatten().zip([3 * free, free.saturating_sub(1)]) {
            if let Some(&own) = by_caller.get(&id).filter(|own| **own > most) {
                let message =
                    format!("{} has {own} {} under way, its share of this node", caller.label(), self.shared.what);
                return Err(Failure::new(Reason::ShareExceeded, message).with("limit", own).retry_after(RETRY_DELAY));
            }
        }
        share_ids.into_iter().flatten().for_each(|id| *by_caller.entry(id).or_default() += 1);
        admitted.share_ids = share_ids;
        Ok(admitted)
    }

    /// Temporarily frees the place of admitted work while it waits for its client. Once the returned value is dropped, the work takes a
    /// place again, even if this exceeds the limit for a while.
    pub(crate) fn step_aside(&self) -> SteppedAside {
        self.shared.current.fetch_sub(1, Ordering::Relaxed);
        SteppedAside { shared: Arc::clone(&self.shared) }
    }

    /// Returns the number of admitted pieces of work, excluding those that have stepped aside.
    pub(crate) fn current(&self) -> usize {
        self.shared.current.load(Ordering::Relaxed)
    }
}

impl Drop for Admitted {
    fn drop(&mut self) {
        self.shared.current.fetch_sub(1, Ordering::Relaxed);
        self.shared.gauge.decrement(1.0);
        for share_id in self.share_ids.into_iter().flatten() {
            let mut by_caller = self.shared.by_caller.lock();
            if let Some(own @ 2..) = by_caller.remove(&share_id) {
                by_caller.insert(share_id, own - 1);
            }
        }
    }
}

impl Drop for SteppedAside {
    fn drop(&mut self) {
        self.shared.current.fetch_add(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn one_user_leaves_places_for_its_accounts_other_users() {
        let of = |user: &'static str| Caller { only_user: user.into(), ..Caller::account("shop") };
        for most in [4, 100] {
            let admission = Admission::new("imports", most);
            let taken: Vec<_> = (0..most).map_while(|_| admission.admit_for(&of("ada")).ok()).collect();
            assert!(taken.len() <= most / 2 && admission.admit_for(&of("bob")).is_ok());
        }
    }

    #[test]
    fn one_caller_leaves_places_for_the_others() {
        let (admission, mallory) = (Admission::new("scans", 100), Caller::account("mallory"));
        let taken: Vec<_> = (0..100).map_while(|_| admission.admit_for(&mallory).ok()).collect();
        assert_eq!(taken.len(), 75);
        assert!(admission.admit_for(&Caller::account("ada")).is_ok());
        drop(taken);
        assert!(admission.shared.by_caller.lock().is_empty() && admission.current() == 0);
    }

    #[test]
    fn work_above_the_bound_is_refused_until_there_is_room() {
        let admission = Admission::new("scans", 2);
        let first = admission.admit().unwrap();
        let _second = admission.admit().unwrap();
        let failure = admission.admit().err().unwrap();
        assert_eq!(failure.reason, Reason::TooManyRequests);
        assert!(failure.retry_after.is_some());
        assert_eq!(admission.current(), 2, "a refusal takes no room");
        drop(first);
        assert!(admission.admit().is_ok());
        let _third = admission.admit().unwrap();
        let aside = admission.step_aside();
        assert!(admission.admit().is_ok(), "who waits for its client keeps nobody out");
        drop(aside);
        assert!(admission.admit().is_err());
    }
}
