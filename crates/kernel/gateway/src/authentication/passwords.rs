//! Verifies passwords one at a time, so that guessing takes only a small part of one processor.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use cirrus_auth::{Policy, password, unauthenticated};
use cirrus_limiter::{Limiter, Tenant};
use cirrus_platform::threads;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::Caller;
use std::sync::Arc;
use tokio::sync::Mutex;
use tokio::time::Instant;

const WAITING_MAX: usize = 64;
/// After a wrong password, the next one waits this many times as long as verifying took.
const PAUSE_FACTOR: u32 = 4;

/// Credentials whose password was right.
#[derive(PartialEq)]
struct Verified {
    header_hash: [u8; 32],
    caller: Caller,
}

pub(super) struct Passwords {
    waiting: Limiter,
    /// Contains the last credentials that were right: the first requests of a client often come
    /// together.
    turn: Arc<Mutex<Option<Verified>>>,
}

impl Passwords {
    pub(super) fn new() -> Passwords {
        Passwords {
            waiting: Limiter::with_metric("password checks", WAITING_MAX),
            turn: Arc::default(),
        }
    }

    /// Verifies the value of a header that begins with "Basic ".
    pub(super) async fn verify(&self, header: &[u8], policy: &Policy) -> Result<Caller, Failure> {
        let decoded = decode_basic(header);
        let parts = decoded.as_ref().and_then(|decoded| decoded.split_once(':'));
        let (name, given) = parts.ok_or_else(|| {
            unauthenticated(
                "the Authorization header must have ACCOUNT:PASSWORD in Base64 after Basic",
            )
        })?;

        // An unknown account gets the same failure as a wrong password.
        let account = policy.account(name.as_bytes()).cloned().unwrap_or_default();
        let caller = Caller {
            epoch: account.epoch,
            password_epoch: account.password_epoch,
            ..Caller::account(name)
        };

        let _waiting = self.waiting.try_acquire(Tenant::NONE)?;
        let candidate = Some(Verified {
            header_hash: cirrus_auth::sha256(header),
            caller: caller.clone(),
        });
        let mut turn = self.turn.clone().lock_owned().await;
        let given = given.to_owned();
        // The same credentials were the last to be verified successfully.
        if *turn == candidate {
            return Ok(caller);
        }

        // The closure owns the lock `turn`, so the next verification waits for this one and its
        // pause, even if the client disconnects.
        let verify = move || {
            let began = Instant::now();
            let matches = password::matches(&given, &account.password_hash);
            if matches {
                *turn = candidate;
            } else {
                threads::sleep(began.elapsed() * PAUSE_FACTOR);
            }
            matches
        };
        let is_right = threads::spawn_blocking(verify)
            .await
            .map_err(Failure::internal)?;
        if !is_right {
            let shortened_name = format!("{name:.64}");
            return Err(unauthenticated(format!(
                "the password is wrong, or there is no account {shortened_name:?}"
            )));
        }
        Ok(caller)
    }
}

/// Returns the text after "Basic "; `None` unless it is UTF-8 in Base64.
fn decode_basic(header: &[u8]) -> Option<String> {
    let encoded = header.get("Basic ".len()..)?;
    let decoded = BASE64_STANDARD.decode(encoded.trim_ascii()).ok()?;
    String::from_utf8(decoded).ok()
}
