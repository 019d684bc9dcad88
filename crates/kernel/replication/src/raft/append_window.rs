//! Limits the number and the total size of the append requests that a follower has not answered
//! yet.
//!
//! The number is limited per stream, which carries one shard's requests to one follower. The total
//! size is limited per peer, for all shards together. When a node returns after an outage, every
//! shard has many entries to send to it. Without the limits, all these entries would pile up in the
//! memory of both nodes.

use std::collections::VecDeque;
use std::sync::Arc;

use openraft::EntryPayload;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use crate::raft::types::AppendRequest;

/// Maximum number of unanswered append requests on one stream.
pub(crate) const APPENDS_IN_FLIGHT: usize = 64;
/// Maximum total size, in KiB, of the entries in unanswered requests to one peer.
const PEER_KIB_MAX: u32 = 16 * 1024;

/// Limits the total size of the entries in unanswered requests to one peer.
#[derive(Clone)]
pub(crate) struct PeerWindow {
    /// One permit for each KiB.
    kib: Arc<Semaphore>,
}

impl PeerWindow {
    pub(crate) fn new() -> Self {
        PeerWindow {
            kib: Arc::new(Semaphore::new(PEER_KIB_MAX as usize)),
        }
    }
}

/// Limits the unanswered append requests on one stream. Dropping it frees the space that these
/// requests take up in the peer's window.
pub(crate) struct AppendWindow {
    peer: PeerWindow,
    requests: Semaphore,
    /// The unanswered requests, the oldest first.
    waiting: Mutex<VecDeque<Unanswered>>,
}

struct Unanswered {
    /// The request's space in the peer's window.
    _space: OwnedSemaphorePermit,
    sent: Instant,
}

impl AppendWindow {
    pub(crate) fn new(peer: PeerWindow) -> Self {
        AppendWindow {
            peer,
            requests: Semaphore::new(APPENDS_IN_FLIGHT),
            waiting: Mutex::default(),
        }
    }

    /// Waits until a request with `bytes` bytes of entries may be sent. A request that is larger
    /// than the peer's whole window waits until that window is empty.
    pub(crate) async fn enter(&self, bytes: usize) {
        let kib = u32::try_from(bytes.div_ceil(1024))
            .unwrap_or(u32::MAX)
            .clamp(1, PEER_KIB_MAX);

        // Neither semaphore is ever closed, so this always succeeds.
        let Ok(place) = self.requests.acquire().await else {
            return;
        };
        let Ok(space) = self.peer.kib.clone().acquire_many_owned(kib).await else {
            return;
        };

        // `answered` gives the place back.
        place.forget();
        self.waiting.lock().push_back(Unanswered {
            _space: space,
            sent: Instant::now(),
        });
    }

    /// Frees the space of the oldest request, which has just been answered. Returns when it was
    /// sent.
    pub(crate) fn answered(&self) -> Option<Instant> {
        let sent = self.waiting.lock().pop_front()?.sent;
        self.requests.add_permits(1);
        Some(sent)
    }
}

/// Returns the size of a request's entries, in bytes.
pub(crate) fn entry_bytes(request: &AppendRequest) -> usize {
    let bytes = request.entries.iter().map(|entry| match &entry.payload {
        EntryPayload::Normal(proposal) => proposal.loaded_bytes(),
        _ => 0,
    });
    bytes.sum()
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn all_streams_to_a_peer_share_its_bytes_and_each_has_its_own_requests() {
        let peer = PeerWindow::new();
        let one = AppendWindow::new(peer.clone());
        let other = AppendWindow::new(peer);
        let enters = |window: &AppendWindow, bytes| window.enter(bytes).now_or_never().is_some();
        assert!(enters(&one, 15 << 20) && enters(&other, 1 << 20));
        assert!(!enters(&one, 1) && !enters(&other, 1));
        other.answered();
        assert!(enters(&one, 1));
        one.answered();
        assert!(
            !enters(&other, 1 << 30),
            "what is larger than the window waits until it is empty"
        );
        one.answered();
        assert!(enters(&other, 1 << 30));
        drop(other);
        for _ in 0..APPENDS_IN_FLIGHT {
            assert!(enters(&one, 0));
        }
        assert!(!enters(&one, 0));
    }
}
