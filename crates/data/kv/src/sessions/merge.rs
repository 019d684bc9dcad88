//! Merges the sessions of several shards, for a restore into a cluster whose shards have other
//! slots.

use std::collections::BTreeMap;

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{Effect, StoredSession, Table};
use prost::Message as _;

use super::{CALLER_HASH_BYTES, large_replies, layout};
use crate::effect;

#[derive(Default)]
struct Merged<'t> {
    acknowledged_below: u64,
    last_used_ms: u64,
    /// By sequence. A request without a reply has still taken effect, so its retry fails with
    /// `REQUEST_ID_EXPIRED`.
    replies: BTreeMap<u64, Option<&'t Bytes>>,
}

impl<'t> Merged<'t> {
    fn add(&mut self, session: &StoredSession, reply_to: impl Fn(u64) -> Option<&'t Bytes>) {
        // A client acknowledges replies for all shards at once, so the highest acknowledgement
        // holds for all of them.
        self.acknowledged_below = self.acknowledged_below.max(session.acknowledged_below);
        self.last_used_ms = self.last_used_ms.max(session.last_used_ms);
        for sequence in &session.kept_sequences {
            let reply = reply_to(*sequence);
            // Requests to different shards may have had the same id, and only one reply fits under
            // it.
            self.replies
                .entry(*sequence)
                .or_insert(reply)
                .take_if(|earlier| Some(*earlier) != reply);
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
    let mut sessions: BTreeMap<&[u8], Merged<'t>> = BTreeMap::new();
    let tables: Vec<_> = tables.into_iter().collect();
    for table in tables.iter() {
        for (client_id, stored) in table
            .iter()
            .filter_map(|(key, stored)| Some((layout::client_of_session(key)?, stored)))
        {
            let found = StoredSession::decode(&stored[..])
                .map_err(|error| Failure::internal(format!("a session: {error}")))?;
            sessions
                .entry(client_id)
                .or_default()
                .add(&found, |sequence| {
                    table.get(&layout::reply_key(client_id, sequence))
                });
            if become_anonymous && client_id.len() > CALLER_HASH_BYTES {
                sessions
                    .entry(&client_id[..client_id.len() - CALLER_HASH_BYTES])
                    .or_default()
                    .add(&found, |_| None);
            }
        }
    }
    let mut effects = large_replies::merge(&tables)?;
    let mut put = |key, value| effects.push(effect::put(Table::Sessions, key, value));
    for (
        client_id,
        Merged {
            acknowledged_below,
            last_used_ms,
            replies,
        },
    ) in sessions
    {
        let kept_sequences = replies.keys().copied().collect();
        let session = StoredSession {
            acknowledged_below,
            last_used_ms,
            kept_sequences,
            is_restored: true,
            ..Default::default()
        };
        put(
            layout::session_key(client_id),
            session.encode_to_vec().into(),
        );
        put(
            layout::idle_key(layout::minute(last_used_ms), client_id),
            Bytes::new(),
        );
        for (sequence, reply) in replies
            .into_iter()
            .filter_map(|(sequence, reply)| Some((sequence, reply?)))
        {
            put(layout::reply_key(client_id, sequence), reply.clone());
        }
    }
    Ok(effects)
}
