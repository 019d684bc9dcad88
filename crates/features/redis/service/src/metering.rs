//! Charges the work that this node does for a connection, by the clock.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

use crate::backend::Backend;

/// Runs a future, and charges the processor time that polling it takes.
pub(crate) async fn measured<F: Future>(backend: &dyn Backend, work: F) -> F::Output {
    let mut work = pin!(work);
    poll_fn(|context| {
        let mut polled = Poll::Pending;
        backend.measure(&mut || polled = work.as_mut().poll(context));
        polled
    })
    .await
}

/// Yields between two steps of long work, and then sleeps for as long as the caller must pause to
/// pay for its processor time.
pub(crate) async fn pause(backend: &dyn Backend) {
    // Yielding ends the poll, so the last step is charged before the debt is read.
    tokio::task::yield_now().await;
    let owed = backend.pause_owed();
    if !owed.is_zero() {
        tokio::time::sleep(owed).await;
    }
}
