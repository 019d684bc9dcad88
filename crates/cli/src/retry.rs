//! Repeats a step that fails until nodes have started, which takes longer than the client's own
//! retries.

use std::time::Duration;

use cirrus_platform::retry::RetryPolicy;

const RETRY: RetryPolicy = RetryPolicy::fixed(Duration::from_millis(500));

/// Repeats `attempt` as long as its error `may_pass`. Reports each error that differs from the one
/// before.
pub(crate) async fn retry_while<T, E: std::fmt::Debug>(
    may_pass: impl Fn(&E) -> bool,
    report: impl Fn(&E),
    attempt: impl AsyncFn() -> Result<T, E>,
) -> Result<T, E> {
    let mut retries = RETRY.start();
    let mut reported = String::new();
    loop {
        match attempt().await {
            Err(error) if may_pass(&error) => {
                let text = format!("{error:?}");
                if text != reported {
                    report(&error);
                    reported = text;
                }
            }
            outcome => return outcome,
        }
        retries.pause().await;
    }
}
