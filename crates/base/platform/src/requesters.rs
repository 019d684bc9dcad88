//! Tells a task whether the clients for whom it works have disconnected.
//!
//! TCP shows no difference between a client that has given up, and one that has only finished
//! sending, as in `printf … | nc -N`. So a connection is probed only when its work has been
//! delayed: before each retry, and after a long wait. If the connection has ended by then, its
//! client has *left*, and no further attempt may begin for that client.
//!
//! A client that has asked for no reply gives nothing up by disconnecting. For such work, it has
//! only left once the retries have run out of time.
//!
//! The requesters belong to the task, like a tracing span, so each layer that retries can ask for
//! them. Outside a [`scope`], nobody ever leaves.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use tokio::time::Instant;

/// A wait counts as a delay from this length on. A healthy cluster answers much sooner.
const LONG_WAIT: Duration = Duration::from_secs(1);

tokio::task_local! {
    static SCOPE: Scope;
}

struct Scope {
    requesters: Vec<Requester>,
    was_delayed: Cell<bool>,
}

/// The client of one connection. The default is the node itself, which never leaves.
#[derive(Clone, Default)]
pub struct Requester(Option<Arc<Connection>>);

struct Connection {
    has_ended: Box<dyn Fn() -> bool + Send + Sync>,
    /// Whether a probe has found that the connection has ended.
    has_disconnected: AtomicBool,
    /// Whether the client wants replies for its present work.
    awaits_replies: AtomicBool,
    /// Whether retries have run out of time after the connection had ended.
    has_timed_out: AtomicBool,
}

impl Requester {
    /// `has_ended` tells whether the client has closed the connection, even if input is unread.
    pub fn new(has_ended: impl Fn() -> bool + Send + Sync + 'static) -> Requester {
        Requester(Some(Arc::new(Connection {
            has_ended: Box::new(has_ended),
            has_disconnected: AtomicBool::new(false),
            awaits_replies: AtomicBool::new(true),
            has_timed_out: AtomicBool::new(false),
        })))
    }

    /// Returns the client of the connection that this task serves.
    pub fn current() -> Requester {
        in_scope(|scope| {
            debug_assert_eq!(scope.requesters.len(), 1, "a connection has one client");
            scope.requesters[0].clone()
        })
    }

    /// Probes the connection, since this client's work has been delayed.
    pub fn note_delay(&self) {
        if let Some(connection) = &self.0
            && (connection.has_ended)()
        {
            connection.has_disconnected.store(true, Relaxed);
        }
    }

    /// Whether no further attempt may begin for the client's present work.
    #[inline]
    pub fn has_left(&self) -> bool {
        let Some(connection) = &self.0 else {
            return false;
        };
        connection.has_disconnected.load(Relaxed)
            && (connection.awaits_replies.load(Relaxed) || connection.has_timed_out.load(Relaxed))
    }
}

/// Runs work for one requester, or for several who share a request.
pub fn scope<F: Future>(requesters: Vec<Requester>, work: F) -> impl Future<Output = F::Output> {
    debug_assert!(!requesters.is_empty(), "a scope must have a requester");
    let scope = Scope {
        requesters,
        was_delayed: Cell::new(false),
    };
    SCOPE.scope(scope, work)
}

/// Probes the connections of this task's requesters. Call this right before a retry.
pub fn note_delay() {
    in_scope(|scope| {
        scope.was_delayed.set(true);
        scope.requesters.iter().for_each(Requester::note_delay);
    });
}

/// Says whether the client of this task's connection wants replies for its next commands. None of
/// its earlier commands may still be under way.
pub fn set_awaits_replies(awaits_replies: bool) {
    for_each_connection(|connection| connection.awaits_replies.store(awaits_replies, Relaxed));
}

/// Notes that retries have run out of time. That ends all work for connections that have ended.
/// Otherwise each of their commands would wait as long, and they would pile up during an outage.
pub fn note_timeout() {
    for_each_connection(|connection| {
        if (connection.has_ended)() {
            connection.has_disconnected.store(true, Relaxed);
            connection.has_timed_out.store(true, Relaxed);
        }
    });
}

/// Calls [`note_delay`] if a wait that has just ended was long.
pub fn note_wait(began: Instant) {
    if began.elapsed() >= LONG_WAIT {
        note_delay();
    }
}

/// Whether [`note_delay`] was called in this scope.
pub fn were_delayed() -> bool {
    in_scope(|scope| scope.was_delayed.get())
}

/// Whether the requester with this index in the scope has left.
pub fn has_left(index: usize) -> bool {
    in_scope(|scope| scope.requesters[index].has_left())
}

/// Whether at least one of this task's requesters has left.
pub fn any_has_left() -> bool {
    in_scope(|scope| scope.requesters.iter().any(Requester::has_left))
}

/// Whether all of this task's requesters have left.
pub fn all_have_left() -> bool {
    in_scope(|scope| scope.requesters.iter().all(Requester::has_left))
}

fn for_each_connection(mut visit: impl FnMut(&Connection)) {
    in_scope(|scope| {
        for requester in &scope.requesters {
            if let Some(connection) = &requester.0 {
                visit(connection);
            }
        }
    });
}

/// Returns the default outside a scope.
fn in_scope<T: Default>(ask: impl FnOnce(&Scope) -> T) -> T {
    SCOPE.try_with(ask).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn work_without_replies_outlives_its_connection_until_a_timeout() {
        let work = async {
            note_delay();
            assert!(all_have_left());

            set_awaits_replies(false);
            assert!(!all_have_left());

            note_timeout();
            assert!(all_have_left());
        };
        scope(vec![Requester::new(|| true)], work).await;
    }
}
