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

/// The hash of a header, and the caller that it identifies.
type Verified = ([u8; 32], Caller);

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
        let decoded = header.get("Basic ".len()..).and_then(|text| {
            String::from_utf8(BASE64_STANDARD.decode(text.trim_ascii()).ok()?).ok()
        });
        let parts = decoded.as_ref().and_then(|decoded| decoded.split_once(':'));
        let (name, given) = parts.ok_or_else(|| {
            unauthenticated("Basic must be followed by ACCOUNT:PASSWORD in Base64")
        })?;
        let account = policy.account(name.as_bytes()).cloned().unwrap_or_default();
        let caller = Caller {
            epoch: account.epoch,
            password_epoch: account.password_epoch,
            ..Caller::account(name)
        };
        let _waiting = self.waiting.try_acquire(Tenant::NONE)?;
        let right = Some((cirrus_auth::sha256(header), caller.clone()));
        let mut turn = self.turn.clone().lock_owned().await;
        let given = given.to_owned();
        if *turn == right {
            return Ok(caller);
        }
        // The thread keeps the turn, even if the client leaves.
        let verify = move || {
            let began = Instant::now();
            let matches = password::matches(&given, &account.password_hash);
            if matches {
                *turn = right
            } else {
                threads::sleep(began.elapsed() * PAUSE_FACTOR)
            }
            matches
        };
        match threads::spawn_blocking(verify)
            .await
            .map_err(Failure::internal)?
        {
            true => Ok(caller),
            false => Err(unauthenticated(format!(
                "the password is wrong, or there is no account {:?}",
                format!("{name:.64}")
            ))),
        }
    }
}
