//! What one caller can do to the sessions and the shard of others.

use cirrus_kv::{ExpiryCheck, describe, effect, sessions, shard_scan};
use cirrus_proto::Reason;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Caller, Command, Reply, ShardScan, Table};
use cirrus_proto::v1::compare::{Operator, Target};
use cirrus_proto::v1::transact_operation::Operation;
use cirrus_proto::v1::{
    BatchRequest, Compare, GetRequest, IncrementRequest, TransactOperation, TransactRequest,
    WriteOperation, write_operation,
};

use crate::shard::{Shard, delete, increment, put, request_id};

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

fn roles(names: &[&str]) -> Vec<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

fn token_for(user: &'static str) -> Caller {
    Caller {
        only_user: user.into(),
        ..Caller::account("shop")
    }
}

/// Returns credentials of one account that all differ in their rights.
fn tokens_of_shop() -> [Caller; 5] {
    let wide = Caller::account("shop");
    let with_one_role = Caller {
        only_roles: roles(&["a"]),
        ..wide.clone()
    };
    let with_stated_role = Caller {
        roles: roles(&["a"]),
        ..wide.clone()
    };
    let with_both_limits = Caller {
        only_roles: roles(&["a"]),
        ..token_for("ada")
    };
    [
        wide,
        with_one_role,
        with_stated_role,
        with_both_limits,
        token_for("ada"),
    ]
}

/// Sends a request that acknowledges all earlier ones.
fn charge(shard: &mut Shard, caller: &Caller, sequence: u64, amount: i64) -> Result<Reply, Reason> {
    let request = IncrementRequest {
        request_id: request_id("c", sequence, sequence),
        ..increment("{ada}charged", amount)
    };
    let outcome = shard.run_command(Command::of(caller, Kind::Increment(request)));
    outcome.map_err(|failure| failure.reason)
}

#[test]
fn a_retry_with_another_token_of_the_account_applies_once() {
    for first in tokens_of_shop() {
        for second in tokens_of_shop().iter().filter(|other| **other != first) {
            let mut shard = Shard::new();
            // The second round finds that both tokens have a session.
            for sequence in [1, 3] {
                let reply = charge(&mut shard, &first, sequence, 30);
                let retried = charge(&mut shard, second, sequence, 30);
                assert_eq!(retried, Err(Reason::RequestIdExpired), "{second:?}");
                assert_eq!(charge(&mut shard, &first, sequence, 30), reply);
                charge(&mut shard, second, sequence + 1, 30).unwrap();
            }
            assert_eq!(shard.evaluated, 4);
        }
    }
}

#[test]
fn a_retry_with_a_wider_token_is_recognised_as_long_as_the_first_session_lives() {
    let mut shard = Shard::new();
    let idle_ms = shard.memory.limits.session_idle_ms;
    for sequence in 1..=3 {
        charge(&mut shard, &token_for("ada"), sequence, 30).unwrap();
        shard.now_ms += idle_ms - 1;
        shard.sweep(1000);

        let retried = charge(&mut shard, &Caller::account("shop"), sequence, 30);
        assert_eq!(retried, Err(Reason::RequestIdExpired));
    }
}

#[test]
fn a_renewed_token_gets_the_first_reply() {
    let token = Caller {
        only_roles: roles(&["a", "b"]),
        ..Caller::account("shop")
    };
    let renewed = Caller {
        only_roles: roles(&["b", "a"]),
        token_ids: vec![7],
        expires_at_ms: 9,
        ..token.clone()
    };

    let mut shard = Shard::new();
    let first = charge(&mut shard, &token, 1, 30).unwrap();
    assert_eq!(charge(&mut shard, &renewed, 1, 30), Ok(first));
}

#[test]
fn an_end_user_neither_reads_nor_blocks_the_request_ids_of_others() {
    let mut shard = Shard::new();
    let eve = token_for("eve");
    let first = charge(&mut shard, &eve, 1, 30).unwrap();
    for other in [token_for("bob"), Caller::account("bank")] {
        assert_ne!(charge(&mut shard, &other, 1, 30).unwrap(), first);
    }

    // She uses the server's next id for another request, and then acknowledges all ids.
    let server = Caller::account("shop");
    charge(&mut shard, &eve, 2, 0).unwrap();
    charge(&mut shard, &server, 2, 30).unwrap();
    charge(&mut shard, &eve, 1 << 62, 0).unwrap();
    charge(&mut shard, &server, 3, 30).unwrap();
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
