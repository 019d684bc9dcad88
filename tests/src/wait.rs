//! Waits until a condition holds, for a limited time.

use std::time::Duration;

use anyhow::Result;
use tokio::time::Instant;

/// Maximum time to wait for a condition. It is long enough for a slow and busy machine; only a
/// failing test waits that long.
pub const PATIENCE: Duration = Duration::from_secs(120);

/// The shortest pause between two checks of a condition.
const PAUSE_MIN: Duration = Duration::from_millis(20);
/// The longest pause of [`eventually_with_backoff`].
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// Calls `condition` until it succeeds, and returns its result.
///
/// # Errors
/// The last error of `condition`, after [`PATIENCE`].
pub async fn eventually<T>(what: &str, condition: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    within(PATIENCE, what, condition).await
}

/// Like [`eventually`], but checks less often the longer it waits. It is for checks that start a
/// program or ask every node. The awaited state must last, since a brief one could be missed.
///
/// # Errors
/// The last error of `condition`, after [`PATIENCE`].
pub async fn eventually_with_backoff<T>(
    what: &str,
    condition: impl AsyncFnMut() -> Result<T>,
) -> Result<T> {
    poll(PATIENCE, PAUSE_MAX, what, condition).await
}

/// Like [`eventually`], but waits at most `bound`. Tests use it for promises that include a time
/// limit.
///
/// # Errors
/// The last error of `condition`, after `bound`.
pub async fn within<T>(
    bound: Duration,
    what: &str,
    condition: impl AsyncFnMut() -> Result<T>,
) -> Result<T> {
    poll(bound, PAUSE_MIN, what, condition).await
}

async fn poll<T>(
    bound: Duration,
    pause_max: Duration,
    what: &str,
    mut condition: impl AsyncFnMut() -> Result<T>,
) -> Result<T> {
    let began = Instant::now();
    loop {
        match condition().await {
            Ok(value) => return Ok(value),
            Err(error) if began.elapsed() > bound => {
                return Err(error.context(format!("waited {bound:?} until {what}")));
            }
            Err(_) => tokio::time::sleep((began.elapsed() / 4).clamp(PAUSE_MIN, pause_max)).await,
        }
    }
}
