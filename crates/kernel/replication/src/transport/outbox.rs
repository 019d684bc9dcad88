//! The outgoing queue of a link. It packs frames from all shards into shared messages.
//!
//! Most frames are sent immediately, together with all other frames that are ready. Heartbeats and
//! commit notices are not urgent: they wait up to [`DELAY_MAX`] for the next message. A busy link
//! therefore sends no extra messages for them.

use std::time::Duration;

use cirrus_proto::internal::v1 as pb;
use cirrus_proto::internal::v1::link_frame::Body;
use futures::Stream;
use prost::Message as _;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};

/// Maximum number of waiting frames. While the outbox is full, senders wait.
const FRAMES_MAX: usize = 1024;
/// Maximum number of frames in one message.
const MESSAGE_FRAMES_MAX: usize = 256;
/// A message takes no further frames once it has reached this size, in bytes.
const MESSAGE_BYTES_TARGET: usize = 512 * 1024;
/// Maximum time for which a frame that is not urgent waits for the next message.
const DELAY_MAX: Duration = Duration::from_millis(5);

/// The sending side of the queue.
#[derive(Clone)]
pub(crate) struct Outbox(mpsc::Sender<pb::LinkFrame>);

/// The error for a frame that cannot be sent because the link has broken.
#[derive(Debug)]
pub(crate) struct Closed;

/// Whether a frame may wait for the next message. A ping may not, since it measures the distance to
/// its node.
fn may_wait(frame: &pb::LinkFrame) -> bool {
    match &frame.body {
        // A silent append request is a commit notice.
        Some(Body::Append(append)) => append.silent,
        Some(Body::Heartbeat(_) | Body::HeartbeatResponse(_)) => true,
        _ => false,
    }
}

impl Outbox {
    /// Sends a frame. Waits while the outbox is full.
    pub(crate) async fn send(&self, frame: pb::LinkFrame) -> Result<(), Closed> {
        self.0.send(frame).await.map_err(|_| Closed)
    }

    /// Sends a frame if there is room for it.
    pub(crate) fn try_send(&self, frame: pb::LinkFrame) {
        // If the outbox is full, the link is busy and needs no ping.
        let _ = self.0.try_send(frame);
    }

    /// Sends a frame from code that cannot wait. If the outbox is full, a new task waits instead.
    pub(crate) fn send_detached(&self, frame: pb::LinkFrame) {
        if let Err(mpsc::error::TrySendError::Full(frame)) = self.0.try_send(frame) {
            let sender = self.0.clone();
            tokio::spawn(async move { sender.send(frame).await.is_ok() });
        }
    }
}

/// Creates an outbox, and the stream of its messages.
pub(crate) fn outbox() -> (Outbox, impl Stream<Item = pb::LinkMessage> + Send + 'static) {
    let (sender, frames) = mpsc::channel(FRAMES_MAX);
    let packer = Packer {
        frames,
        packed: Vec::new(),
        packed_bytes: 0,
        deadline: None,
    };
    let messages = futures::stream::unfold(packer, |mut packer| async move {
        let message = packer.next_message().await?;
        Some((message, packer))
    });
    (Outbox(sender), messages)
}

/// The receiving side of the queue. It collects the frames of one message at a time.
struct Packer {
    frames: mpsc::Receiver<pb::LinkFrame>,
    packed: Vec<pb::LinkFrame>,
    packed_bytes: usize,
    /// When to send the packed frames if no urgent frame joins them before then.
    deadline: Option<Instant>,
}

impl Packer {
    /// Returns the next message; `None` once every sender is gone and everything has been sent.
    async fn next_message(&mut self) -> Option<pb::LinkMessage> {
        while self.has_room() {
            let received = match self.deadline {
                None => self.frames.recv().await,
                Some(deadline) => match timeout_at(deadline, self.frames.recv()).await {
                    Ok(received) => received,
                    Err(_elapsed) => break,
                },
            };
            let Some(frame) = received else {
                // Every sender is gone.
                break;
            };

            let is_urgent = !may_wait(&frame);
            self.pack(frame);
            if is_urgent {
                // Let other ready tasks run first, so that their frames join this message.
                tokio::task::yield_now().await;
                self.pack_queued_frames();
                break;
            }

            // The first frame has waited longest, so later ones do not move the deadline.
            if self.deadline.is_none() {
                self.deadline = Some(Instant::now() + DELAY_MAX);
            }
        }
        self.take_message()
    }

    /// Packs the frames that are already in the queue, as long as the message has room.
    fn pack_queued_frames(&mut self) {
        while self.has_room()
            && let Ok(frame) = self.frames.try_recv()
        {
            self.pack(frame);
        }
    }

    /// Returns the packed frames as a message, if there are any, and begins the next message.
    fn take_message(&mut self) -> Option<pb::LinkMessage> {
        if self.packed.is_empty() {
            return None;
        }
        self.deadline = None;
        self.packed_bytes = 0;
        let frames = std::mem::take(&mut self.packed);
        Some(pb::LinkMessage { frames })
    }

    fn has_room(&self) -> bool {
        self.packed.len() < MESSAGE_FRAMES_MAX && self.packed_bytes < MESSAGE_BYTES_TARGET
    }

    fn pack(&mut self, frame: pb::LinkFrame) {
        // Drop the stream's earlier commit notices, since every later append request repeats the
        // newest commit.
        if let Some(Body::Append(_)) = &frame.body {
            let superseded = |packed: &pb::LinkFrame| {
                packed.call_id == frame.call_id
                    && matches!(&packed.body, Some(Body::Append(append)) if append.silent)
            };
            self.packed.retain(|packed| !superseded(packed));
        }

        self.packed_bytes += frame.encoded_len();
        self.packed.push(frame);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use futures::StreamExt as _;

    use super::*;

    fn frame(call_id: u64) -> pb::LinkFrame {
        pb::LinkFrame {
            shard_id: 1,
            replica_id: 1,
            call_id,
            body: Some(Body::AppendEnd(pb::Blank {})),
        }
    }

    fn riding(call_id: u64) -> pb::LinkFrame {
        pb::LinkFrame {
            body: Some(Body::Heartbeat(pb::AppendRequest::default())),
            ..frame(call_id)
        }
    }

    fn append(call_id: u64, silent: bool) -> pb::LinkFrame {
        let body = Body::Append(pb::AppendRequest {
            silent,
            ..Default::default()
        });
        pb::LinkFrame {
            shard_id: 1,
            replica_id: 1,
            call_id,
            body: Some(body),
        }
    }

    fn calls(message: &pb::LinkMessage) -> Vec<u64> {
        message.frames.iter().map(|frame| frame.call_id).collect()
    }

    #[tokio::test]
    async fn frames_that_wait_together_travel_together_and_in_order() {
        let (outbox, messages) = outbox();
        for call_id in 0..300 {
            outbox.send(frame(call_id)).await.unwrap();
        }
        drop(outbox);
        let messages: Vec<pb::LinkMessage> = messages.collect().await;
        assert_eq!(messages.len(), 2);
        assert_eq!(
            messages.iter().flat_map(calls).collect::<Vec<_>>(),
            (0..300).collect::<Vec<u64>>()
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_frame_that_rides_leaves_with_the_next_or_by_itself() {
        let (outbox, messages) = outbox();
        let mut messages = Box::pin(messages);
        outbox.send(riding(1)).await.unwrap();
        outbox.send(frame(2)).await.unwrap();
        assert_eq!(calls(&messages.next().await.unwrap()), [1, 2]);
        let before = Instant::now();
        outbox.send(riding(3)).await.unwrap();
        outbox.send(riding(4)).await.unwrap();
        assert_eq!(calls(&messages.next().await.unwrap()), [3, 4]);
        assert!(before.elapsed() >= DELAY_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn a_ping_leaves_at_once_so_that_a_near_node_does_not_look_distant() {
        let (outbox, messages) = outbox();
        let before = Instant::now();
        outbox.try_send(pb::LinkFrame {
            body: Some(Body::Ping(Box::default())),
            ..frame(1)
        });
        assert_eq!(calls(&Box::pin(messages).next().await.unwrap()), [1]);
        assert_eq!(before.elapsed(), Duration::ZERO);
    }

    #[tokio::test]
    async fn news_of_a_commit_is_dropped_where_something_newer_of_its_stream_travels_along() {
        let (outbox, messages) = outbox();
        for silent in [append(7, true), append(7, true), append(8, true)] {
            outbox.send(silent).await.unwrap();
        }
        outbox.send(append(7, false)).await.unwrap();
        drop(outbox);
        let messages: Vec<pb::LinkMessage> = messages.collect().await;
        assert_eq!(messages.iter().map(calls).collect::<Vec<_>>(), [[8, 7]]);
    }
}
