//! Sends requests at a fixed rate, whether or not the earlier ones have been answered.

use std::time::Duration;

use anyhow::Result;
use cirrus_tests::node_client::certainly_refused;
use tokio::task::spawn_local;
use tokio::time::Instant;
use tonic::Status;

/// How a request has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    Done,
    /// It has certainly had no effect.
    Refused,
    Unknown,
}

/// A request that has ended. Its times count from the first request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ended {
    pub(crate) fate: Fate,
    pub(crate) sent_at: Duration,
    pub(crate) took: Duration,
}

/// Sends requests for some time, and waits until all have ended. `send` gets each one's number.
pub(crate) async fn run<F>(
    per_second: u32,
    duration: Duration,
    send: impl Fn(usize) -> F,
) -> Result<Vec<Ended>>
where
    F: Future<Output = Result<(), Status>> + 'static,
{
    let began = Instant::now();
    let mut requests = Vec::new();
    loop {
        let sent_at = Duration::from_secs(requests.len() as u64) / per_second;
        if sent_at >= duration {
            break;
        }
        tokio::time::sleep_until(began + sent_at).await;

        let answer = send(requests.len());
        requests.push(spawn_local(async move {
            let fate = match answer.await {
                Ok(()) => Fate::Done,
                Err(status) if certainly_refused(&status) => Fate::Refused,
                Err(_) => Fate::Unknown,
            };
            Ended {
                fate,
                sent_at,
                took: began.elapsed() - sent_at,
            }
        }));
    }

    let mut ended = Vec::new();
    for request in requests {
        ended.push(request.await?);
    }
    Ok(ended)
}

/// Returns how many requests have had this fate.
pub(crate) fn count(ended: &[Ended], fate: Fate) -> usize {
    ended.iter().filter(|request| request.fate == fate).count()
}
