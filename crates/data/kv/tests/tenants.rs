//! What one caller can do to the sessions and the shard of others.
#![allow(clippy::unwrap_used)]

mod shard;

use cirrus_kv::{ExpiryCheck, describe, effect, sessions, shard_scan};
use cirrus_proto::Reason;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Caller, Command, ShardScan, Table};
use cirrus_proto::v1::compare::{Operator, Target};
use cirrus_proto::v1::transact_operation::Operation;
use cirrus_proto::v1::{
    BatchRequest, Compare, GetRequest, IncrementRequest, TransactOperation, TransactRequest,
    WriteOperation, write_operation,
};
use shard::{Shard, delete, increment, put, request_id};

fn transact(operations: impl IntoIterator<Item = Operation>) -> TransactRequest {
    let success = operations
        .into_iter()
        .map(|one| TransactOperation {
            operation: Some(one),
        })
        .collect();
    TransactRequest {
        success,
        ..TransactRequest::default()
    }
}

#[test]
fn a_narrower_token_has_sessions_of_its_own_and_a_renewed_one_has_not() {
    let roles = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
    let wide = Caller {
        only_roles: roles(&["a", "b"]),
        ..Caller::account("shop")
    };
    let run = |shard: &mut Shard, caller: &Caller, sequence| {
        let request = IncrementRequest {
            request_id: request_id("c", sequence, sequence),
            ..increment("n", 1)
        };
        shard
            .run_command(Command::of(caller, Kind::Increment(request)))
            .unwrap()
    };
    let mut shard = Shard::new();
    let first = run(&mut shard, &wide, 1);
    for narrow in [
        Caller {
            read_only: true,
            ..wide.clone()
        },
        Caller {
            only_roles: roles(&["a"]),
            ..wide.clone()
        },
        Caller {
            only_user: "n".into(),
            ..wide.clone()
        },
        Caller {
            roles: roles(&["a"]),
            ..wide.clone()
        },
    ] {
        assert_ne!(run(&mut shard, &narrow, 1), first);
        run(&mut shard, &narrow, 1 << 62);
    }
    let renewed = Caller {
        only_roles: roles(&["b", "a"]),
        token_ids: vec![7],
        expires_at_ms: 9,
        ..wide
    };
    assert_eq!(run(&mut shard, &renewed, 1), first);
}

#[test]
fn a_delete_shows_nothing_of_a_key_that_its_caller_may_not_read() {
    let operations = vec![WriteOperation {
        operation: Some(write_operation::Operation::Delete(delete("k"))),
    }];
    let batch = Kind::Batch(BatchRequest {
        operations,
        request_id: None,
    });
    for kind in [
        Kind::Delete(delete("k")),
        batch,
        Kind::Transact(transact([Operation::Delete(delete("k"))])),
    ] {
        let command = Command::own(kind);
        for may_read in [false, true] {
            let mut shard = Shard::new();
            shard.run(Kind::Put(put("k", "v"))).unwrap();
            let [with_value, without] = [(); 2].map(|()| {
                let mut reply = shard.run_command(command.clone()).unwrap().kind.unwrap();
                describe(&command).redact(&mut reply, &|_| may_read);
                reply
            });
            assert_eq!(with_value != without, may_read, "{command:?}");
        }
    }
}

fn get(key: &'static str) -> Operation {
    Operation::Get(GetRequest {
        key: key.into(),
        ..GetRequest::default()
    })
}

#[test]
fn nothing_is_stored_for_a_transaction_that_cannot_write() {
    let mut shard = Shard::new();
    shard
        .run(Kind::Transact(TransactRequest {
            request_id: request_id("c", 1, 0),
            ..transact([get("k")])
        }))
        .unwrap();
    assert_eq!(shard.memory.last_effects, []);
}

#[test]
fn a_users_large_replies_are_bounded_and_no_request_runs_twice() {
    let mut shard = Shard::new();
    shard.memory.limits.call_reply_bytes = 10_000;
    let request = |user, client: &str, sequence| {
        let operations = [
            get(user),
            Operation::Increment(increment(&format!("{{{user}}}.n"), 1)),
        ];
        Kind::Transact(TransactRequest {
            request_id: request_id(client, sequence, sequence),
            ..transact(operations)
        })
    };
    for user in ["ada", "bob"] {
        shard.run(Kind::Put(put(user, &"v".repeat(9000)))).unwrap();
    }
    let bobs = shard.run(request("bob", "b", 1));
    let adas = shard.run(request("ada", "first", 1));
    for sequence in 1..20 {
        shard.run(request("ada", "acknowledges", sequence)).unwrap();
    }
    assert_eq!(
        shard.run(request("ada", "first", 1)),
        adas,
        "acknowledged replies take no room"
    );

    let mut replies: Vec<_> = (0..25)
        .map(|client| shard.run(request("ada", &client.to_string(), 1)))
        .collect();
    // A restore keeps the bound.
    let sessions = shard.memory.view.table(Table::Sessions).clone();
    shard.memory.view.apply(
        &sessions
            .keys()
            .map(|key| effect::delete(Table::Sessions, key.clone()))
            .collect::<Vec<_>>(),
    );
    shard
        .memory
        .view
        .apply(&sessions::merge([&sessions, &sessions], false).unwrap());
    replies.extend((25..50).map(|client| shard.run(request("ada", &client.to_string(), 1))));
    let stored: usize = shard
        .memory
        .view
        .table(Table::Sessions)
        .values()
        .map(|value| value.len())
        .sum();
    assert!(stored < 55_000, "{stored} bytes");
    assert_eq!(shard.run(request("ada", "49", 1)), replies[49]);
    assert_eq!(shard.run(request("bob", "b", 1)), bobs);
    assert_eq!(
        shard.reason(request("ada", "0", 1)),
        Reason::RequestIdExpired
    );
    assert_eq!(shard.text("{ada}.n").unwrap(), "70");

    shard.now_ms += 2 * shard.memory.limits.session_idle_ms;
    while shard.sweep(7).more {}
    assert_eq!(shard.memory.view.count(Table::Sessions), 0);
}

#[test]
fn all_bytes_that_a_request_reads_count() {
    let mut shard = Shard::new();
    let large = "v".repeat(1 << 20);
    for key in 0..20 {
        shard.run(Kind::Put(put(&key.to_string(), &large))).unwrap();
    }
    let compare = Compare {
        key: "0".into(),
        operator: Operator::Greater.into(),
        target: Some(Target::Version(0)),
    };
    let comparisons = |count| {
        Kind::Transact(TransactRequest {
            compare: vec![compare.clone(); count],
            ..transact([])
        })
    };
    shard.run(comparisons(60)).unwrap();
    assert_eq!(shard.reason(comparisons(4096)), Reason::ResultTooLarge);

    let scan = ShardScan {
        keys_only: true,
        ..ShardScan::default()
    };
    let page = shard_scan(
        &shard.memory.view,
        &ExpiryCheck::at(0),
        &scan,
        &shard.memory.limits,
    )
    .unwrap();
    let scan = ShardScan {
        start: page.next_start,
        ..scan
    };
    let rest = shard_scan(
        &shard.memory.view,
        &ExpiryCheck::at(0),
        &scan,
        &shard.memory.limits,
    )
    .unwrap();
    assert_eq!((page.pairs.len(), rest.pairs.len()), (16, 4));

    shard.memory.limits.write_set_bytes = 1 << 16;
    let deletion = |key: i32| WriteOperation {
        operation: Some(write_operation::Operation::Delete(delete(&key.to_string()))),
    };
    let batch = BatchRequest {
        operations: (0..20).map(deletion).collect(),
        request_id: None,
    };
    assert_eq!(shard.reason(Kind::Batch(batch)), Reason::ResultTooLarge);
}
