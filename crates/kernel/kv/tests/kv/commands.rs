//! Tests the replies and effects of commands.

use cirrus_kv::{Transaction, evaluate_batch, has_sql};
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::effect::Change;
use cirrus_proto::internal::v1::{CreateCluster, Effect, SweepOutcome, Table, reply};
use cirrus_proto::v1::compare::{Operator, Target};
use cirrus_proto::v1::write_condition::Kind as Condition;
use cirrus_proto::v1::{
    BatchRequest, BatchResponse, Compare, DeleteRangeRequest, DeleteRangeResponse, DeleteRequest,
    DeleteResponse, GetRequest, IncrementRequest, IncrementResponse, PutRequest, PutResponse,
    SlotRange, SqlDatabase, SqlExecuteRequest, SqlExecuteResponse, SqlStatement, TransactOperation,
    TransactRequest, TransactResponse, WriteOperation, transact_operation, transact_result,
    write_operation, write_result,
};
use cirrus_proto::{Failure, Reason};
use proptest::collection::vec;
use proptest::prelude::*;

use crate::shard::{Shard, bytes, condition, delete, increment, pairs, put};

fn run_put(shard: &mut Shard, request: PutRequest) -> PutResponse {
    match shard.run(Kind::Put(request)).unwrap().kind {
        Some(reply::Kind::Put(response)) => response,
        other => panic!("a put was answered with {other:?}"),
    }
}

fn run_delete(shard: &mut Shard, request: DeleteRequest) -> DeleteResponse {
    match shard.run(Kind::Delete(request)).unwrap().kind {
        Some(reply::Kind::Delete(response)) => response,
        other => panic!("a delete was answered with {other:?}"),
    }
}

fn run_batch(
    shard: &mut Shard,
    operations: Vec<write_operation::Operation>,
) -> Result<BatchResponse, Failure> {
    let operations = operations
        .into_iter()
        .map(|one| WriteOperation {
            operation: Some(one),
        })
        .collect();
    match shard
        .run(Kind::Batch(BatchRequest {
            operations,
            request_id: None,
        }))?
        .kind
    {
        Some(reply::Kind::Batch(response)) => Ok(response),
        other => panic!("a batch was answered with {other:?}"),
    }
}

fn run_transact(
    shard: &mut Shard,
    compare: Vec<Compare>,
    success: Vec<transact_operation::Operation>,
    failure: Vec<transact_operation::Operation>,
) -> Result<TransactResponse, Failure> {
    let list = |operations: Vec<transact_operation::Operation>| {
        operations
            .into_iter()
            .map(|one| TransactOperation {
                operation: Some(one),
            })
            .collect()
    };
    let request = TransactRequest {
        compare,
        success: list(success),
        failure: list(failure),
        request_id: None,
    };
    match shard.run(Kind::Transact(request))?.kind {
        Some(reply::Kind::Transact(response)) => Ok(response),
        other => panic!("a transaction was answered with {other:?}"),
    }
}

fn compare(key: &str, operator: Operator, target: Target) -> Compare {
    Compare {
        key: bytes(key),
        operator: operator.into(),
        target: Some(target),
    }
}

/// Returns the effects of the last command: the table, the key, and whether the key was stored
/// (true) or removed.
fn changes(shard: &Shard) -> Vec<(Table, String, bool)> {
    let stored = |change: &Option<Change>| matches!(change, Some(Change::Put(_)));
    let key = |effect: &Effect| match effect.table() {
        Table::Expiry => effect.key.slice(8..),
        _ => effect.key.clone(),
    };
    let text = |effect: &Effect| String::from_utf8(key(effect).to_vec()).unwrap();
    shard
        .memory
        .last_effects
        .iter()
        .map(|effect| (effect.table(), text(effect), stored(&effect.change)))
        .collect()
}

#[test]
fn a_put_stores_value_and_flags_under_the_next_revision() {
    let mut shard = Shard::new();
    assert_eq!(
        run_put(&mut shard, put("a", "one")),
        PutResponse {
            applied: true,
            version: 1,
            previous: None,
        }
    );
    assert_eq!(changes(&shard), [(Table::Data, "a".into(), true)]);
    assert_eq!(
        run_put(
            &mut shard,
            PutRequest {
                flags: 7,
                ..put("b", "two")
            }
        )
        .version,
        2
    );
    assert_eq!(run_put(&mut shard, put("a", "three")).version, 3);
    let a = shard.get("a");
    assert_eq!(
        (a.found, &a.value[..], a.version, a.flags),
        (true, &b"three"[..], 3, 0)
    );
    assert_eq!(shard.get("b").flags, 7);
    assert!(!shard.get("c").found);
}

#[test]
fn a_put_happens_only_where_its_condition_holds() {
    let cases = [
        // Each row contains a condition, and whether it holds without a value, with a value of
        // version 1, and with an expired value.
        (Condition::IfAbsent(true), true, false, true),
        (Condition::IfPresent(true), false, true, false),
        (Condition::IfVersion(1), false, true, false),
        (Condition::IfVersion(9), false, false, false),
        (Condition::IfVersion(0), true, false, true),
    ];
    for (kind, absent, present, expired) in cases {
        let conditional = PutRequest {
            condition: condition(kind),
            ..put("key", "new")
        };
        for (existing, expected) in [(None, absent), (Some(0), present), (Some(10), expired)] {
            let mut shard = Shard::new();
            if let Some(ttl_ms) = existing {
                run_put(
                    &mut shard,
                    PutRequest {
                        ttl_ms,
                        ..put("key", "old")
                    },
                );
                shard.now_ms += 10;
            }
            let response = run_put(&mut shard, conditional.clone());
            assert_eq!(response.applied, expected, "{kind:?} over {existing:?}");
            let before = (existing == Some(0)).then_some("old");
            let after = if expected { Some("new") } else { before };
            assert_eq!(
                shard.text("key").as_deref(),
                after,
                "{kind:?} over {existing:?}"
            );
            let found = u64::from(before.is_some());
            if !expected {
                assert_eq!(response.version, found);
                assert!(
                    shard.memory.last_effects.is_empty(),
                    "a refused put writes nothing"
                );
            }
        }
    }
}

#[test]
fn a_delete_says_what_it_found_and_happens_only_where_its_condition_holds() {
    let mut shard = Shard::new();
    assert_eq!(
        run_delete(&mut shard, delete("a")),
        DeleteResponse {
            deleted: false,
            version: 0,
            previous: None,
        }
    );
    assert!(shard.memory.last_effects.is_empty());
    run_put(&mut shard, put("a", "one"));
    let wrong = DeleteRequest {
        condition: condition(Condition::IfVersion(9)),
        ..delete("a")
    };
    assert_eq!(
        run_delete(&mut shard, wrong),
        DeleteResponse {
            deleted: false,
            version: 1,
            previous: None,
        }
    );
    let right = DeleteRequest {
        condition: condition(Condition::IfVersion(1)),
        ..delete("a")
    };
    assert_eq!(
        run_delete(&mut shard, right),
        DeleteResponse {
            deleted: true,
            version: 1,
            previous: None,
        }
    );
    assert_eq!(changes(&shard), [(Table::Data, "a".into(), false)]);
    assert_eq!(shard.text("a"), None);
}

#[test]
fn expired_values_are_absent_to_everything_and_swept_later() {
    let mut shard = Shard::new();
    run_put(
        &mut shard,
        PutRequest {
            ttl_ms: 10,
            ..put("gone", "5")
        },
    );
    assert_eq!(
        changes(&shard),
        [
            (Table::Data, "gone".into(), true),
            (Table::Expiry, "gone".into(), true)
        ]
    );
    shard.now_ms += 9;
    assert_eq!(shard.text("gone").as_deref(), Some("5"));
    assert_eq!(
        shard.sweep(10),
        SweepOutcome {
            removed: 0,
            more: false
        }
    );
    shard.now_ms += 1;
    assert_eq!(
        shard.text("gone"),
        None,
        "a time to live of 10 ms has passed after 10 ms"
    );
    assert_eq!(
        run_delete(&mut shard, delete("gone")),
        DeleteResponse {
            deleted: false,
            version: 0,
            previous: None,
        }
    );
    let absent = vec![compare("gone", Operator::Equal, Target::Version(0))];
    assert!(
        run_transact(&mut shard, absent, vec![], vec![])
            .unwrap()
            .succeeded
    );
    assert_eq!(shard.memory.view.count(Table::Data), 1);
    assert_eq!(
        shard.sweep(10),
        SweepOutcome {
            removed: 1,
            more: false
        }
    );
    assert_eq!(
        (
            shard.memory.view.count(Table::Data),
            shard.memory.view.count(Table::Expiry)
        ),
        (0, 0)
    );

    run_put(
        &mut shard,
        PutRequest {
            ttl_ms: 10,
            ..put("gone", "5")
        },
    );
    shard.now_ms += 10;
    assert_eq!(
        shard.increment(increment("gone", 2)),
        2,
        "an expired number counts as 0"
    );
    assert_eq!(
        shard.get("gone").expires_at_ms,
        0,
        "and its expiry went with it"
    );
}

#[test]
fn an_overwrite_moves_the_expiry() {
    let mut shard = Shard::new();
    run_put(
        &mut shard,
        PutRequest {
            ttl_ms: 10,
            ..put("key", "one")
        },
    );
    run_put(
        &mut shard,
        PutRequest {
            ttl_ms: 20,
            ..put("key", "two")
        },
    );
    assert_eq!(shard.memory.view.count(Table::Expiry), 1);
    shard.now_ms += 10;
    assert_eq!(shard.text("key").as_deref(), Some("two"));
    run_put(&mut shard, put("key", "three"));
    assert_eq!(shard.memory.view.count(Table::Expiry), 0);
    shard.now_ms += 1_000_000;
    assert_eq!(shard.sweep(10).removed, 0);
    assert_eq!(shard.text("key").as_deref(), Some("three"));
    run_put(
        &mut shard,
        PutRequest {
            ttl_ms: 10,
            ..put("key", "four")
        },
    );
    run_delete(&mut shard, delete("key"));
    assert_eq!(shard.memory.view.count(Table::Expiry), 0);
}

#[test]
fn a_time_to_live_past_the_end_of_time_never_ends() {
    let mut shard = Shard::new();
    run_put(
        &mut shard,
        PutRequest {
            ttl_ms: u64::MAX,
            ..put("key", "kept")
        },
    );
    assert_eq!(shard.get("key").expires_at_ms, u64::MAX);
    shard.now_ms = u64::MAX - 1;
    assert_eq!(shard.text("key").as_deref(), Some("kept"));
    shard.now_ms = u64::MAX;
    assert_eq!(
        shard.sweep(10).removed,
        1,
        "a sweep at the last moment does not overflow"
    );
}

#[test]
fn the_shards_clock_does_not_follow_a_slower_one() {
    let mut shard = Shard::new();
    run_put(
        &mut shard,
        PutRequest {
            ttl_ms: 10,
            ..put("gone", "x")
        },
    );
    shard.now_ms += 10;
    run_put(&mut shard, put("other", "y"));
    shard.now_ms -= 10;
    assert_eq!(
        shard.text("gone"),
        None,
        "a read by a slower clock does not bring an expired value back"
    );
    let absent = PutRequest {
        condition: condition(Condition::IfAbsent(true)),
        ..put("gone", "z")
    };
    assert!(run_put(&mut shard, absent).applied);
}

#[test]
fn a_sweep_removes_at_most_its_limit_and_says_whether_more_is_left() {
    let mut shard = Shard::new();
    for key in ["a", "b", "c", "d", "e"] {
        run_put(
            &mut shard,
            PutRequest {
                ttl_ms: 10,
                ..put(key, "x")
            },
        );
    }
    run_put(
        &mut shard,
        PutRequest {
            ttl_ms: 1000,
            ..put("later", "x")
        },
    );
    shard.now_ms += 10;
    let outcomes: Vec<_> = (0..3)
        .map(|_| shard.sweep(2))
        .map(|outcome| (outcome.removed, outcome.more))
        .collect();
    assert_eq!(outcomes, [(2, true), (2, true), (1, false)]);
    assert_eq!(shard.memory.view.count(Table::Data), 1);
}

#[test]
fn a_sweep_proposes_no_more_than_a_write_set() {
    let mut shard = Shard::new();
    for index in 0..10 {
        run_put(
            &mut shard,
            PutRequest {
                ttl_ms: 10,
                ..put(&format!("{index}{}", "k".repeat(99)), "x")
            },
        );
    }
    shard.now_ms += 10;
    shard.memory.limits.write_set_bytes = 500;
    let outcome = shard.sweep(100);
    assert!(
        (1..10).contains(&outcome.removed) && outcome.more,
        "{outcome:?}"
    );
    while shard.sweep(100).more {}
    assert_eq!(shard.memory.view.count(Table::Data), 0);
}

#[test]
fn an_increment_is_exact_and_keeps_expiry_and_flags() {
    let mut shard = Shard::new();
    assert_eq!(shard.increment(increment("n", 5)), 5);
    assert_eq!(shard.increment(increment("n", -7)), -2);
    assert_eq!(shard.text("n").as_deref(), Some("-2"));
    assert_eq!(shard.get("n").version, 2);

    run_put(
        &mut shard,
        PutRequest {
            ttl_ms: 50,
            flags: 3,
            ..put("kept", " 41 ")
        },
    );
    let expires_at_ms = shard.get("kept").expires_at_ms;
    assert_eq!(
        shard.increment(IncrementRequest {
            ttl_ms: 9999,
            ..increment("kept", 1)
        }),
        42
    );
    let kept = shard.get("kept");
    assert_eq!(
        (&kept.value[..], kept.flags, kept.expires_at_ms),
        (&b"42"[..], 3, expires_at_ms)
    );

    assert_eq!(
        shard.increment(IncrementRequest {
            ttl_ms: 50,
            ..increment("fresh", 1)
        }),
        1
    );
    assert_eq!(shard.get("fresh").expires_at_ms, shard.now_ms + 50);
}

#[test]
fn an_increment_refuses_what_is_no_number_or_does_not_fit() {
    let mut shard = Shard::new();
    for text in ["", "1.5", "0x10", "ten", "9223372036854775808"] {
        run_put(&mut shard, put("n", text));
        assert_eq!(
            shard.reason(Kind::Increment(increment("n", 1))),
            Reason::NotANumber,
            "{text:?}"
        );
        assert_eq!(shard.text("n").as_deref(), Some(text));
    }
    for (start, delta) in [(i64::MAX, 1), (i64::MIN, -1), (-2, i64::MIN + 1)] {
        run_put(&mut shard, put("n", &start.to_string()));
        assert_eq!(
            shard.reason(Kind::Increment(increment("n", delta))),
            Reason::IntegerOverflow
        );
        assert_eq!(shard.text("n"), Some(start.to_string()));
    }
    run_put(&mut shard, put("n", &i64::MIN.to_string()));
    assert_eq!(shard.increment(increment("n", i64::MAX)), -1);
}

#[test]
fn later_operations_of_a_batch_see_the_earlier_ones() {
    use write_operation::Operation::{Delete, Increment, Put};
    let mut shard = Shard::new();
    let response = run_batch(
        &mut shard,
        vec![
            Put(put("n", "1")),
            Increment(increment("n", 1)),
            Put(put("gone", "x")),
            Delete(delete("gone")),
            Delete(delete("never there")),
            Put(PutRequest {
                condition: condition(Condition::IfAbsent(true)),
                ..put("gone", "y")
            }),
        ],
    )
    .unwrap();
    let results: Vec<_> = response
        .results
        .into_iter()
        .map(|result| result.result.unwrap())
        .collect();
    assert_eq!(
        results,
        [
            write_result::Result::Put(PutResponse {
                applied: true,
                version: 1,
                previous: None,
            }),
            write_result::Result::Increment(IncrementResponse {
                value: 2,
                version: 2
            }),
            write_result::Result::Put(PutResponse {
                applied: true,
                version: 3,
                previous: None,
            }),
            write_result::Result::Delete(DeleteResponse {
                deleted: true,
                version: 3,
                previous: None,
            }),
            write_result::Result::Delete(DeleteResponse {
                deleted: false,
                version: 0,
                previous: None,
            }),
            write_result::Result::Put(PutResponse {
                applied: true,
                version: 4,
                previous: None,
            }),
        ]
    );
    assert_eq!(
        changes(&shard),
        [
            (Table::Data, "n".into(), true),
            (Table::Data, "gone".into(), true)
        ]
    );
    assert_eq!(shard.text("n").as_deref(), Some("2"));
    assert_eq!(shard.text("gone").as_deref(), Some("y"));
}

#[test]
fn a_batch_with_a_failing_operation_writes_nothing_and_names_it() {
    use write_operation::Operation::{Delete, Increment, Put};
    let mut shard = Shard::new();
    run_put(&mut shard, put("text", "abc"));
    let unmet = condition(Condition::IfAbsent(true));
    let cases = [
        (
            Put(PutRequest {
                condition: unmet,
                ..put("text", "x")
            }),
            Reason::ConditionFailed,
            Some("1"),
        ),
        (
            Delete(DeleteRequest {
                condition: condition(Condition::IfVersion(9)),
                ..delete("text")
            }),
            Reason::ConditionFailed,
            Some("1"),
        ),
        (
            Delete(DeleteRequest {
                condition: condition(Condition::IfPresent(true)),
                ..delete("none")
            }),
            Reason::ConditionFailed,
            Some("0"),
        ),
        (Increment(increment("text", 1)), Reason::NotANumber, None),
    ];
    for (failing, reason, version) in cases {
        let before = pairs(&shard.memory.view, Table::Data);
        let failure = run_batch(
            &mut shard,
            vec![Put(put("first", "x")), failing, Put(put("last", "x"))],
        )
        .unwrap_err();
        assert_eq!(failure.reason, reason);
        assert_eq!(
            failure.metadata.get("operation").map(String::as_str),
            Some("1")
        );
        assert_eq!(failure.metadata.get("version").map(String::as_str), version);
        assert!(
            failure.message.starts_with("operations[1]: "),
            "{}",
            failure.message
        );
        assert_eq!(pairs(&shard.memory.view, Table::Data), before);
    }
}

#[test]
fn operations_of_sql_are_run_in_their_places_by_whoever_knows_sql() {
    use write_operation::Operation::{Increment, Sql};
    let statement = |sql: &str| {
        let statements = vec![SqlStatement {
            sql: sql.to_owned(),
            ..SqlStatement::default()
        }];
        let database = Some(SqlDatabase {
            user: bytes("u"),
            dbname: "d".to_owned(),
            ..SqlDatabase::default()
        });
        Sql(SqlExecuteRequest {
            database,
            statements,
            request_id: None,
        })
    };
    let operations = vec![
        Increment(increment("n", 1)),
        statement("first"),
        Increment(increment("n", 1)),
        statement("2"),
    ];
    let operations = operations
        .into_iter()
        .map(|one| WriteOperation {
            operation: Some(one),
        })
        .collect();
    let request = BatchRequest {
        operations,
        request_id: None,
    };
    assert!(has_sql(&request) && !has_sql(&BatchRequest::default()));

    let mut shard = Shard::new();
    let mut transaction = shard.memory.begin();
    let mut seen = Vec::new();
    let response = evaluate_batch(&request, &mut transaction, &mut |execute, transaction| {
        let n = transaction.get(b"n")?.unwrap().value;
        seen.push(format!(
            "{} at {}",
            execute.statements[0].sql,
            String::from_utf8_lossy(&n)
        ));
        Ok(SqlExecuteResponse::default())
    });
    assert_eq!(seen, ["first at 1", "2 at 2"]);
    let results = response.unwrap().results;
    assert_eq!(results.len(), 4);
    assert_eq!(
        results[3].result,
        Some(write_result::Result::Sql(SqlExecuteResponse::default()))
    );

    let mut fails = |_: &SqlExecuteRequest, _: &mut Transaction<'_>| {
        Err(
            Failure::new(Reason::SqlInvalid, "statements[2]: no such table: t")
                .with("statement", 2),
        )
    };
    let mut transaction = shard.memory.begin();
    let failure = evaluate_batch(&request, &mut transaction, &mut fails).unwrap_err();
    assert_eq!(
        (
            &*failure.metadata["operation"],
            &*failure.metadata["statement"]
        ),
        ("1", "2")
    );
    assert_eq!(
        failure.message,
        "operations[1]: statements[2]: no such table: t"
    );

    // `evaluate` cannot run SQL, so it refuses the whole batch.
    assert_eq!(
        shard.run(Kind::Batch(request)).unwrap_err().reason,
        Reason::Internal
    );
    assert_eq!(shard.text("n"), None);
}

#[test]
fn a_comparison_reads_versions_and_bytes_as_etcd_does() {
    use Operator::{Equal, Greater, Less, NotEqual};
    let mut shard = Shard::new();
    run_put(&mut shard, put("other", "x"));
    run_put(&mut shard, put("key", "mm"));
    let version = |version| Target::Version(version);
    let value = |text: &str| Target::Value(bytes(text));
    let cases = [
        ("key", Equal, version(2), true),
        ("key", Equal, version(1), false),
        ("key", NotEqual, version(1), true),
        ("key", Greater, version(1), true),
        ("key", Greater, version(2), false),
        ("key", Less, version(3), true),
        ("key", Equal, version(0), false),
        ("none", Equal, version(0), true),
        ("none", Less, version(1), true),
        ("none", NotEqual, version(0), false),
        ("key", Equal, value("mm"), true),
        ("key", NotEqual, value("mm"), false),
        ("key", Less, value("n"), true),
        ("key", Greater, value("m"), true),
        ("none", Equal, value(""), false),
        ("none", Less, value("a"), false),
        ("none", Greater, value(""), false),
        ("none", NotEqual, value(""), true),
    ];
    for (key, operator, target, expected) in cases {
        let one = compare(key, operator, target);
        let response = run_transact(&mut shard, vec![one.clone()], vec![], vec![]).unwrap();
        assert_eq!(response.succeeded, expected, "{one:?}");
    }
}

proptest! {
    #[test]
    fn a_counter_is_compared_as_the_number_that_an_increment_finds(
        stored in proptest::option::of(prop_oneof![-12..12_i64, any::<i64>()]),
        number in prop_oneof![-12..12_i64, any::<i64>()],
    ) {
        let mut shard = Shard::new();
        if let Some(stored) = stored {
            shard.increment(increment("counter", stored));
        }
        let counter = stored.unwrap_or(0);

        for (operator, expected) in [
            (Operator::Equal, counter == number),
            (Operator::NotEqual, counter != number),
            (Operator::Less, counter < number),
            (Operator::LessOrEqual, counter <= number),
            (Operator::Greater, counter > number),
            (Operator::GreaterOrEqual, counter >= number),
        ] {
            let comparison = compare("counter", operator, Target::Number(number));
            let response = run_transact(&mut shard, vec![comparison], vec![], vec![]).unwrap();
            prop_assert_eq!(response.succeeded, expected, "{:?}", operator);
        }
    }
}

#[test]
fn a_value_that_is_no_counter_is_not_compared_as_a_number() {
    let mut shard = Shard::new();
    run_put(&mut shard, put("price", "9.5"));

    let comparison = compare("price", Operator::Less, Target::Number(50));
    let failure = run_transact(&mut shard, vec![comparison], vec![], vec![]).unwrap_err();
    assert_eq!(failure.reason, Reason::NotANumber);
    assert!(failure.message.starts_with("compare[0]: "), "{failure}");
}

#[test]
fn a_transaction_runs_one_list_atomically() {
    use transact_operation::Operation::{Delete, Get, Increment, Put};
    let mut shard = Shard::new();
    let get = |key: &str| {
        Get(GetRequest {
            key: bytes(key),
            ..GetRequest::default()
        })
    };
    let absent = || vec![compare("lock", Operator::Equal, Target::Version(0))];
    let taken = || {
        vec![
            Put(put("lock", "me")),
            Increment(increment("fence", 1)),
            get("lock"),
            Delete(delete("old")),
        ]
    };
    let first = run_transact(&mut shard, absent(), taken(), vec![get("lock")]).unwrap();
    assert!(first.succeeded);
    match first.results[2].result.as_ref().unwrap() {
        transact_result::Result::Get(response) => {
            assert_eq!(&response.value[..], b"me", "a get sees earlier writes")
        }
        other => panic!("{other:?}"),
    }
    let second = run_transact(&mut shard, absent(), taken(), vec![get("lock")]).unwrap();
    assert!(!second.succeeded);
    assert_eq!(second.results.len(), 1);
    assert!(shard.memory.last_effects.is_empty());
    assert_eq!(shard.text("fence").as_deref(), Some("1"));

    let broken = vec![Put(put("lock", "you")), Increment(increment("lock", 1))];
    let failure = run_transact(&mut shard, vec![], broken, vec![]).unwrap_err();
    assert_eq!(failure.reason, Reason::NotANumber);
    assert!(
        failure.message.starts_with("success[1]: "),
        "{}",
        failure.message
    );
    assert_eq!(shard.text("lock").as_deref(), Some("me"));
}

/// Generates a write to one of three keys, as an operation of a batch and of a transaction.
fn any_write() -> impl Strategy<Value = (write_operation::Operation, transact_operation::Operation)>
{
    let expected_version = proptest::option::weighted(0.3, 0..4_u64);
    ("[abc]", any::<bool>(), expected_version).prop_map(|(key, is_put, version)| {
        let condition = version.map(Condition::IfVersion).and_then(condition);
        if is_put {
            let request = PutRequest {
                condition,
                ..put(&key, "value")
            };
            (
                write_operation::Operation::Put(request.clone()),
                transact_operation::Operation::Put(request),
            )
        } else {
            let request = DeleteRequest {
                condition,
                ..delete(&key)
            };
            (
                write_operation::Operation::Delete(request.clone()),
                transact_operation::Operation::Delete(request),
            )
        }
    })
}

proptest! {
    #[test]
    fn a_transaction_applies_all_writes_or_none_as_a_batch_does(
        requests in vec(vec(any_write(), 1..5), 1..5),
    ) {
        let data = |shard: &Shard| pairs(&shard.memory.view, Table::Data);
        let mut by_batch = Shard::new();
        let mut by_transact = Shard::new();

        for writes in requests {
            let before = data(&by_transact);
            let (operations, success) = writes.into_iter().unzip();
            let expected = run_batch(&mut by_batch, operations).err();
            let failure = run_transact(&mut by_transact, vec![], success, vec![]).err();

            prop_assert_eq!(data(&by_transact), data(&by_batch));
            prop_assert_eq!(failure.is_some(), expected.is_some());
            if let Some(failure) = failure {
                prop_assert_eq!(failure.reason, Reason::ConditionFailed);
                prop_assert_eq!(failure.metadata, expected.unwrap().metadata);
                prop_assert_eq!(data(&by_transact), before);
            }
        }
    }
}

#[test]
fn a_transaction_cannot_ask_for_an_unbounded_reply() {
    let mut shard = Shard::new();
    shard.memory.limits.call_reply_bytes = 25;
    run_put(&mut shard, put("key", "0123456789"));
    let get = || {
        transact_operation::Operation::Get(GetRequest {
            key: bytes("key"),
            ..GetRequest::default()
        })
    };
    assert_eq!(
        run_transact(&mut shard, vec![], vec![get(), get()], vec![])
            .unwrap()
            .results
            .len(),
        2
    );
    let failure = run_transact(&mut shard, vec![], vec![get(), get(), get()], vec![]).unwrap_err();
    assert_eq!(failure.reason, Reason::ResultTooLarge);
}

#[test]
fn a_command_of_another_crate_is_refused() {
    let mut shard = Shard::new();
    assert_eq!(
        shard.reason(Kind::CreateCluster(CreateCluster::default())),
        Reason::Internal
    );
}

/// Takes one step of a deletion in a cluster's only shard.
fn delete_step(
    shard: &mut Shard,
    request: &DeleteRangeRequest,
    scope: &dyn cirrus_kv::KeyScope,
) -> Result<DeleteRangeResponse, cirrus_proto::Failure> {
    shard
        .memory
        .try_run(|transaction| cirrus_kv::delete_range(request, SlotRange::ALL, scope, transaction))
}

#[test]
fn a_range_needs_both_bounds_or_a_confirmation_to_be_deleted() {
    for (prefix, start, end) in [("", "", ""), ("", "a", ""), ("", "", "z"), ("a", "", "a5")] {
        let request = DeleteRangeRequest {
            prefix: prefix.into(),
            start: start.into(),
            end: end.into(),
            ..Default::default()
        };
        assert_eq!(
            Shard::new().reason(Kind::DeleteRange(Box::new(request))),
            Reason::InvalidField
        );
    }
}

#[test]
fn each_step_of_a_deletion_fits_into_the_write_set() {
    let mut shard = Shard::new();
    for number in 0..40 {
        let mut request = put(&format!("{number:0>200}"), "value");
        request.ttl_ms = 1000;
        shard.run(Kind::Put(request)).unwrap();
    }
    shard.memory.limits.write_set_bytes = 4000;

    let mut request = DeleteRangeRequest {
        all: true,
        ..Default::default()
    };
    let mut deleted = 0;
    loop {
        let response = delete_step(&mut shard, &request, &cirrus_kv::AnyKey).unwrap();
        deleted += response.deleted;
        if response.cursor.is_empty() {
            break;
        }
        request.cursor = response.cursor;
    }
    assert_eq!(deleted, 40);
    assert_eq!(shard.memory.head.expiring_values, 0);
}

#[test]
fn a_deletion_neither_removes_nor_names_a_hidden_key() {
    struct HidesSecrets;
    impl cirrus_kv::KeyScope for HidesSecrets {
        fn check(&self, _: &[u8]) -> Result<(), cirrus_proto::Failure> {
            Ok(())
        }

        fn shows(&self, key: &[u8]) -> bool {
            !key.ends_with(b"secret")
        }
    }

    let mut shard = Shard::new();
    for key in ["a/1", "a/1secret", "a/2"] {
        shard.run(Kind::Put(put(key, "1"))).unwrap();
    }
    // This leaves room for one key in each step.
    shard.memory.limits.write_set_bytes = 100;

    let mut request = DeleteRangeRequest {
        prefix: "a/".into(),
        ..Default::default()
    };
    request.cursor = delete_step(&mut shard, &request, &HidesSecrets)
        .unwrap()
        .cursor;
    assert!(request.cursor.ends_with(b"a/1\0"));
    delete_step(&mut shard, &request, &HidesSecrets).unwrap();
    assert!(shard.get("a/1secret").found && !shard.get("a/2").found);
}
