//! Charges work that no shard's leader sees, such as reads of the past, to its caller and its user.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cirrus_evaluator::{Claim, Evaluators, Running};
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::Caller;
use cirrus_quarantine::Code;
use tokio::time::Instant;

use crate::context::RequestContext;

/// The shares and the quota to which one request counts.
#[derive(Clone)]
pub struct Meter {
    evaluators: Arc<Evaluators>,
    caller: Caller,
    user: Bytes,
}

impl Meter {
    /// `user` owns the request's data; empty if there is no single one.
    pub fn new(evaluators: &Arc<Evaluators>, caller: &Caller, user: &[u8]) -> Meter {
        // A token's own user always pays. Its request may name another user and be refused, and
        // that user must not pay for the refusal.
        let user = if caller.only_user.is_empty() {
            user
        } else {
            &caller.only_user
        };
        Meter {
            evaluators: evaluators.clone(),
            caller: caller.clone(),
            user: Bytes::copy_from_slice(user),
        }
    }

    fn claim(&self) -> Claim<'_> {
        Claim::of_caller(&self.caller, &self.user)
    }

    /// Admits the request, after waiting until any use beyond the share or quota (the debt) is paid
    /// off. Fails with QUOTA_EXCEEDED or SHARE_EXCEEDED.
    pub async fn enter(&self, deadline: Instant) -> Result<Running, Failure> {
        self.evaluators
            .shares()
            .enter(self.claim(), &self.evaluators.rights().policy(), deadline)
            .await
    }

    /// Counts a request that is costly to parse. Fails with QUOTA_EXCEEDED.
    pub(crate) fn count_parsing(&self) -> Result<(), Failure> {
        let policy = self.evaluators.rights().policy();
        self.evaluators
            .shares()
            .count_parsing(self.claim(), &policy)
    }

    /// Returns how long work must wait until the debt is paid, and the quota of processor time
    /// allows more.
    pub fn pause_owed(&self) -> Duration {
        self.evaluators.shares().pause_owed(self.claim())
    }

    /// Runs work on this thread, and charges its processor time.
    pub fn measure<T>(&self, work: impl FnOnce() -> T) -> T {
        self.evaluators.shares().measure(self.claim(), work)
    }

    /// Like [`Self::measure`], for work that runs the caller's SQL on connections of its own. It
    /// may also fail with QUARANTINED.
    pub fn run_sql<T>(&self, work: impl FnOnce() -> Result<T, Failure>) -> Result<T, Failure> {
        let suspect = self.claim().suspect(Code::Sql(&[]));
        // The outer result comes from the quarantine, and the inner one from `work`.
        self.measure(|| self.evaluators.quarantine().run(&suspect, work))?
    }

    /// Runs a future, and charges the processor time that polling it takes.
    pub async fn measure_future<F: Future>(&self, work: F) -> F::Output {
        let mut work = pin!(work);
        poll_fn(|context| self.measure(|| work.as_mut().poll(context))).await
    }

    /// Charges processor time that other tasks have spent for the request.
    pub fn charge_time(&self, time: Duration) {
        if !time.is_zero() {
            self.evaluators.shares().charge_time(self.claim(), time);
        }
    }

    /// Charges the bytes of an answer.
    pub fn charge_answer(&self, bytes: usize) {
        let is_written = false;
        self.evaluators
            .shares()
            .charge_bytes(self.claim(), bytes, is_written);
    }
}

/// Counts a request that names no data towards the quota of the token's user, if it has one.
pub async fn charge_own_user(
    evaluators: &Arc<Evaluators>,
    context: &RequestContext,
) -> Result<(), Failure> {
    let user = &context.caller.only_user;
    if user.is_empty() {
        return Ok(());
    }

    let meter = Meter::new(evaluators, &context.caller, user);
    drop(meter.enter(context.deadline).await?);
    Ok(())
}
