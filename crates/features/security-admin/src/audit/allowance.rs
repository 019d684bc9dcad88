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

/// Whose events a counter counts.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Owner {
    caller: String,
    /// `None` if the counter is for the whole account.
    user: Option<Bytes>,
    allowed: bool,
}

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

        let user = Owner {
            caller: event.caller.clone(),
            user: Some(event.user.clone()),
            allowed: event.allowed,
        };
        // Only denials are limited for a whole account.
        let account = (!event.allowed).then(|| Owner {
            caller: event.caller.clone(),
            user: None,
            allowed: false,
        });
        if self.has_used_up(&user, self.period_bytes / 16) {
            return false;
        }
        if let Some(account) = &account
            && self.has_used_up(account, self.period_bytes / 2)
        {
            return false;
        }

        let bytes = event.encoded_len() as u64;
        self.bytes += bytes;
        *self.by_owner.entry(user).or_default() += bytes;
        if let Some(account) = account {
            *self.by_owner.entry(account).or_default() += bytes;
        }
        true
    }

    fn has_used_up(&self, owner: &Owner, allowance_bytes: u64) -> bool {
        let used = self.by_owner.get(owner);
        used.is_some_and(|used| *used >= allowance_bytes)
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
