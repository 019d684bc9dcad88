//! This node's shard map. It may be outdated, since each shard refuses requests for slots that it
//! has given away.
//!
//! The catalog announces a split before it happens. The node adds it to its map as soon as it sees
//! any sign that it has happened, so requests never wait until the catalog has recorded its
//! completion.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use cirrus_kv::slots_of_command;
use cirrus_proto::internal::v1::{Command, StoredLayout};
use cirrus_proto::v1::SlotRange;
use cirrus_proto::{Failure, ShardMap};
use futures::future::BoxFuture;
use tokio::time::Instant;

use super::Router;

/// How long a request waits for this node's catalog to learn of a split. After that, its client
/// should ask another node.
const CATALOG_WAIT: Duration = Duration::from_millis(500);
const CATALOG_POLL: Duration = Duration::from_millis(10);

impl Router {
    /// Returns the map, and creates it on first use. Fails with NOT_READY outside of a cluster.
    #[inline]
    fn map(&self) -> Result<&ArcSwap<ShardMap>, Failure> {
        if let Some(map) = self.map.get() {
            return Ok(map);
        }

        let first_shard_count = self.cluster.require_info()?.first_shard_count;
        let map_at_founding = || ArcSwap::from_pointee(ShardMap::even(first_shard_count));
        Ok(self.map.get_or_init(map_at_founding))
    }

    /// Returns the newest shard map that this node knows.
    ///
    /// # Errors
    /// NOT_READY before the node belongs to a cluster.
    pub fn shard_map(&self) -> Result<Arc<ShardMap>, Failure> {
        Ok(self.map()?.load_full())
    }

    /// Returns the number of data shards in that map, or 0 if there is none.
    pub fn shard_count(&self) -> u32 {
        self.map().map_or(0, |map| map.load().shard_count())
    }

    /// Returns the shard that holds a key.
    ///
    /// # Errors
    /// NOT_READY before the node belongs to a cluster.
    pub fn shard_of(&self, key: &[u8]) -> Result<u32, Failure> {
        Ok(self.map()?.load().shard_of(key))
    }

    /// Returns the shard that holds a user's databases and all keys with the hash tag `{user}`.
    ///
    /// # Errors
    /// NOT_READY before the node belongs to a cluster.
    pub fn shard_of_user(&self, user: &[u8]) -> Result<u32, Failure> {
        Ok(self.map()?.load().shard_of_user(user))
    }

    /// Returns a command's home: the shard of its first key, or else of its first database.
    ///
    /// # Errors
    /// INVALID_FIELD if the command has neither; NOT_READY.
    pub fn shard_of_command(&self, command: &Command) -> Result<u32, Failure> {
        home_shard(command, &self.map()?.load())
    }

    /// Adds the layout's splits to the map, until it has `shard_count` shards or no further split
    /// has begun.
    fn grow_map(&self, layout: &StoredLayout, shard_count: u32) {
        let Some(cluster) = self.cluster.info() else {
            return;
        };
        if self.shard_count() >= shard_count {
            return;
        }
        let Ok(current) = self.map() else { return };

        // Each split creates the shard with the next id.
        let new_shard_ids = cluster.first_shard_count + 1..=shard_count;
        let _one_at_a_time = self.growing_map.lock();
        let mut map = current.load_full();
        for (new_shard_id, parent_id) in new_shard_ids.zip(layout.begun_splits()) {
            let is_next_split = new_shard_id == map.shard_count() + 1;
            if !is_next_split {
                continue;
            }

            self.replication.expect_leader(new_shard_id);
            if let Err(failure) = Arc::make_mut(&mut map).split(parent_id) {
                tracing::error!(
                    %failure,
                    "the cluster's metadata contains an invalid shard split; this is a bug in \
                     Cirrus, please report it"
                );
            }
        }
        current.store(map);
    }

    /// Adds the complete splits to the map, and the running one if its new shard exists.
    pub fn notice_splits(&self, layout: &StoredLayout) {
        let Some(cluster) = self.cluster.info() else {
            return;
        };

        // Shards are numbered from 1, so the newest one's id is also their number.
        let shard_count = match layout.running_split() {
            Some(split) if self.has_seen_shard(split.new_shard_id) => split.new_shard_id,
            _ => cluster.first_shard_count + layout.splits.len() as u32,
        };
        self.grow_map(layout, shard_count);
    }

    /// Whether this node has a replica of the shard, or has heard of its leader.
    fn has_seen_shard(&self, shard_id: u32) -> bool {
        self.replication.stores_replica(shard_id)
            || self.replication.reported_leader(shard_id).is_some()
    }

    /// If a shard refused a request because it was split, updates the map. Returns whether that was
    /// so, and the map now has the split.
    pub fn learn_split(&self, failure: &Failure) -> bool {
        let Some(shard_count) = failure.shard_count_after_split() else {
            return false;
        };
        self.grow_map(&self.cluster.layout(), shard_count);
        self.shard_count() >= shard_count
    }

    /// After a split has made `shard_id` refuse a request for `slots`: returns the shard that has
    /// them now. Returns the failure if the map has no single such shard in time.
    pub(crate) fn follow_split(
        &self,
        shard_id: u32,
        slots: Option<SlotRange>,
        failure: Failure,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<u32, Failure>> {
        Box::pin(async move {
            let wait_until = deadline.min(Instant::now() + CATALOG_WAIT);
            while !self.learn_split(&failure) && Instant::now() < wait_until {
                tokio::time::sleep(CATALOG_POLL).await;
            }
            metrics::counter!("cirrus_requests_rerouted_total").increment(1);

            let Some(slots) = slots else {
                return Err(failure);
            };
            let (next_id, next_slots) = self.shard_map()?.find(slots.first);
            // Slots only ever move to higher ids, so a request cannot go round in circles.
            if next_id > shard_id && next_slots.covers(slots) {
                Ok(next_id)
            } else {
                Err(failure)
            }
        })
    }

    /// Whether a request that was based on `map` has failed because of a split, and should be
    /// repeated with the newer map.
    pub fn has_newer_map(&self, map: &ShardMap, failure: &Failure) -> bool {
        failure.shard_count_after_split().is_some() && self.shard_count() > map.shard_count()
    }

    /// Whether another node may make this one begin an empty replica of a shard. The shard must
    /// exist. And if a replica on this node still has its slots, that one is about to apply the
    /// split, which gives the new replica its data without a copy.
    pub fn accepts_empty_replica(&self, shard_id: u32) -> bool {
        let Some(cluster) = self.cluster.info() else {
            return false;
        };
        let layout = self.cluster.layout();
        let first_shard_count = cluster.first_shard_count;
        if shard_id <= first_shard_count || self.replication.stores_replica(shard_id) {
            return true;
        }

        // Any other shard only exists if a split has created it.
        if parent_of(shard_id, &layout, first_shard_count).is_none() {
            return false;
        }

        // This node may be several splits behind, so any ancestor may still have the slots.
        let mut child_id = shard_id;
        while let Some(parent_id) = parent_of(child_id, &layout, first_shard_count) {
            if self.has_yet_to_split(parent_id, child_id) {
                return false;
            }
            child_id = parent_id;
        }
        true
    }

    /// Whether this node has a voter of the parent shard that has not applied the split yet which
    /// creates the child.
    fn has_yet_to_split(&self, parent_id: u32, child_id: u32) -> bool {
        let Some(parent) = self.replication.shard(parent_id) else {
            return false;
        };
        if !parent.is_established() {
            return false;
        }

        match parent.own_slots() {
            Ok(Some(after_last_split)) => after_last_split.shard_count < child_id,
            // It has never taken part in a split.
            Ok(None) => true,
            Err(_) => false,
        }
    }
}

/// Returns the shard whose split creates `shard_id`; `None` if no such split has begun.
fn parent_of(shard_id: u32, layout: &StoredLayout, first_shard_count: u32) -> Option<u32> {
    let split_index = shard_id.checked_sub(first_shard_count + 1)?;
    layout.begun_splits().nth(split_index as usize)
}

#[inline]
fn home_shard(command: &Command, map: &ShardMap) -> Result<u32, Failure> {
    let Some(home_slots) = slots_of_command(command).next() else {
        return Err(Failure::invalid_field(
            "operations",
            "must include at least one operation on a key",
        ));
    };
    let (shard_id, _) = map.find(home_slots.first);
    Ok(shard_id)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use bytes::Bytes;
    use cirrus_proto::Reason;
    use cirrus_proto::internal::v1::SqlExecute;
    use cirrus_proto::internal::v1::command::Kind;
    use cirrus_proto::routing::shard_of_key;
    use cirrus_proto::v1::{
        BatchRequest, Compare, GetRequest, PutRequest, SqlDatabase, SqlExecuteRequest,
        TransactOperation, TransactRequest, WriteOperation, transact_operation, write_operation,
    };

    use super::*;

    fn shard(kind: Kind) -> Result<u32, Failure> {
        home_shard(&Command::own(kind), &ShardMap::even(8))
    }

    fn batch(keys: &[&'static str]) -> Kind {
        let operation = |key: &&'static str| {
            let put = PutRequest {
                key: Bytes::from_static(key.as_bytes()),
                ..PutRequest::default()
            };
            WriteOperation {
                operation: Some(write_operation::Operation::Put(put)),
            }
        };
        Kind::Batch(BatchRequest {
            operations: keys.iter().map(operation).collect(),
            request_id: None,
        })
    }

    #[test]
    fn a_tagged_batch_goes_to_the_shard_of_its_tag() {
        assert_eq!(
            shard(batch(&["{u1}.a", "{u1}.b", "u1"])).unwrap(),
            shard_of_key(b"u1", 8)
        );
    }

    fn execute(user: &'static str) -> SqlExecuteRequest {
        let database = SqlDatabase {
            user: Bytes::from_static(user.as_bytes()),
            dbname: "d".to_owned(),
            ..SqlDatabase::default()
        };
        SqlExecuteRequest {
            database: Some(database),
            ..SqlExecuteRequest::default()
        }
    }

    fn mixed(users: &[&'static str], keys: &[&'static str]) -> Kind {
        let Kind::Batch(mut batch) = batch(keys) else {
            unreachable!("a batch")
        };
        let sql = |user: &&'static str| WriteOperation {
            operation: Some(write_operation::Operation::Sql(execute(user))),
        };
        batch.operations.extend(users.iter().map(sql));
        Kind::Batch(batch)
    }

    #[test]
    fn databases_lie_where_their_users_keys_lie() {
        for kind in [
            Kind::SqlExecute(SqlExecute {
                request: Some(execute("u1")),
                ..SqlExecute::default()
            }),
            mixed(&["u1"], &[]),
            mixed(&["u1", "u1"], &["{u1}.a", "u1"]),
        ] {
            assert_eq!(shard(kind).unwrap(), shard_of_key(b"u1", 8));
        }
        // The brace in the user's name ends the hash tag early, so that it is only "a".
        assert_eq!(
            shard(mixed(&["a}b"], &["{a}"])).unwrap(),
            shard_of_key(b"a", 8)
        );
        assert_eq!(
            shard(mixed(&["bar"], &["foo"])).unwrap(),
            shard_of_key(b"foo", 8)
        );
    }

    #[test]
    fn a_transaction_goes_to_the_shard_of_its_first_comparison() {
        let get = GetRequest {
            key: Bytes::from_static(b"bar"),
            ..GetRequest::default()
        };
        let transact = |compared: &'static [u8]| {
            Kind::Transact(TransactRequest {
                compare: vec![Compare {
                    key: Bytes::from_static(compared),
                    ..Compare::default()
                }],
                failure: vec![TransactOperation {
                    operation: Some(transact_operation::Operation::Get(get.clone())),
                }],
                ..TransactRequest::default()
            })
        };
        assert_eq!(shard(transact(b"{bar}1")).unwrap(), shard_of_key(b"bar", 8));
        assert_eq!(shard(transact(b"foo")).unwrap(), shard_of_key(b"foo", 8));
    }

    #[test]
    fn a_request_without_keys_goes_nowhere() {
        for empty in [batch(&[]), Kind::Transact(TransactRequest::default())] {
            assert_eq!(shard(empty).unwrap_err().reason, Reason::InvalidField);
        }
    }
}
