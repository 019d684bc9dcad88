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
    // Most commands have a key. If there is none, a key is built from the user of the first
    // database.
    let (first, is_user) = match keys.next() {
        Some(key) => (key, false),
        None => match databases.next() {
            Some(database) => (&database.user, true),
            None => return Err(Failure::invalid_field("operations", "must name a key")),
        },
    };
    let shard_of_user = |user: &Bytes| map.shard_of(&key_of_user(user));
    let shard_id = if is_user {
        shard_of_user(first)
    } else {
        map.shard_of(first)
    };
    let other_keys = keys
        .map(|key| (key, false))
        .chain(databases.map(|database| (&database.user, true)));
    for (other, other_is_user) in other_keys {
        let other_id = if other_is_user {
            shard_of_user(other)
        } else {
            map.shard_of(other)
        };
        if other_id != shard_id {
            return Err(cross_shard(
                (named(first, is_user), shard_id),
                (named(other, other_is_user), other_id),
            ));
        }
    }
    Ok(shard_id)
}

/// Returns the text that names a key or a user in an error: the key itself, or the user's hash tag.
fn named(key_or_user: &[u8], is_user: bool) -> String {
    match is_user {
        true => key_of_user(key_or_user).escape_ascii().to_string(),
        false => key_or_user.escape_ascii().to_string(),
    }
}

fn cross_shard(
    (first_key, first_id): (String, u32),
    (other_key, other_id): (String, u32),
) -> Failure {
    let message = format!(
        "keys \"{first_key}\" (shard {}) and \"{other_key}\" (shard {}) are in different shards; \
         until the upgrade to version 0.3 is finished, keys of one atomic request need a common \
         hash tag",
        first_id, other_id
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
