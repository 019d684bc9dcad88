//! Merges the sessions of several shards, for a restore into a cluster whose shards have other slots.

use std::collections::BTreeMap;

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{Effect, StoredSession, Table};
use prost::Message as _;

use super::layout;
use crate::effect;

/// Returns the effects that give an empty shard all sessions and replies in these `TABLE_SESSIONS`.
///
/// A client acknowledges replies for all shards at once, so the highest acknowledgement holds for all of them.
pub fn merge<'t>(tables: impl IntoIterator<Item = &'t BTreeMap<Bytes, Bytes>>) -> Result<Vec<Effect>, Failure> {
    let mut sessions: BTreeMap<&[u8], StoredSession> = BTreeMap::new();
    let mut effects = Vec::new();
    for table in tables {
        for (client_id, stored) in
            table.iter().filter_map(|(key, stored)| Some((layout::client_of_session(key)?, stored)))
        {
            let found =
                StoredSession::decode(&stored[..]).map_err(|error| Failure::internal(format!("a session: {error}")))?;
            let merged = sessions.entry(client_id).or_default();
            merged.acknowledged_below = merged.acknowledged_below.max(found.acknowledged_below);
            merged.last_used_ms = merged.last_used_ms.max(found.last_used_ms);
            for sequence in found.kept_sequences {
                let key = layout::reply_key(client_id, sequence);
                if let (Err(position), Some(reply)) = (merged.kept_sequences.binary_search(&sequence), table.get(&key))
                {
                    merged.kept_sequences.insert(position, sequence);
                    effects.push(effect::put(Table::Sessions, key, reply.clone()));
                }
            }
        }
    }
    for (client_id, session) in sessions {
        let idle_key = layout::idle_key(layout::minute(session.last_used_ms), client_id);
        effects.push(effect::put(Table::Sessions, layout::session_key(client_id), session.encode_to_vec().into()));
        effects.push(effect::put(Table::Sessions, idle_key, Bytes::new()));
    }
    Ok(effects)
}
