//! Stores values that expire, and checks that each one is there until its time has passed,
//! disappears soon afterwards, and never comes back.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Result, ensure};
use cirrus_client::Client;
use cirrus_proto::v1::PutRequest;
use rand::Rng as _;

use crate::observer::count_refusal;
use crate::progress::Progress;
use crate::time::now;

/// By how much a value may expire too early or too late: the clocks of two leaders may differ from
/// the median by half a second each, and their readings of the median are inexact on a slow
/// network.
const TOLERANCE: Duration = Duration::from_secs(2);

/// If there is no answer for longer than this, the shard was not available.
const OUTAGE_MIN: Duration = Duration::from_secs(1);

/// A value, and what reads of it returned.
pub(crate) struct Expiring {
    key: String,
    lives: Duration,
    /// When the write was sent, and when it was acknowledged.
    written: (Duration, Duration),
    /// When each read began and ended, and whether it found the value.
    reads: Vec<(Duration, Duration, bool)>,
}

impl Expiring {
    /// Checks what the reads returned.
    pub(crate) fn check(&self) -> Result<()> {
        let mut gone = None;
        let mut answered = self.written.1;
        let mut unavailable = Duration::ZERO;
        for (began, ended, found) in &self.reads {
            let key = &self.key;
            let lives = self.lives;
            let (sent, acknowledged) = self.written;
            let gap = ended.saturating_sub(answered);
            answered = *ended;
            if gap > OUTAGE_MIN {
                unavailable += gap;
            }
            if *found {
                // A shard's clock that was ahead runs at half speed, so that a value may live up to
                // twice as long. While the shard has no leader, such a clock stands still.
                ensure!(
                    gone.is_none(),
                    "{key} came back at {began:?}, after it had expired at {gone:?}"
                );
                ensure!(
                    *began <= acknowledged + lives * 2 + unavailable + TOLERANCE,
                    "{key} was there at {began:?}, written at {acknowledged:?} for {lives:?}"
                );
            } else {
                ensure!(
                    *ended + TOLERANCE >= sent + lives,
                    "{key} was gone at {ended:?}, written at {sent:?} for {lives:?}"
                );
                gone = Some(*ended);
            }
        }
        Ok(())
    }
}

/// Stores one value after the other, until the world has healed.
pub(crate) async fn run(client: Client, writer: usize, progress: Arc<Progress>) -> Vec<Expiring> {
    let mut values = Vec::new();
    while !progress.is_healed.load(Ordering::Relaxed) {
        let key = format!("expires-{writer}-{}", values.len());
        let lives = Duration::from_millis(rand::rng().random_range(3_000..15_000));
        let sent = now();
        let put = PutRequest {
            key: key.clone().into(),
            // Some values are large, so that logs and buffers reach their limits.
            value: vec![0; rand::rng().random_range(0..=20_000)].into(),
            ttl_ms: lives.as_millis() as u64,
            ..PutRequest::default()
        };
        if let Err(error) = client.raw().send(put).await {
            count_refusal(&error);
            continue;
        }
        let mut value = Expiring {
            key,
            lives,
            written: (sent, now()),
            reads: Vec::new(),
        };
        // Read a few times more after the value is gone, perhaps from the next leader.
        let mut left = 8;
        while left > 0 && !progress.is_healed.load(Ordering::Relaxed) {
            let began = now();
            if let Ok(read) = client.get(&value.key).await {
                value.reads.push((began, now(), read.is_some()));
                left -= usize::from(read.is_none());
            }
            tokio::time::sleep(Duration::from_millis(400)).await;
        }
        values.push(value);
    }
    values
}
