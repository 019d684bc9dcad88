//! Merges the sessions of several shards, for a restore into a cluster whose shards have other
//! slots.

use std::collections::BTreeMap;

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{Effect, StoredSession, Table};
use prost::Message as _;

use super::{CALLER_HASH_BYTES, large_replies, layout};
use crate::effect;

/// What all shards together know about one client.
#[derive(Default)]
struct MergedSession<'t> {
    acknowledged_below: u64,
    last_used_ms: u64,
    /// By sequence. A request without a reply has still taken effect, so its retry fails with
    /// `REQUEST_ID_EXPIRED`.
    replies: BTreeMap<u64, Option<&'t Bytes>>,
}

impl<'t> MergedSession<'t> {
    /// Adds the client's session in one shard. `reply_to` looks up that shard's reply to a
    /// sequence.
    fn add(&mut self, session: &StoredSession, reply_to: impl Fn(u64) -> Option<&'t Bytes>) {
        // A client acknowledges replies for all shards at once, so the highest acknowledgement
        // holds for all of them.
        self.acknowledged_below = self.acknowledged_below.max(session.acknowledged_below);
        self.last_used_ms = self.last_used_ms.max(session.last_used_ms);

        for &sequence in &session.kept_sequences {
            let reply = reply_to(sequence);
            let merged_reply = self.replies.entry(sequence).or_insert(reply);
            // Requests to different shards may have had the same id, and only one reply fits under
            // it.
            if *merged_reply != reply {
                *merged_reply = None;
            }
        }
    }

    /// Adds the effects that store the session, its entry in the idle index, and its replies.
    fn store(self, client_id: &[u8], effects: &mut Vec<Effect>) {
        let mut put = |key, value| effects.push(effect::put(Table::Sessions, key, value));

        let session = StoredSession {
            acknowledged_below: self.acknowledged_below,
            last_used_ms: self.last_used_ms,
            kept_sequences: self.replies.keys().copied().collect(),
            is_restored: true,
            ..Default::default()
        };
        put(
            layout::session_key(client_id),
            session.encode_to_vec().into(),
        );

        let minute = layout::minute(self.last_used_ms);
        put(layout::idle_key(minute, client_id), Bytes::new());

        for (sequence, reply) in self.replies {
            if let Some(reply) = reply {
                put(layout::reply_key(client_id, sequence), reply.clone());
            }
        }
    }
}

/// Returns the effects that give an empty shard all sessions, replies and lists of large replies in
/// these `TABLE_SESSIONS`.
///
/// `become_anonymous` says that the callers had credentials, and will retry without any. Their ids
/// then also count as those of anonymous callers, who do not get the replies.
pub fn merge<'t>(
    tables: impl IntoIterator<Item = &'t BTreeMap<Bytes, Bytes>>,
    become_anonymous: bool,
) -> Result<Vec<Effect>, Failure> {
    let tables: Vec<_> = tables.into_iter().collect();

    let mut sessions: BTreeMap<&[u8], MergedSession<'t>> = BTreeMap::new();
    for &table in &tables {
        for (key, stored) in table {
            let Some(client_id) = layout::client_of_session(key) else {
                continue;
            };
            let session = StoredSession::decode(&stored[..])
                .map_err(|error| Failure::internal(format!("a session: {error}")))?;

            let reply_to = |sequence| table.get(&layout::reply_key(client_id, sequence));
            let merged = sessions.entry(client_id).or_default();
            merged.add(&session, reply_to);

            if become_anonymous && client_id.len() > CALLER_HASH_BYTES {
                let without_hash = &client_id[..client_id.len() - CALLER_HASH_BYTES];
                let anonymous = sessions.entry(without_hash).or_default();
                anonymous.add(&session, |_| None);
            }
        }
    }

    let mut effects = large_replies::merge(&tables)?;
    for (client_id, session) in sessions {
        session.store(client_id, &mut effects);
    }
    Ok(effects)
}
