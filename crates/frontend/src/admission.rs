//! Limits how many requests or streams of a kind run at the same time. Above the limit, new ones are refused immediately, with a retry
//! delay.
//!
//! Nobody gets all permits. An account gets about three quarters of those that it finds free, and a token for one user about a quarter of
//! what its account could still get. A user who holds none gets one even if the account has used up its part.

use std::hash::BuildHasher as _;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use cirrus_proto::internal::v1::Caller;
use cirrus_proto::{Failure, Reason};
use hashbrown::{DefaultHashBuilder, HashMap};
use metrics::Gauge;
use parking_lot::Mutex;

/// How long clients should wait before they retry refused work: long enough for a queue to drain, but too short for people to notice.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Those for whom a request counts. All tokens that were derived for one user have the same share. The ids are valid only in this process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Share {
    /// 0 if callers cannot be told apart, as in a cluster without accounts.
    pub account: u64,
    /// 0 unless the caller's token reaches only one user.
    pub user: u64,
}

impl Share {
    /// No share: only the limits of the whole node apply.
    pub const NONE: Share = Share { account: 0, user: 0 };
    /// The one share of all who use open methods.
    pub(crate) const STRANGERS: Share = Share { account: 1, user: 0 };

    pub(crate) fn of(caller: &Caller) -> Share {
        static HASHER: LazyLock<DefaultHashBuilder> = LazyLock::new(DefaultHashBuilder::default);
        let Some(account) = caller.share_id() else { return Share::NONE };
        let user = if caller.only_user.is_empty() { 0 } else { HASHER.hash_one((account, &caller.only_user)) };
        Share { account, user }
    }

    /// Returns the user's id, or else the account's.
    #[inline]
    pub fn tenant(self) -> u64 {
        if self.user == 0 { self.account } else { self.user }
    }

    fn ids(self) -> impl Iterator<Item = u64> {
        [self.account, self.user].into_iter().filter(|id| *id != 0)
    }
}

/// Limits one kind of work, such as scans. Cheap to clone; all clones share one counter.
#[derive(Clone)]
pub struct Admission {
    shared: Arc<Shared>,
}

struct Shared {
    what: &'static str,
    most: usize,
    current: AtomicUsize,
    /// What each account and each user holds.
    held: Mutex<HashMap<u64, usize>>,
    gauge: Gauge,
}

/// An admitted piece of work. It counts until it is dropped.
pub struct Permit {
    shared: Arc<Shared>,
    share: Share,
    weight: usize,
}

/// Admitted work that has temporarily given up its permit.
pub(crate) struct SteppedAside {
    shared: Arc<Shared>,
}

impl Admission {
    /// Creates a limit of `most` concurrent pieces of work. `what` names this work in errors and metrics, for example "scans".
    pub fn new(what: &'static str, most: usize) -> Admission {
        let gauge = metrics::gauge!("cirrus_requests_in_flight", "kind" => what);
        Admission {
            shared: Arc::new(Shared { what, most, current: AtomicUsize::new(0), held: Mutex::default(), gauge }),
        }
    }

    /// Admits another piece of work.
    ///
    /// # Errors
    /// TOO_MANY_REQUESTS if the node is at its limit; SHARE_EXCEEDED if the user or the account is.
    #[inline]
    pub fn admit(&self, share: Share) -> Result<Permit, Failure> {
        self.admit_weighted(share, 1)
    }

    /// Like [`Admission::admit`], for work that counts `weight` times. It is admitted if one more would be, so any weight can be.
    pub fn admit_weighted(&self, share: Share, weight: usize) -> Result<Permit, Failure> {
        let Shared { what, most, current, held, gauge } = &*self.shared;
        let before = current.fetch_add(weight, Ordering::Relaxed);
        if before >= *most {
            current.fetch_sub(weight, Ordering::Relaxed);
            let message = format!("the node has {most} {what} under way, its limit");
            return Err(Failure::new(Reason::TooManyRequests, message).with("limit", most).retry_after(RETRY_DELAY));
        }
        gauge.increment(weight as f64);
        let mut permit = Permit { shared: Arc::clone(&self.shared), share: Share::NONE, weight };
        if share != Share::NONE {
            let mut held = held.lock();
            if let Some((who, own)) = exceeded(&held, share, most - before - 1) {
                let message = format!("{who} has {own} {what} under way, its share of this node");
                return Err(Failure::new(Reason::ShareExceeded, message).with("limit", own).retry_after(RETRY_DELAY));
            }
            share.ids().for_each(|id| *held.entry(id).or_default() += weight);
            permit.share = share;
        }
        Ok(permit)
    }

    /// Temporarily frees the permit of work that waits for its client. Once the returned value is dropped, the work counts again, even if
    /// this exceeds the limit for a while.
    pub(crate) fn step_aside(&self) -> SteppedAside {
        self.shared.current.fetch_sub(1, Ordering::Relaxed);
        SteppedAside { shared: Arc::clone(&self.shared) }
    }

    /// Returns the number of admitted pieces of work, excluding those that have stepped aside.
    pub(crate) fn current(&self) -> usize {
        self.shared.current.load(Ordering::Relaxed)
    }
}

/// Returns who has used up its share, and what it holds. `free` is what would be left after one more.
fn exceeded(held: &HashMap<u64, usize>, share: Share, free: usize) -> Option<(&'static str, usize)> {
    let of_account = held.get(&share.account).copied().unwrap_or(0);
    let of_user = (share.user != 0).then(|| held.get(&share.user).copied().unwrap_or(0));
    let account_max = free.saturating_mul(if of_user == Some(0) { 15 } else { 3 });
    let left_to_account = account_max.saturating_sub(of_account) / 4;
    match of_user {
        Some(own) if 3 * own > left_to_account => Some(("the token's user", own)),
        _ => (of_account > account_max).then_some(("the caller's account", of_account)),
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.shared.current.fetch_sub(self.weight, Ordering::Relaxed);
        self.shared.gauge.decrement(self.weight as f64);
        if self.share != Share::NONE {
            let mut held = self.shared.held.lock();
            for id in self.share.ids() {
                if let Some(own) = held.remove(&id).filter(|own| *own > self.weight) {
                    held.insert(id, own - self.weight);
                }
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

    fn of_user(number: usize) -> Share {
        Share::of(&Caller { only_user: format!("user{number}").into(), ..Caller::account("shop") })
    }

    fn take_all(admission: &Admission, share: Share) -> Vec<Permit> {
        std::iter::from_fn(|| admission.admit(share).ok()).collect()
    }

    #[test]
    fn greedy_users_leave_permits_for_their_accounts_other_users() {
        for (most, greedy) in [(4, 2), (16, 8), (256, 50)] {
            let admission = Admission::new("watchers", most);
            let taken: Vec<_> = (1..=greedy).map(|user| take_all(&admission, of_user(user))).collect();
            assert!(taken[0].len() <= most / 4 && admission.admit(of_user(0)).is_ok(), "{most}");
        }
    }

    #[test]
    fn an_account_leaves_permits_for_the_others_however_many_users_it_invents() {
        let (admission, ada) = (Admission::new("scans", 100), Share::of(&Caller::account("ada")));
        let alone = take_all(&admission, Share::of(&Caller::account("shop")));
        let invented: Vec<_> = (0..1000).map(|user| take_all(&admission, of_user(user))).collect();
        assert!(alone.len() == 75 && admission.admit(ada).is_ok());
        drop((alone, invented));
        assert!(admission.shared.held.lock().is_empty() && admission.current() == 0);
    }

    #[test]
    fn a_heavy_piece_of_work_uses_up_only_its_own_share() {
        let admission = Admission::new("KiB", 1000);
        let heavy = admission.admit_weighted(of_user(1), 300).unwrap();
        assert_eq!(admission.admit(of_user(1)).err().unwrap().reason, Reason::ShareExceeded);
        assert!(admission.admit_weighted(of_user(2), 300).is_ok());
        drop(heavy);
        assert!(admission.shared.held.lock().is_empty() && admission.current() == 0);
    }

    #[test]
    fn work_above_the_bound_is_refused_until_there_is_room() {
        let admission = Admission::new("scans", 2);
        let first = admission.admit(Share::NONE).unwrap();
        let _second = admission.admit(Share::NONE).unwrap();
        let failure = admission.admit(Share::NONE).err().unwrap();
        assert_eq!(failure.reason, Reason::TooManyRequests);
        assert!(failure.retry_after.is_some());
        assert_eq!(admission.current(), 2, "a refusal takes no room");
        drop(first);
        assert!(admission.admit(Share::NONE).is_ok());
        let _third = admission.admit(Share::NONE).unwrap();
        let aside = admission.step_aside();
        assert!(admission.admit(Share::NONE).is_ok(), "who waits for its client keeps nobody out");
        drop(aside);
        assert!(admission.admit(Share::NONE).is_err());
    }
}
