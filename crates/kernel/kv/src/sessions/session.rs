//! One client's session, decoded, and how it is stored.
//!
//! A kept reply is in one of two places. An *inline* reply is a part of the session's record. It is
//! written again with each version of that record, and vanishes from it once it is acknowledged, so
//! it needs neither a key nor a deletion. Any other reply has a record of its own.
//!
//! Most replies are acknowledged within two batches. One that stays would be copied without end, so
//! it moves to a record of its own once its copies have cost as much as that record does.

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{InlineReplies, RelatedSession, StoredReply, StoredSession};
use prost::Message;

use super::{fingerprint, layout};
use crate::state::encoding::decode_message;

/// Maximum number of records of acknowledged replies that are removed for one request. It is above
/// 1, so that a backlog shrinks.
const DROPS_PER_REQUEST: usize = 16;

/// What an inline reply takes in the session's record apart from itself, in bytes: its fingerprint,
/// and usually one byte each for its sequence, its length and its number of copies.
const INLINE_OVERHEAD_BYTES: usize = 11;
/// A session takes no further inline reply once these have this size, in bytes.
const INLINE_BYTES_TARGET: usize = 64 * 1024;
/// An inline reply moves to a record of its own before its copies exceed this size, in bytes. That
/// is about twice what the log needs to write and to delete such a record, which also costs each
/// replica two writes to its store.
const COPIED_BYTES_MAX: usize = 256;
/// What a reply's own record takes in the log apart from the reply and the session's name.
const RECORD_OVERHEAD_BYTES: usize = 32;
/// What a relative takes in the session's record at most.
const RELATIVE_BYTES_MAX: usize = 25;

/// Receives the changes to `TABLE_SESSIONS`: a key, and its value or `None` to delete it.
pub(super) type Write<'w> = &'w mut dyn FnMut(Bytes, Option<Bytes>);

/// What a shard knows about one client.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Session {
    /// The client id, followed by a hash of the caller if that has credentials.
    pub(super) name: Bytes,
    pub(super) acknowledged_below: u64,
    /// When the last new request came; `None` unless the session is stored.
    pub(super) last_used_ms: Option<u64>,
    /// Whether the session comes from a backup.
    pub(super) is_restored: bool,
    /// The kept sequences whose replies have records of their own, or were dropped. Ascending.
    pub(super) recorded: Vec<u64>,
    /// See [`super::relatives`].
    pub(super) relatives: Vec<RelatedSession>,
    /// Ascending by sequence.
    inline: Vec<InlineReply>,
    /// The sum of [`InlineReply::stored_bytes`].
    inline_bytes: usize,
}

/// A reply that is stored in its session's record.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct InlineReply {
    pub(super) sequence: u64,
    /// See [`fingerprint::short`].
    pub(super) fingerprint: u64,
    /// The encoded `Reply`.
    pub(super) encoded: Bytes,
    /// How many versions of the session's record have had it.
    pub(super) copies: u32,
}

/// Where the reply to a request is that has taken effect.
pub(super) enum ReplyPlace<'s> {
    Inline(&'s InlineReply),
    /// Under [`layout::reply_key`], unless it was dropped.
    OwnRecord,
}

impl InlineReply {
    fn stored_bytes(&self) -> usize {
        INLINE_OVERHEAD_BYTES + self.encoded.len()
    }

    fn is_worth_another_copy(&self) -> bool {
        (self.copies as usize).saturating_mul(self.stored_bytes()) <= COPIED_BYTES_MAX
    }

    /// Returns the reply as a record of its own has it.
    pub(super) fn to_stored(&self) -> StoredReply {
        StoredReply {
            fingerprint: fingerprint::short_to_bytes(self.fingerprint),
            reply: self.encoded.clone(),
        }
    }
}

impl Session {
    /// Creates the session of a client that the shard does not know.
    pub(super) fn new(name: Bytes) -> Session {
        Session {
            name,
            ..Session::default()
        }
    }

    /// Decodes a session's record. Fails with `INTERNAL` if it is damaged.
    pub(super) fn decode(name: Bytes, record: Bytes) -> Result<Session, Failure> {
        let stored: StoredSession = decode_message(record, "a stored client session")?;
        let inline = match &stored.inline_replies {
            Some(columns) => decode_inline(columns).ok_or_else(|| {
                Failure::corrupt("cannot decode the responses in a stored client session")
            })?,
            None => Vec::new(),
        };

        Ok(Session {
            name,
            acknowledged_below: stored.acknowledged_below,
            last_used_ms: Some(stored.last_used_ms),
            is_restored: stored.is_restored,
            recorded: stored.kept_sequences,
            relatives: stored.relatives,
            inline_bytes: inline.iter().map(InlineReply::stored_bytes).sum(),
            inline,
        })
    }

    /// Returns the session's record.
    pub(super) fn encode(self) -> Bytes {
        let stored = StoredSession {
            acknowledged_below: self.acknowledged_below,
            last_used_ms: self.last_used_ms.unwrap_or(0),
            inline_replies: encode_inline(&self.inline),
            kept_sequences: self.recorded,
            is_restored: self.is_restored,
            relatives: self.relatives,
            ..StoredSession::default()
        };
        stored.encode_to_vec().into()
    }

    /// Returns a new session that knows which of this one's requests have taken effect, but has
    /// none of their replies.
    pub(super) fn copy_without_replies(&self, name: Bytes) -> Session {
        let mut recorded = self.recorded.clone();
        recorded.extend(self.inline.iter().map(|reply| reply.sequence));
        recorded.sort_unstable();

        Session {
            acknowledged_below: self.acknowledged_below,
            recorded,
            ..Session::new(name)
        }
    }

    /// Returns where a request's reply is, if the session keeps its sequence.
    pub(super) fn find(&self, sequence: u64) -> Option<ReplyPlace<'_>> {
        if let Ok(position) = self.inline_position(sequence) {
            return Some(ReplyPlace::Inline(&self.inline[position]));
        }
        let is_recorded = self.recorded.binary_search(&sequence).is_ok();
        is_recorded.then_some(ReplyPlace::OwnRecord)
    }

    pub(super) fn inline_replies(&self) -> &[InlineReply] {
        &self.inline
    }

    /// Returns how many sequences are kept, whether acknowledged or not.
    pub(super) fn kept_count(&self) -> usize {
        self.recorded.len() + self.inline.len()
    }

    /// Returns how many of the kept sequences are below `bound`.
    pub(super) fn count_below(&self, bound: u64) -> usize {
        self.count_recorded_below(bound) + self.count_inline_below(bound)
    }

    /// Whether the session takes another inline reply.
    pub(super) fn has_inline_room(&self) -> bool {
        self.inline_bytes < INLINE_BYTES_TARGET
    }

    /// Returns about how many bytes [`Self::store`] writes at most: if it moves or deletes every
    /// reply.
    pub(super) fn stored_bytes_max(&self) -> usize {
        let record_bytes = RECORD_OVERHEAD_BYTES + self.name.len();
        let relatives_bytes = self.relatives.len() * RELATIVE_BYTES_MAX;
        self.inline_bytes + relatives_bytes + (self.kept_count() + 1) * record_bytes
    }

    /// Keeps a sequence whose reply has a record of its own.
    pub(super) fn keep_recorded(&mut self, sequence: u64) {
        if let Err(position) = self.recorded.binary_search(&sequence) {
            self.recorded.insert(position, sequence);
        }
    }

    /// Keeps a sequence together with its reply.
    pub(super) fn keep_inline(&mut self, reply: InlineReply) {
        if let Err(position) = self.inline_position(reply.sequence) {
            self.inline_bytes += reply.stored_bytes();
            self.inline.insert(position, reply);
        }
    }

    /// Makes a sequence new again, since its request has not taken effect after all.
    pub(super) fn forget(&mut self, sequence: u64) {
        self.recorded.retain(|kept| *kept != sequence);
        if let Ok(position) = self.inline_position(sequence) {
            let removed = self.inline.remove(position);
            self.inline_bytes -= removed.stored_bytes();
        }
    }

    /// Writes the session after `new_requests` requests at the time `now_ms`, without the replies
    /// that the client has acknowledged.
    pub(super) fn store(mut self, now_ms: u64, new_requests: usize, write: Write<'_>) {
        self.drop_acknowledged(new_requests * DROPS_PER_REQUEST, write);
        self.move_lasting_replies(write);
        self.move_idle_entry(now_ms, write);

        self.last_used_ms = Some(now_ms);
        for reply in &mut self.inline {
            reply.copies = reply.copies.saturating_add(1);
        }
        let key = layout::session_key(&self.name);
        write(key, Some(self.encode()));
    }

    /// Drops the acknowledged inline replies, and up to `records_max` of the others.
    fn drop_acknowledged(&mut self, records_max: usize, write: Write<'_>) {
        let inline_count = self.count_inline_below(self.acknowledged_below);
        for reply in self.inline.drain(..inline_count) {
            self.inline_bytes -= reply.stored_bytes();
        }

        let acknowledged_records = self.count_recorded_below(self.acknowledged_below);
        for sequence in self.recorded.drain(..acknowledged_records.min(records_max)) {
            write(layout::reply_key(&self.name, sequence), None);
        }
    }

    /// Gives records of their own to the inline replies that have been copied often enough.
    fn move_lasting_replies(&mut self, write: Write<'_>) {
        let is_lasting = |reply: &mut InlineReply| !reply.is_worth_another_copy();
        let lasting: Vec<InlineReply> = self.inline.extract_if(.., is_lasting).collect();

        for reply in lasting {
            self.inline_bytes -= reply.stored_bytes();
            self.keep_recorded(reply.sequence);

            let record = reply.to_stored().encode_to_vec();
            let key = layout::reply_key(&self.name, reply.sequence);
            write(key, Some(record.into()));
        }
    }

    /// Moves the session's entry in the idle index to the current minute. A new session gets its
    /// first entry.
    fn move_idle_entry(&self, now_ms: u64, write: Write<'_>) {
        let minute = layout::minute(now_ms);
        if let Some(last_used_ms) = self.last_used_ms {
            let previous_minute = layout::minute(last_used_ms);
            if previous_minute == minute {
                return;
            }
            write(layout::idle_key(previous_minute, &self.name), None);
        }
        write(layout::idle_key(minute, &self.name), Some(Bytes::new()));
    }

    /// Like `binary_search`: returns where a sequence is among the inline replies, or belongs.
    #[inline]
    fn inline_position(&self, sequence: u64) -> Result<usize, usize> {
        // Most requests arrive in the order of their sequences.
        let is_newest = self
            .inline
            .last()
            .is_none_or(|last| last.sequence < sequence);
        if is_newest {
            return Err(self.inline.len());
        }
        self.inline
            .binary_search_by_key(&sequence, |reply| reply.sequence)
    }

    fn count_recorded_below(&self, bound: u64) -> usize {
        self.recorded.partition_point(|sequence| *sequence < bound)
    }

    fn count_inline_below(&self, bound: u64) -> usize {
        self.inline.partition_point(|reply| reply.sequence < bound)
    }
}

/// Returns `None` for no replies, so that such a session stores no empty message.
fn encode_inline(replies: &[InlineReply]) -> Option<InlineReplies> {
    if replies.is_empty() {
        return None;
    }

    let mut sequence_steps = Vec::with_capacity(replies.len());
    let mut previous_sequence = 0;
    for reply in replies {
        sequence_steps.push(reply.sequence - previous_sequence);
        previous_sequence = reply.sequence;
    }

    let total_bytes = replies.iter().map(|reply| reply.encoded.len()).sum();
    let mut encoded = Vec::with_capacity(total_bytes);
    for reply in replies {
        encoded.extend_from_slice(&reply.encoded);
    }

    Some(InlineReplies {
        sequence_steps,
        fingerprints: replies.iter().map(|reply| reply.fingerprint).collect(),
        copies: replies.iter().map(|reply| reply.copies).collect(),
        lengths: replies
            .iter()
            .map(|reply| reply.encoded.len() as u32)
            .collect(),
        replies: encoded.into(),
    })
}

/// Returns `None` if the columns do not fit together.
fn decode_inline(columns: &InlineReplies) -> Option<Vec<InlineReply>> {
    let mut replies = Vec::with_capacity(columns.sequence_steps.len());
    let mut remaining = columns.replies.clone();
    let mut sequence: u64 = 0;

    for (position, step) in columns.sequence_steps.iter().enumerate() {
        sequence = sequence.checked_add(*step)?;
        let length = *columns.lengths.get(position)? as usize;
        if length > remaining.len() {
            return None;
        }
        let encoded = remaining.split_to(length);

        replies.push(InlineReply {
            sequence,
            fingerprint: *columns.fingerprints.get(position)?,
            encoded,
            copies: *columns.copies.get(position)?,
        });
    }
    Some(replies)
}
