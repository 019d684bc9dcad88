//! Collects the effects, replies and sessions of one batch.

use std::time::Duration;

use cirrus_kv::ShardHead;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1 as pb;
use cirrus_proto::internal::v1::Reply;
use prost::Message as _;

use super::{Batch, PendingReply};
use crate::shard::mailbox::Envelope;
use crate::shard::term::Leadership;

/// Maximum number of commands in one proposal.
const BATCH_COMMANDS_MAX: usize = 512;
/// A batch takes no further command once its effects and replies have reached this size, in bytes.
const BATCH_BYTES_TARGET: usize = 1024 * 1024;

impl Batch {
    /// Estimates how much of the batch's time went to commands that a split would turn into
    /// transactions across shards.
    #[inline]
    pub(crate) fn time_cut_by_split(&self) -> Duration {
        if self.cut_by_split == 0 {
            return Duration::ZERO;
        }
        let commands = self.replies.len().max(self.cut_by_split);
        self.evaluated_in * self.cut_by_split as u32 / commands as u32
    }

    /// Whether the batch has only read, and so can be answered without a log entry.
    pub(crate) fn is_read_only(&self) -> bool {
        self.effects.is_empty() && self.commands.is_empty() && !self.needs_entry
    }

    pub(super) fn has_room(&self) -> bool {
        let session_bytes = self.sessions.bytes_max();
        self.replies.len() < BATCH_COMMANDS_MAX
            && self.bytes + session_bytes < BATCH_BYTES_TARGET
            && self.own_slots.is_none()
    }

    #[inline]
    pub(super) fn add_effects(&mut self, effects: Vec<pb::Effect>) {
        self.bytes += effects.iter().map(effect_bytes).sum::<usize>();
        self.effects.extend(effects);
    }

    /// Adds the effects that store the sessions of all commands. They need no sealing: in a cluster
    /// that encrypts, they contain no replies.
    pub(super) fn store_sessions(&mut self, leading: &mut Leadership) {
        let sessions = std::mem::take(&mut self.sessions);
        let effects = sessions.close(leading.head.clock_ms);
        leading.overlay.push(leading.sequence + 1, &effects);
        self.add_effects(effects);
    }

    pub(super) fn add_reply(&mut self, envelope: Envelope, result: Result<Reply, Failure>) {
        if self.effects.is_empty() && envelope.needs_entry() {
            self.needs_entry = true;
        }
        if let Ok(reply) = &result {
            self.bytes += reply.encoded_len();
        }
        if self.first_command.is_none() {
            self.first_command = Some(envelope.command);
        }
        self.replies.push(PendingReply {
            reply_to: envelope.reply_to,
            result,
            span: envelope.span,
        });
    }

    /// Ends the batch with an effect that stores the shard's head, if the batch has effects.
    ///
    /// Later leaders need to know the shard's slots, and which catalog index it requires, so a
    /// change of these must be stored even if there are no other effects. They also need the clock
    /// if a reply treats a value as expired that has not expired according to the stored clock, and
    /// the latest time that Redis's TIME has shown. In all other cases, a batch without effects
    /// stores nothing.
    pub(super) fn store_head_if_needed(&mut self, leading: &mut Leadership, before: &ShardHead) {
        // A batch without replies is not proposed.
        if self.replies.is_empty() {
            return;
        }

        let head = &leading.head;
        let changes_what_leaders_need = head.catalog_index != before.catalog_index
            || head.security_index != before.security_index
            || head.next_timer_ms != before.next_timer_ms
            || head.shown_time_us != before.shown_time_us
            || head.own_slots != before.own_slots
            || head.tag_index != before.tag_index
            || head.timer_holds != before.timer_holds;
        let relies_on_clock = self.expiry_ms > leading.stored_clock_ms;

        if !self.effects.is_empty() || changes_what_leaders_need || relies_on_clock {
            self.effects.push(head.effect());
            leading.stored_clock_ms = head.clock_ms;
        }
    }
}

fn effect_bytes(effect: &pb::Effect) -> usize {
    let value_bytes = match &effect.change {
        Some(pb::effect::Change::Put(value)) => value.len(),
        _ => 0,
    };
    effect.key.len() + value_bytes
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use cirrus_proto::v1::CallResponse;
    use tokio::time::Instant;

    use super::*;

    #[test]
    fn a_large_reply_fills_its_batch() {
        let (envelope, _client) = Envelope::new(1, Arc::default(), Instant::now());
        let response = CallResponse {
            result: vec![0; BATCH_BYTES_TARGET].into(),
            ..CallResponse::default()
        };
        let kind = Some(pb::reply::Kind::Call(response.into()));

        let mut batch = Batch::default();
        assert!(batch.has_room());
        batch.add_reply(*envelope, Ok(Reply { kind }));
        assert!(!batch.has_room());
    }
}
