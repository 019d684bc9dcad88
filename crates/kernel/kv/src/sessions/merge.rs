//! Merges the sessions of several shards, for a restore into a cluster whose shards have other
//! slots.

use std::collections::BTreeMap;

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{Effect, RelatedSession, Table};
use prost::Message as _;

use super::session::Session;
use super::{CALLER_HASH_BYTES, large_replies, layout, relatives};
use crate::effect;

/// What all shards together know about one client.
#[derive(Default)]
struct MergedSession {
    acknowledged_below: u64,
    last_used_ms: u64,
    /// The replies' records, by sequence. A request without a reply has still taken effect, so its
    /// retry fails with `REQUEST_ID_EXPIRED`.
    replies: BTreeMap<u64, Option<Bytes>>,
    relatives: Vec<RelatedSession>,
}

impl MergedSession {
    /// Adds the client's session in one shard. `record_of` looks up that shard's record of the
    /// reply to a sequence.
    fn add(&mut self, session: &Session, record_of: impl Fn(u64) -> Option<Bytes>) {
        // A client acknowledges replies for all shards at once, so the highest acknowledgement
        // holds for all of them.
        self.acknowledged_below = self.acknowledged_below.max(session.acknowledged_below);
        self.last_used_ms = self.last_used_ms.max(session.last_used_ms.unwrap_or(0));

        for relative in &session.relatives {
            relatives::add(&mut self.relatives, relative.clone());
        }
        for &sequence in &session.recorded {
            self.add_reply(sequence, record_of(sequence));
        }
        for reply in session.inline_replies() {
            let record = reply.to_stored().encode_to_vec();
            self.add_reply(reply.sequence, Some(record.into()));
        }
    }

    fn add_reply(&mut self, sequence: u64, record: Option<Bytes>) {
        let merged = self.replies.entry(sequence).or_insert(record.clone());
        // Requests to different shards may have had the same id, and only one reply fits under it.
        if *merged != record {
            *merged = None;
        }
    }

    /// Adds the effects that store the session, its entry in the idle index, and its replies.
    fn store(self, client_id: &[u8], effects: &mut Vec<Effect>) {
        let mut put = |key, value| effects.push(effect::put(Table::Sessions, key, value));

        let mut session = Session::new(Bytes::copy_from_slice(client_id));
        session.acknowledged_below = self.acknowledged_below;
        session.last_used_ms = Some(self.last_used_ms);
        session.recorded = self.replies.keys().copied().collect();
        session.is_restored = true;
        session.relatives = self.relatives;
        put(layout::session_key(client_id), session.encode());

        let minute = layout::minute(self.last_used_ms);
        put(layout::idle_key(minute, client_id), Bytes::new());

        for (sequence, reply) in self.replies {
            if let Some(reply) = reply {
                put(layout::reply_key(client_id, sequence), reply);
            }
        }
    }
}

/// Returns the effects that give an empty shard all sessions, replies and lists of large replies in
/// these `TABLE_SESSIONS`. Each reply gets a record of its own.
///
/// `become_anonymous` says that the callers had credentials, and will retry without any. Their ids
/// then also count as those of anonymous callers, who do not get the replies.
pub fn merge<'t>(
    tables: impl IntoIterator<Item = &'t BTreeMap<Bytes, Bytes>>,
    become_anonymous: bool,
) -> Result<Vec<Effect>, Failure> {
    let tables: Vec<_> = tables.into_iter().collect();

    let mut sessions: BTreeMap<&[u8], MergedSession> = BTreeMap::new();
    for &table in &tables {
        for (key, stored) in table {
            let Some(client_id) = layout::client_of_session(key) else {
                continue;
            };
            let session = Session::decode(key.slice_ref(client_id), stored.clone())?;
            let last_used_ms = session.last_used_ms.unwrap_or(0);

            let record_of = |sequence| table.get(&layout::reply_key(client_id, sequence)).cloned();
            let merged = sessions.entry(client_id).or_default();
            merged.add(&session, record_of);

            if become_anonymous && client_id.len() > CALLER_HASH_BYTES {
                let without_hash = &client_id[..client_id.len() - CALLER_HASH_BYTES];
                let anonymous = sessions.entry(without_hash).or_default();
                let copy = session.copy_without_replies(key.slice_ref(without_hash));
                anonymous.add(&copy, |_| None);
                anonymous.last_used_ms = anonymous.last_used_ms.max(last_used_ms);
            }
        }
    }

    let mut effects = large_replies::merge(&tables)?;
    for (client_id, session) in sessions {
        session.store(client_id, &mut effects);
    }
    Ok(effects)
}
