//! A request that is too large, or for which its caller has no room, gets an error of its own.
//!
//! To close its connection instead would lose the replies to its neighbours. Clients then send
//! those again, together with the refused request, so that an INCR counts many times.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::BytesMut;
use cirrus_redis_commands::arguments::is;
use cirrus_redis_commands::{Error, Skipper};
use tokio::time::{Instant, Sleep};

use crate::backend::Backend;

/// A request that cannot be served.
pub(crate) struct BadRequest {
    pub(crate) error: Error,
    pub(crate) kind: BadRequestKind,
}

pub(crate) enum BadRequestKind {
    /// The start of the next request is unknown, so the connection must end.
    Fatal,
    Skipped,
    /// The next transaction must not commit without it.
    SkippedWatch,
}

impl From<Error> for BadRequest {
    fn from(error: Error) -> BadRequest {
        BadRequest {
            error,
            kind: BadRequestKind::Fatal,
        }
    }
}

/// A refused request that has not been answered yet.
pub(crate) struct Refusal {
    error: Error,
    skipper: Skipper,
    deadline: Instant,
    /// The caller, who is charged for the skipping.
    pub(crate) payer: Arc<dyn Backend>,
    /// No more is read until it has ended.
    pause: Option<Pin<Box<Sleep>>>,
    /// Set once the request has ended.
    pub(crate) outcome: Option<BadRequest>,
}

impl Refusal {
    pub(crate) fn new(error: Error, deadline: Instant, payer: Arc<dyn Backend>) -> Refusal {
        Refusal {
            error,
            skipper: Skipper::default(),
            deadline,
            payer,
            pause: None,
            outcome: None,
        }
    }

    /// Returns by when the rest of the request must arrive; `None` once it has.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.outcome.is_none().then_some(self.deadline)
    }

    /// Removes what has arrived of the request from the start of `input`.
    pub(crate) fn discard(&mut self, input: &mut BytesMut) {
        if self.outcome.is_some() || input.is_empty() {
            return;
        }
        if let Some(revocation) = self.payer.revocation() {
            self.outcome = Some(Error::from(revocation).into());
            return;
        }

        let payer = self.payer.clone();
        payer.measure(&mut || self.skip(input));
    }

    /// Delays the next read until the caller has paid for its processor time.
    pub(crate) fn begin_pause(&mut self) {
        let owed = self.payer.pause_owed();
        self.pause = (!owed.is_zero()).then(|| Box::pin(tokio::time::sleep(owed)));
        // It is not the client that stalls meanwhile.
        self.deadline += owed;
    }

    pub(crate) fn poll_pause(&mut self, context: &mut Context<'_>) -> Poll<()> {
        match &mut self.pause {
            Some(pause) => pause.as_mut().poll(context),
            None => Poll::Ready(()),
        }
    }

    fn skip(&mut self, input: &mut BytesMut) {
        self.outcome = match self.skipper.skip(input) {
            Ok(has_ended) => has_ended.then(|| self.skipped()),
            Err(malformed) => Some(malformed.into()),
        };
    }

    fn skipped(&self) -> BadRequest {
        let kind = if is(self.skipper.command_name(), "watch") {
            BadRequestKind::SkippedWatch
        } else {
            BadRequestKind::Skipped
        };
        BadRequest {
            error: self.error.clone(),
            kind,
        }
    }
}
