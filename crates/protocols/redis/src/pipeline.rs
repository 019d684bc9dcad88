//! The commands of one connection that have arrived together. They run in order, and share
//! requests.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use cirrus_proto::v1::RedisResult;

use crate::lanes::{BYTES_TARGET, UNITS_TARGET};
use crate::lanes::{Lanes, Pending};
use crate::socket::{Closed, Socket};

/// How a unit's result becomes the client's reply.
#[derive(Default)]
pub(crate) struct Shape {
    pub(crate) is_transaction: bool,
    /// What only this node can answer, by the command's index.
    pub(crate) own_replies: Vec<(usize, Bytes)>,
}

impl Shape {
    pub(crate) fn reply(self, mut result: RedisResult) -> Bytes {
        for (index, reply) in self.own_replies.into_iter().filter(|_| !result.is_aborted) {
            result.replies[index] = reply;
        }
        if !self.is_transaction || result.is_aborted {
            return result.replies.pop().unwrap_or_default();
        }
        result
            .replies
            .insert(0, format!("*{}\r\n", result.replies.len()).into());
        result.replies.concat().into()
    }
}

#[derive(Default)]
pub(crate) struct Pipeline {
    units: Vec<Pending>,
    /// For each unit, also the replies that are known already and come after its own.
    shapes: VecDeque<(Shape, Vec<Bytes>)>,
    bytes: usize,
}

impl Pipeline {
    /// Adds a reply that needs no shard.
    pub(crate) fn reply(&mut self, socket: &mut Socket, reply: Bytes) {
        self.bytes += reply.len() + size_of::<Bytes>();
        match self.shapes.back_mut() {
            Some((_, later)) => later.push(reply),
            None => socket.reply(&reply),
        }
    }

    pub(crate) fn push(&mut self, unit: Pending, shape: Shape) {
        self.bytes += unit.unit.commands.len();
        self.units.push(unit);
        self.shapes.push_back((shape, Vec::new()));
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
        while let Some(first) = self.units.first() {
            let count = self
                .units
                .iter()
                .take_while(|unit| unit.target == first.target)
                .count();
            let results = lanes.run(&self.units[..count]).await?;
            self.units.drain(..results.len());
            for ((shape, later), result) in self.shapes.drain(..results.len()).zip(results) {
                socket.reply(&shape.reply(result));
                later.iter().for_each(|reply| socket.reply(reply));
            }
            socket.flush_if_full().await?;
        }
        self.bytes = 0;
        self.units.shrink_to(16);
        self.shapes.shrink_to(16);
        socket.flush_if_full().await
    }
}
