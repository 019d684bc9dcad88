//! Keeps one user's events from pushing the others' out of the files.
//!
//! A period ends when as many bytes have been written as the files keep, or after the time for
//! which they keep them. In each period, a user's denials may take a sixteenth of these bytes, and
//! so may its other events. An account's denials may take half, however many users it invents. What
//! comes beyond that goes to separate files.

use std::collections::BTreeMap;

use bytes::Bytes;
use cirrus_proto::v1::AuditEvent;
use prost::Message as _;

/// Maximum number of counters. When it is reached, the small ones are forgotten.
const COUNTERS_MAX: usize = 16_384;

/// A caller, its user unless the counter is for the whole account, and whether the events were
/// allowed.
type Owner = (String, Option<Bytes>, bool);

pub(super) struct Allowances {
    period_ms: u64,
    period_bytes: u64,
    began_ms: u64,
    bytes: u64,
    by_owner: BTreeMap<Owner, u64>,
}

impl Allowances {
    pub(super) fn new(period_ms: u64, period_bytes: u64) -> Allowances {
        Allowances {
            period_ms,
            period_bytes,
            began_ms: 0,
            bytes: 0,
            by_owner: BTreeMap::new(),
        }
    }

    /// Counts an event, if it is within its user's allowance. Returns whether it is.
    pub(super) fn take(&mut self, event: &AuditEvent, now_ms: u64) -> bool {
        if self.bytes >= self.period_bytes || now_ms >= self.began_ms + self.period_ms {
            self.began_ms = now_ms;
            self.bytes = 0;
            self.by_owner = BTreeMap::new();
        }
        if self.by_owner.len() >= COUNTERS_MAX {
            // An event counts at most twice, so at most half of the counters are above this.
            let small = 4 * self.bytes / COUNTERS_MAX as u64;
            self.by_owner.retain(|_, bytes| *bytes > small);
        }
        let user = (
            (
                event.caller.clone(),
                Some(event.user.clone()),
                event.allowed,
            ),
            self.period_bytes / 16,
        );
        let account =
            (!event.allowed).then(|| ((event.caller.clone(), None, false), self.period_bytes / 2));
        let limits = [Some(user), account];
        if limits
            .iter()
            .flatten()
            .any(|(owner, most)| self.by_owner.get(owner).is_some_and(|used| used >= most))
        {
            return false;
        }
        let bytes = event.encoded_len() as u64;
        self.bytes += bytes;
        limits
            .into_iter()
            .flatten()
            .for_each(|(owner, _)| *self.by_owner.entry(owner).or_default() += bytes);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_flood_of_denials_fills_the_files_of_the_others() {
        let denial = |caller: &str, user: &str| AuditEvent {
            caller: caller.to_owned(),
            user: user.to_owned().into(),
            ..Default::default()
        };
        let mut allowances = Allowances::new(1000, 16_000);
        (0..10_000).for_each(|_| _ = allowances.take(&denial("shop", "ada"), 5000));
        assert!(allowances.bytes < 1100 && allowances.take(&denial("shop", "bob"), 5000));
        (0..10_000).for_each(|user| _ = allowances.take(&denial("shop", &user.to_string()), 5000));
        assert!(allowances.bytes < 8100 && allowances.take(&denial("bank", ""), 5000));
        assert!(
            allowances.take(&denial("shop", "ada"), 6000),
            "a new period has begun"
        );
    }
}
