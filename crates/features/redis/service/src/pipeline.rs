//! The commands of one connection that have arrived together. They run in order, and share
//! requests.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use cirrus_proto::v1::RedisResult;

use crate::lanes::{BYTES_TARGET, Lanes, PendingUnit, UNITS_TARGET};
use crate::large_reply::LargeReply;
use crate::socket::{Closed, Socket};

/// An empty pipeline keeps room for this many units.
const IDLE_CAPACITY: usize = 16;

/// How a unit's result becomes the client's reply.
#[derive(Default)]
pub(crate) struct ReplyShape {
    pub(crate) is_transaction: bool,
    /// In the order of their commands.
    pub(crate) local_replies: Vec<LocalReply>,
}

/// What only this node can answer. It replaces the shard's reply.
pub(crate) struct LocalReply {
    /// The command's index in its unit.
    pub(crate) index: usize,
    pub(crate) reply: Bytes,
}

impl ReplyShape {
    /// Passes a unit's reply to the socket, in parts if it is large.
    pub(crate) async fn send(
        self,
        result: RedisResult,
        unit: &PendingUnit,
        lanes: &Lanes,
        socket: &mut Socket,
    ) -> Result<(), Closed> {
        let Some(first_part) = result.next_part else {
            socket.reply(&self.reply(result));
            return Ok(());
        };
        Box::pin(LargeReply::new(&lanes.backend, unit, first_part).send(self, socket)).await
    }

    /// Returns what replaces the shard's reply to a command.
    pub(crate) fn local_reply(&self, index: usize) -> Option<&Bytes> {
        let found = self
            .local_replies
            .binary_search_by_key(&index, |local| local.index);
        Some(&self.local_replies[found.ok()?].reply)
    }

    /// Returns the reply for a result that has no further parts.
    pub(crate) fn reply(self, result: RedisResult) -> Bytes {
        let mut replies = result.replies;
        // An aborted unit has one reply, however many commands it has.
        if result.is_aborted {
            return replies.pop().unwrap_or_default();
        }

        for local in self.local_replies {
            replies[local.index] = local.reply;
        }
        if !self.is_transaction {
            return replies.pop().unwrap_or_default();
        }

        let array_header = format!("*{}\r\n", replies.len());
        replies.insert(0, array_header.into());
        replies.concat().into()
    }
}

/// The place of a unit's reply among the others.
struct ReplySlot {
    shape: ReplyShape,
    /// The replies that are known already, and come between this one and the next unit's.
    later_replies: Vec<Bytes>,
}

#[derive(Default)]
pub(crate) struct Pipeline {
    units: Vec<PendingUnit>,
    /// One for each unit, in the same order.
    slots: VecDeque<ReplySlot>,
    /// The size of the commands and replies that were added since it was last drained.
    bytes: usize,
}

impl Pipeline {
    /// Adds a reply that needs no shard.
    pub(crate) fn reply(&mut self, socket: &mut Socket, reply: Bytes) {
        self.bytes += reply.len() + size_of::<Bytes>();
        match self.slots.back_mut() {
            Some(slot) => slot.later_replies.push(reply),
            None => socket.reply(&reply),
        }
    }

    pub(crate) fn push(&mut self, pending: PendingUnit, shape: ReplyShape) {
        self.bytes += pending.unit.commands.len();
        self.units.push(pending);
        self.slots.push_back(ReplySlot {
            shape,
            later_replies: Vec::new(),
        });
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.units.is_empty()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.units.len() >= UNITS_TARGET || self.bytes >= BYTES_TARGET
    }

    /// Runs all units, and passes all replies to the socket.
    pub(crate) async fn drain(
        &mut self,
        lanes: &Arc<Lanes>,
        socket: &mut Socket,
    ) -> Result<(), Closed> {
        let mut next_route = None;
        while let Some(first) = self.units.first() {
            // Only neighbours go together, so that the commands take effect in their order.
            let shares_target = |unit: &&PendingUnit| unit.target == first.target;
            let count = self.units.iter().take_while(shares_target).count();

            let progress = match next_route {
                Some(route) => Box::pin(lanes.run_rerouted(first, route)).await?,
                None => lanes.run(&self.units[..count]).await?,
            };
            next_route = progress.next_route;
            self.complete(progress.results, lanes, socket).await?;
            socket.flush_if_full().await?;
        }

        self.bytes = 0;
        self.units.shrink_to(IDLE_CAPACITY);
        self.slots.shrink_to(IDLE_CAPACITY);
        socket.flush_if_full().await
    }

    /// Removes the first units, one for each result, and passes their replies to the socket.
    async fn complete(
        &mut self,
        results: Vec<RedisResult>,
        lanes: &Lanes,
        socket: &mut Socket,
    ) -> Result<(), Closed> {
        debug_assert_eq!(
            self.units.len(),
            self.slots.len(),
            "each unit must have one slot"
        );

        let count = results.len();
        for (unit, result) in self.units.iter().zip(results) {
            let slot = self.slots.pop_front().expect("each unit has a slot");
            slot.shape.send(result, unit, lanes, socket).await?;
            for reply in &slot.later_replies {
                socket.reply(reply);
            }
        }
        self.units.drain(..count);
        Ok(())
    }
}
