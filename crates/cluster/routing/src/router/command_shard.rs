//! Finds the shard that contains all keys and databases of a command. Before feature level 3, there
//! must be one.

use bytes::Bytes;
use cirrus_proto::internal::v1::Command;
use cirrus_proto::routing::key_of_user;
use cirrus_proto::{Failure, Reason, ShardMap};

/// Returns the shard of a command's keys and databases.
///
/// Fails with CROSS_SHARD if two keys or databases are in different shards, and with INVALID_FIELD
/// if the command has neither.
pub fn shard_of_command(command: &Command, map: &ShardMap) -> Result<u32, Failure> {
    let mut keys = cirrus_kv::keys(command);
    let mut databases = cirrus_kv::databases(command);

    let first = if let Some(key) = keys.next() {
        Subject::Key(key)
    } else if let Some(database) = databases.next() {
        Subject::User(&database.user)
    } else {
        return Err(Failure::invalid_field("operations", "must name a key"));
    };
    let shard_id = first.shard_id(map);

    let other_users = databases.map(|database| Subject::User(&database.user));
    for other in keys.map(Subject::Key).chain(other_users) {
        if other.shard_id(map) != shard_id {
            return Err(cross_shard(first, other, map));
        }
    }
    Ok(shard_id)
}

/// Something in a command that belongs to one shard.
#[derive(Clone, Copy)]
enum Subject<'a> {
    Key(&'a Bytes),
    /// The user of a database.
    User(&'a Bytes),
}

impl Subject<'_> {
    #[inline]
    fn shard_id(self, map: &ShardMap) -> u32 {
        match self {
            Subject::Key(key) => map.shard_of(key),
            Subject::User(user) => map.shard_of(&key_of_user(user)),
        }
    }

    /// Returns the text that names it in an error: the key itself, or the user's hash tag.
    fn name(self) -> String {
        match self {
            Subject::Key(key) => key.escape_ascii().to_string(),
            Subject::User(user) => key_of_user(user).escape_ascii().to_string(),
        }
    }
}

fn cross_shard(first: Subject<'_>, other: Subject<'_>, map: &ShardMap) -> Failure {
    let first_key = first.name();
    let first_id = first.shard_id(map);
    let other_key = other.name();
    let other_id = other.shard_id(map);

    let message = format!(
        "keys \"{first_key}\" (shard {first_id}) and \"{other_key}\" (shard {other_id}) are in \
         different shards; until the upgrade to version 0.3 is finished, keys of one atomic \
         request need a common hash tag"
    );
    Failure::new(Reason::CrossShard, message)
        .with("key", first_key)
        .with("other_key", other_key)
        .with("shard", first_id)
        .with("other_shard", other_id)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use cirrus_proto::internal::v1::SqlExecute;
    use cirrus_proto::internal::v1::command::Kind;
    use cirrus_proto::routing::shard_of_key;
    use cirrus_proto::v1::{
        BatchRequest, Compare, GetRequest, PutRequest, SqlDatabase, SqlExecuteRequest,
        TransactOperation, TransactRequest, WriteOperation, transact_operation, write_operation,
    };

    use super::*;

    fn shard(kind: Kind) -> Result<u32, Failure> {
        shard_of_command(&Command::own(kind), &ShardMap::even(8))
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

    #[test]
    fn keys_of_two_shards_are_refused_with_both_named() {
        let failure = shard(batch(&["foo", "bar"])).unwrap_err();
        assert_eq!(failure.reason, Reason::CrossShard);
        assert_eq!(
            (&*failure.metadata["key"], &*failure.metadata["other_key"]),
            ("foo", "bar")
        );
        assert!(failure.message.contains("hash tag"), "{}", failure.message);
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
        for (users, keys, named) in [
            (&["foo", "bar"][..], &[][..], ("{foo}", "{bar}")),
            (&["bar"][..], &["foo"][..], ("foo", "{bar}")),
        ] {
            let failure = shard(mixed(users, keys)).unwrap_err();
            assert_eq!(failure.reason, Reason::CrossShard);
            assert_eq!(
                (&*failure.metadata["key"], &*failure.metadata["other_key"]),
                named
            );
        }
    }

    #[test]
    fn a_transaction_compares_and_writes_in_one_shard() {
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
        assert_eq!(
            shard(transact(b"foo")).unwrap_err().reason,
            Reason::CrossShard
        );
    }

    #[test]
    fn a_request_without_keys_goes_nowhere() {
        for empty in [batch(&[]), Kind::Transact(TransactRequest::default())] {
            assert_eq!(shard(empty).unwrap_err().reason, Reason::InvalidField);
        }
    }
}
