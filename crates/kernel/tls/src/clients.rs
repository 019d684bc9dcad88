//! Remembers which certificates a node's clients use, so that their expiry can be announced.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

/// Maximum number of certificates to remember. Those that expire last are forgotten first.
const REMEMBERED_MAX: usize = 1024;
/// A certificate that no connection has had for this long is forgotten. A daily job still counts.
const UNUSED_MAX_MS: u64 = 25 * 60 * 60 * 1000;

/// A certificate with which a client has connected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientCertificate {
    /// The account that it names.
    pub account: String,
    /// When it expires, in Unix milliseconds.
    pub expires_at_ms: u64,
    /// The account's epoch that it names.
    pub epoch: u64,
    /// When a client was last refused after the expiry, in Unix milliseconds.
    pub last_refused_ms: Option<u64>,
}

/// Each open connection holds a clone of this, for its certificate.
pub(crate) type InUse = Arc<()>;

#[derive(Default)]
struct Usage {
    connections: InUse,
    epoch: u64,
    last_used_ms: u64,
    last_refused_ms: Option<u64>,
}

/// The certificates in use, by their expiry and their account.
#[derive(Default)]
pub(crate) struct ClientCertificates(BTreeMap<(u64, String), Usage>);

impl ClientCertificates {
    /// Records a handshake. The connection must keep the result while it is open.
    pub(crate) fn note(
        &mut self,
        account: &str,
        epoch: u64,
        expires_at_ms: u64,
        now_ms: u64,
    ) -> InUse {
        let usage = self
            .0
            .entry((expires_at_ms, account.to_owned()))
            .or_default();
        usage.epoch = epoch.max(usage.epoch);
        usage.last_used_ms = now_ms;
        let in_use = usage.connections.clone();

        if self.0.len() > REMEMBERED_MAX {
            self.0.pop_last();
        }
        in_use
    }

    /// Records a refusal for the certificates with this expiry, unless they are still valid.
    pub(crate) fn note_refusal(&mut self, expires_at_ms: u64, now_ms: u64) {
        if now_ms < expires_at_ms {
            return;
        }
        let with_expiry = (expires_at_ms, String::new())..(expires_at_ms + 1, String::new());
        for (_, usage) in self.0.range_mut(with_expiry) {
            usage.last_refused_ms = Some(now_ms);
        }
    }

    /// Returns the certificates in the order of their expiry. First forgets those that are no
    /// longer used, or whose account has since used one that lasts longer.
    pub(crate) fn refresh(&mut self, now_ms: u64) -> Vec<ClientCertificate> {
        let mut current = Vec::new();
        let mut successor_used_ms: HashMap<String, u64> = HashMap::new();
        for (key, mut usage) in std::mem::take(&mut self.0).into_iter().rev() {
            let is_open = Arc::strong_count(&usage.connections) > 1;
            if is_open {
                usage.last_used_ms = now_ms;
            }

            let (expires_at_ms, account) = key.clone();
            let last_used_ms = usage.last_used_ms;
            let successor_ms = successor_used_ms.entry(account.clone()).or_default();
            let is_replaced = !is_open && *successor_ms >= last_used_ms;
            *successor_ms = last_used_ms.max(*successor_ms);
            if is_replaced || last_used_ms + UNUSED_MAX_MS < now_ms {
                continue;
            }

            current.push(ClientCertificate {
                account,
                expires_at_ms,
                epoch: usage.epoch,
                last_refused_ms: usage.last_refused_ms,
            });
            self.0.insert(key, usage);
        }
        current.reverse();
        current
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expiries(clients: &mut ClientCertificates, now_ms: u64) -> Vec<u64> {
        let current = clients.refresh(now_ms);
        current.iter().map(|used| used.expires_at_ms).collect()
    }

    #[test]
    fn a_certificate_counts_until_its_last_client_has_a_new_one() {
        let mut clients = ClientCertificates::default();
        let old_connection = clients.note("shop", 0, 100, 1);
        let _new_connection = clients.note("shop", 0, 200, 2);
        drop(clients.note("report", 0, 150, 2));
        assert_eq!(expiries(&mut clients, 3), [100, 150, 200]);

        drop(old_connection);
        assert_eq!(expiries(&mut clients, 4), [150, 200]);
        assert_eq!(expiries(&mut clients, 2 * UNUSED_MAX_MS), [200]);
    }

    #[test]
    fn a_refusal_counts_only_for_a_known_certificate_that_has_expired() {
        let mut clients = ClientCertificates::default();
        let _connection = clients.note("shop", 0, 100, 1);
        clients.note_refusal(100, 99);
        clients.note_refusal(99, 101);
        assert_eq!(clients.refresh(101)[0].last_refused_ms, None);

        clients.note_refusal(100, 102);
        assert_eq!(clients.refresh(103)[0].last_refused_ms, Some(102));
    }
}
