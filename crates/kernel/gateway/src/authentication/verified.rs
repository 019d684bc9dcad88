//! Remembers the tokens and passwords that were verified, so that each request need not do that
//! again. Looking one up takes no lock.

use arc_swap::ArcSwap;
use cirrus_auth::sha256;
use cirrus_proto::internal::v1::{Caller, CallerKind};
use rpds::HashTrieMapSync;

/// Maximum number of tokens and passwords that need not be verified again.
const VERIFIED_MAX: usize = 10_000;

/// Callers by the SHA-256 of their headers. A changed copy shares nearly all its memory.
type Callers = HashTrieMapSync<[u8; 32], Caller>;

/// The callers of the headers that were verified.
pub(super) struct VerifiedHeaders(ArcSwap<Callers>);

impl VerifiedHeaders {
    pub(super) fn new() -> VerifiedHeaders {
        VerifiedHeaders(ArcSwap::from_pointee(Callers::new_sync()))
    }

    pub(super) fn get(&self, header: &[u8]) -> Option<Caller> {
        self.0.load().get(&sha256(header)).cloned()
    }

    pub(super) fn insert(&self, header: &[u8], caller: &Caller) {
        let hash = sha256(header);
        self.0
            .rcu(|callers| with_room(callers).insert(hash, caller.clone()));
    }

    /// Forgets all tokens of the identity provider.
    pub(super) fn forget_jwts(&self) {
        self.0
            .rcu(|callers| filtered(callers, |caller| caller.kind() != CallerKind::Jwt));
    }
}

/// Returns a copy that has room for one more caller.
fn with_room(callers: &Callers) -> Callers {
    if callers.size() < VERIFIED_MAX {
        return callers.clone();
    }

    // Evict the tokens first, which are cheap to verify again. Passwords are slow to verify. They
    // never expire, so their `expires_at_ms` is 0.
    let passwords = filtered(callers, |caller| caller.expires_at_ms == 0);
    if passwords.size() < VERIFIED_MAX {
        passwords
    } else {
        Callers::new_sync()
    }
}

fn filtered(callers: &Callers, keeps: impl Fn(&Caller) -> bool) -> Callers {
    let mut kept = Callers::new_sync();
    for (hash, caller) in callers {
        if keeps(caller) {
            kept.insert_mut(*hash, caller.clone());
        }
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_tokens_is_bounded_and_evicts_no_password() {
        let verified = VerifiedHeaders::new();
        let by_password = Caller::account("shop");
        verified.insert(b"password", &by_password);

        let by_token = Caller {
            expires_at_ms: 1,
            ..Caller::account("shop")
        };
        for number in 0..VERIFIED_MAX {
            verified.insert(&number.to_be_bytes(), &by_token);
        }

        assert!(verified.0.load().size() <= VERIFIED_MAX);
        assert_eq!(verified.get(b"password"), Some(by_password));
        let last = VERIFIED_MAX - 1;
        assert_eq!(verified.get(&last.to_be_bytes()), Some(by_token));
    }
}
