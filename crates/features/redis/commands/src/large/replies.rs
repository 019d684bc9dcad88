//! A large unit's replies, which the client's node fetches in parts.

use std::collections::VecDeque;

use bytes::Bytes;
use cirrus_kv::{AnyKey, ShardHead, Transaction, View};
use cirrus_proto::Failure;
use cirrus_proto::limits::Limits;
use cirrus_proto::v1::{RedisReplyPart, RedisResult};

use super::{Answer, StreamedRange};
use crate::Context;

/// A part has about this size, and one element more.
const PART_BYTES: usize = 512 << 10;

/// What is left of one command's reply.
enum Remainder {
    Encoded(Bytes),
    Streamed(Box<StreamedRange>),
}

/// The replies of a large unit's commands.
#[derive(Default)]
pub struct Replies {
    remainders: VecDeque<Remainder>,
    memory_bytes: usize,
    /// The part that follows `last`. `None` after the final one, and after a failure.
    next_part: Option<RedisReplyPart>,
    /// The last part with its index. Its response may have been lost.
    last: Option<(u64, RedisResult)>,
}

impl Replies {
    pub(crate) fn push_encoded(&mut self, reply: Bytes) {
        self.memory_bytes += size_of::<Remainder>() + reply.len();
        self.remainders.push_back(Remainder::Encoded(reply));
    }

    pub(crate) fn push_streamed(&mut self, range: Box<StreamedRange>) {
        self.memory_bytes += range.memory_bytes();
        self.remainders.push_back(Remainder::Streamed(range));
    }

    /// Returns about how much memory they take until they are dropped.
    pub fn memory_bytes(&self) -> usize {
        self.memory_bytes + 2 * PART_BYTES
    }

    /// Puts the replies into the result if they fit, so that they are stored with the request's id.
    pub(crate) fn into_answer(mut self, mut result: RedisResult, limits: &Limits) -> Answer {
        let encoded = self.remainders.iter().map(|remainder| match remainder {
            Remainder::Encoded(reply) => Some(reply.clone()),
            Remainder::Streamed(_) => None,
        });
        if self.memory_bytes <= limits.call_reply_bytes
            && let Some(replies) = encoded.collect()
        {
            result.replies = replies;
            return result.into();
        }

        self.next_part = Some(RedisReplyPart {
            // Random, so that an id from before a restart finds nothing.
            reply_id: rand::random_range(1..=u64::MAX),
            reply_count: self.remainders.len() as u32,
            ..RedisReplyPart::default()
        });
        result.next_part = self.next_part;
        Answer {
            result,
            replies: Some(self),
            is_out_of_memory: false,
        }
    }

    /// Returns the next part, or the last one again. `snapshot` is that on which the unit has run.
    ///
    /// # Errors
    /// INVALID_FIELD for any other index; INTERNAL if the snapshot is unreadable.
    pub fn part(
        &mut self,
        index: u64,
        snapshot: &dyn View,
        limits: &Limits,
    ) -> Result<RedisResult, Failure> {
        if let Some((last_index, last)) = &self.last
            && *last_index == index
        {
            return Ok(last.clone());
        }
        let Some(part) = self.next_part.take_if(|part| part.index == index) else {
            return Err(Failure::invalid_field(
                "index",
                format!(
                    "part {index} is not the next part of the large response; the command has run, \
                     but its response is incomplete"
                ),
            ));
        };

        // Only pages are read, whose rights were checked with their keys.
        let mut transaction = Transaction::new(snapshot, ShardHead::default(), limits);
        let context = Context::new(&mut transaction, &AnyKey, usize::MAX);
        let result = self
            .take_part(part, &context, PART_BYTES.min(limits.call_reply_bytes))
            .map_err(|error| Failure::internal(error.into_text()))?;

        self.next_part = result.next_part;
        self.last = Some((index, result.clone()));
        Ok(result)
    }

    fn take_part(
        &mut self,
        part: RedisReplyPart,
        context: &Context<'_, '_>,
        mut room_bytes: usize,
    ) -> crate::Result<RedisResult> {
        let mut pieces = Vec::new();
        let mut continues_reply = false;
        while let Some(remainder) = self.remainders.front_mut() {
            let piece = remainder.take(context, room_bytes)?;
            room_bytes = room_bytes.saturating_sub(piece.len());
            pieces.push(piece);

            continues_reply = !remainder.is_finished();
            if !continues_reply {
                self.remainders.pop_front();
            }
            if continues_reply || room_bytes == 0 {
                break;
            }
        }

        let next_part = RedisReplyPart {
            index: part.index + 1,
            continues_reply,
            ..part
        };
        Ok(RedisResult {
            replies: pieces,
            next_part: (!self.remainders.is_empty()).then_some(next_part),
            ..RedisResult::default()
        })
    }
}

impl Remainder {
    fn take(&mut self, context: &Context<'_, '_>, bytes_target: usize) -> crate::Result<Bytes> {
        match self {
            Remainder::Encoded(rest) => Ok(rest.split_to(bytes_target.min(rest.len()))),
            Remainder::Streamed(range) => range.take(context, bytes_target),
        }
    }

    fn is_finished(&self) -> bool {
        match self {
            Remainder::Encoded(rest) => rest.is_empty(),
            Remainder::Streamed(range) => range.is_finished(),
        }
    }
}

#[cfg(test)]
mod tests {
    use cirrus_kv::MemoryView;
    use cirrus_proto::Reason;

    use super::*;

    const LIMITS: Limits = Limits {
        call_reply_bytes: 4,
        ..Limits::DEFAULT
    };

    fn three_parts() -> Replies {
        let mut replies = Replies::default();
        replies.push_encoded(Bytes::from_static(b"aaaabbbbcc"));
        let answer = replies.into_answer(RedisResult::default(), &LIMITS);
        answer.replies.unwrap()
    }

    fn fetch(replies: &mut Replies, index: u64) -> Result<RedisResult, Failure> {
        replies.part(index, &MemoryView::new(), &LIMITS)
    }

    #[test]
    fn a_retried_fetch_gets_the_same_part() {
        let mut replies = three_parts();
        for (index, expected) in [(0, "aaaa"), (1, "bbbb"), (2, "cc")] {
            let part = fetch(&mut replies, index).unwrap();
            assert_eq!(part.replies, [Bytes::from(expected)]);
            assert_eq!(part.next_part.is_none(), index == 2);
            assert_eq!(fetch(&mut replies, index).unwrap(), part);
        }
    }

    #[test]
    fn a_fetch_out_of_order_is_refused_and_loses_nothing() {
        let mut replies = three_parts();
        fetch(&mut replies, 0).unwrap();
        let second = fetch(&mut replies, 1).unwrap();

        for index in [0, 3] {
            let refusal = fetch(&mut replies, index).unwrap_err();
            assert_eq!(refusal.reason, Reason::InvalidField);
        }

        assert_eq!(fetch(&mut replies, 1).unwrap(), second);
        assert_eq!(fetch(&mut replies, 2).unwrap().replies, [Bytes::from("cc")]);
    }
}
