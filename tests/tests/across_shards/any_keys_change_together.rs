//! A batch, a transaction or a call changes keys and databases of any shards, all or none, and
//! once.
#![allow(clippy::unwrap_used)]

use std::time::Duration;

use anyhow::{Result, ensure};
use cirrus_client::{
    Batch, Client, Compare, Condition, Operation, PutOptions, Transaction, TransactionOutcome,
};
use cirrus_proto::Reason;
use cirrus_proto::v1::pipeline_request::Request;
use cirrus_proto::v1::pipeline_response::Response;
use cirrus_proto::v1::{
    BatchRequest, CallRequest, IncrementRequest, PipelineRequest, RequestId, WriteOperation,
    write_operation,
};
use cirrus_tests::cluster::ClusterOptions;
use cirrus_tests::outcome::TestResult;
use cirrus_tests::sql::{database, execute_request, single_integer, statement};
use cirrus_tests::wait::eventually;
use futures::future::join_all;

use super::setup::{check_settled, one_node, outcome, request, start};

const LIBRARY: &str = "
local function book(user, amount)
    local bank = {user = user, dbname = 'bank'}
    sql.exec(bank, 'CREATE TABLE IF NOT EXISTS bookings (amount INT)')
    sql.exec(bank, 'INSERT INTO bookings VALUES (?)', amount)
    return kv.incr(user, amount)
end

function transfer(from, to, amount, ending)
    book(from, -tonumber(amount))
    local balance = book(to, tonumber(amount))
    assert(ending ~= 'fail', 'on purpose')
    return balance
end

-- Another shard's data must not seem to be missing, even to a procedure that catches errors.
function careful(key, other)
    local found, value = pcall(kv.get, other)
    if not found or not value then error('NOT_FOUND', 'nothing there') end
    return value
end

function count_plans()
    return #kv.scan('plan/')
end

function drop_plans()
    local plans = kv.scan('plan/')
    for _, plan in plans do kv.delete(plan.key) end
    return #plans
end

function follow(key)
    while kv.get(key) do key = kv.get(key) end
    return key
end

function follow_and_spin(_, key)
    follow(key)
    while true do end
end

function charge(...)
    local total = 0
    for _, user in {...} do
        kv.put('{' .. user .. '}:balance', kv.get('{' .. user .. '}:balance') - 1)
        total += sql.query({user = user, dbname = 'bank'}, 'SELECT sum(amount) AS n FROM bookings')[1].n
    end
    return total
end

function book_for_unnamed(_, count)
    for number = 1, tonumber(count) do
        sql.exec({user = 'u' .. number, dbname = 'bank'}, 'INSERT INTO bookings VALUES (1)')
    end
    return 'ok'
end

function survey(key, user)
    local notes = {user = user, dbname = 'notes'}
    local one = sql.query(notes, 'SELECT length(body) AS n FROM notes WHERE id = 700')[1].n
    sql.exec(notes, 'UPDATE notes SET body = ? WHERE id = 900', 'short')
    return one .. ' ' .. sql.query(notes, 'SELECT sum(length(body)) AS n FROM notes')[1].n
end

function flood(key, user, count)
    local value = string.rep('x', 500000)
    kv.put(key, 'flooded')
    for number = 1, tonumber(count) do kv.get('{' .. user .. '}' .. number) end
    return #value
end";

fn increment(key: &str, delta: i64) -> WriteOperation {
    let request = IncrementRequest {
        key: key.to_owned().into(),
        delta,
        ..Default::default()
    };
    WriteOperation {
        operation: Some(write_operation::Operation::Increment(request)),
    }
}

fn sql(user: &str, text: &str) -> WriteOperation {
    let request = execute_request(database(user, "bank"), vec![statement(text, [])]);
    WriteOperation {
        operation: Some(write_operation::Operation::Sql(request)),
    }
}

/// Returns a user's balance, if the key and the database agree on it.
async fn balance(client: &Client, user: &str) -> Result<i64> {
    let sum = execute_request(
        database(user, "bank"),
        vec![statement("SELECT sum(amount) FROM bookings", [])],
    );
    let booked = single_integer(&client.raw().send(sum).await?.results[0])?;
    ensure!(
        client.get(user).await? == Some(booked.to_string().into()),
        "{user} has booked {booked}"
    );
    Ok(booked)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_or_none_and_once_through_any_node() -> TestResult {
    let (cluster, client, [ada, bob, eve]) = &start(ClusterOptions::default(), LIBRARY).await?;
    let id = |sequence| {
        Some(RequestId {
            client_id: "teller".into(),
            sequence,
            ..Default::default()
        })
    };
    let call = CallRequest {
        request_id: id(1),
        ..request("transfer", &[ada, bob], &["10"])
    };
    let operations = vec![
        increment(bob, -3),
        sql(bob, "INSERT INTO bookings VALUES (-3)"),
        sql(eve, "CREATE TABLE IF NOT EXISTS bookings (amount INT)"),
        sql(eve, "INSERT INTO bookings VALUES (3)"),
        increment(eve, 3),
    ];
    let batch = BatchRequest {
        operations: operations.clone(),
        request_id: id(2),
    };
    let failing = BatchRequest {
        operations: [operations, vec![sql(ada, "SELECT nothing")]].concat(),
        request_id: None,
    };
    let mut replies = Vec::new();
    for mut node in cluster.all_nodes()? {
        assert_eq!(
            node.procedures
                .call(call.clone())
                .await?
                .into_inner()
                .result,
            "10"
        );
        replies.push(node.key_value.batch(batch.clone()).await?.into_inner());
        assert!(
            node.key_value
                .batch(failing.clone())
                .await
                .unwrap_err()
                .message()
                .contains("nothing")
        );
        assert_eq!(
            outcome(client, request("transfer", &[eve, ada], &["1", "fail"])).await,
            "PROCEDURE_FAILED"
        );
        let balances = [
            balance(client, ada).await?,
            balance(client, bob).await?,
            balance(client, eve).await?,
        ];
        assert_eq!(balances, [-10, 7, 3]);
    }
    assert!(
        replies.iter().all(|reply| *reply == replies[0]),
        "{replies:?}"
    );
    Ok(check_settled(cluster, client).await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transfers_in_a_circle_need_no_retry() -> TestResult {
    let (cluster, client, users) = &start(one_node(), LIBRARY).await?;
    let transfer = |nth: usize| {
        let keys = [&users[nth % 3], &users[(nth + 1 + nth / 3 % 2) % 3]];
        client.raw().send(request("transfer", &keys, &["5"]))
    };
    for sent in join_all((0..24).map(transfer)).await {
        sent?;
    }
    for user in users {
        assert_eq!(balance(client, user).await?, 0);
    }
    Ok(check_settled(cluster, client).await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_shards_keys_keep_their_versions_and_expire() -> TestResult {
    let (_cluster, client, [ada, bob, eve]) = &start(one_node(), LIBRARY).await?;
    let mut version = 0;
    for _ in 0..20 {
        version = client.put(bob, "old").await?;
    }
    let swap = |version| {
        let transaction = Transaction::new()
            .when(Compare::absent(ada))
            .when(Compare::version_equals(bob, version));
        client.transact(
            transaction
                .then(Operation::put(bob, "new"))
                .otherwise(Operation::increment(eve, 1)),
        )
    };
    assert!(matches!(
        swap(version).await?,
        TransactionOutcome::Succeeded(_)
    ));
    assert!(matches!(
        swap(version).await?,
        TransactionOutcome::Failed(_)
    ));
    let swapped = client.get_entry(bob).await?.unwrap();
    assert!(
        swapped.value == "new" && swapped.version > version,
        "{swapped:?} after {version}"
    );
    assert!(client.put(bob, "newer").await? > swapped.version);
    assert_eq!(client.get(eve).await?, Some("1".into()));

    let outdated = Batch::new()
        .put(ada, "lost")
        .delete_if(bob, Condition::Version(version));
    assert_eq!(
        client.batch(outdated).await.unwrap_err().reason(),
        Some(Reason::ConditionFailed)
    );
    assert_eq!(client.get(ada).await?, None);

    let ttl = |ms| PutOptions::new().ttl(Duration::from_millis(ms));
    client
        .batch(
            Batch::new()
                .put(ada, "home")
                .put_with(bob, "lasting", ttl(3_600_000))
                .put_with(eve, "brief", ttl(100)),
        )
        .await?;
    assert!(client.get_entry(bob).await?.unwrap().expires_at.is_some());
    eventually("the value has expired for other shards, too", async || {
        ensure!(outcome(client, request("careful", &[ada, eve], &[])).await == "PROCEDURE_FAILED");
        Ok(())
    })
    .await?;
    assert_eq!(client.get(eve).await?, None);
    assert_eq!(
        outcome(client, request("careful", &[ada], &[bob])).await,
        "lasting"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_call_reads_and_changes_a_large_database_of_another_shard() -> TestResult {
    let config = "[limits]\ncall_cpu_ms = 20000\n[sql]\ncpu_ms = 20000\n".to_owned();
    let (_cluster, client, [ada, bob, _]) = &start(
        ClusterOptions {
            config,
            ..one_node()
        },
        LIBRARY,
    )
    .await?;
    let execute = |text| {
        client.raw().send(execute_request(
            database(bob, "notes"),
            vec![statement(text, [])],
        ))
    };
    execute("CREATE TABLE notes (id INTEGER PRIMARY KEY, body)").await?;
    // A round of locks fetches only a part of these pages.
    execute(
        "WITH RECURSIVE n(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM n WHERE x < 1000) INSERT \
         INTO notes (body) SELECT randomblob(800) FROM n",
    )
    .await?;
    assert_eq!(
        outcome(client, request("survey", &[ada], &[bob])).await,
        "800 799205"
    );
    assert_eq!(
        single_integer(
            &execute("SELECT sum(length(body)) FROM notes")
                .await?
                .results[0]
        )?,
        799_205
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_and_a_scan_use_any_number_of_shards() -> TestResult {
    let config = "[limits]\ncall_cpu_ms = 20000".to_owned();
    let options = ClusterOptions {
        // A round asks these in two steps.
        shards: 70,
        config,
        ..one_node()
    };
    let (cluster, client, [ada, ..]) = &start(options, LIBRARY).await?;

    let mut batch = Batch::new();
    for number in 0..500 {
        batch = batch.put(format!("plan/{number}"), "free");
    }
    client.batch(batch).await?;

    for (function, expected) in [
        ("count_plans", "500"),
        ("drop_plans", "500"),
        ("count_plans", "0"),
    ] {
        let result = outcome(client, request(function, &[ada], &[])).await;
        assert_eq!(result, expected, "{function}");
    }
    Ok(check_settled(cluster, client).await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_that_is_too_large_names_the_limit_and_changes_nothing() -> TestResult {
    let config = "[limits]\ntransaction_runs = 20".to_owned();
    let (cluster, client, [ada, bob, _]) = &start(
        ClusterOptions {
            config,
            ..one_node()
        },
        LIBRARY,
    )
    .await?;
    for number in 1..=40 {
        client
            .put(format!("{{{bob}}}{number}"), vec![b'x'; 1_000_000])
            .await?;
    }
    let refused = client
        .raw()
        .send(request("flood", &[ada], &[bob, "40"]))
        .await
        .unwrap_err();
    assert!(
        refused.reason() == Some(Reason::TransactionTooLarge)
            && refused.to_string().contains("limit"),
        "{refused}"
    );
    assert_eq!(client.get(ada).await?, None);

    // Each link of a chain needs a further round.
    for number in 0..100 {
        client
            .put(format!("link{number}"), format!("link{}", number + 1))
            .await?;
    }
    assert_eq!(
        outcome(client, request("follow", &[&"link90".to_owned()], &[])).await,
        "link100"
    );
    let long = request("follow", &[&"link0".to_owned()], &[]);
    let refused = client.raw().send(long.clone()).await.unwrap_err();
    assert!(
        refused.reason() == Some(Reason::TransactionTooLarge)
            && refused.to_string().contains("limit of 20 runs"),
        "{refused}"
    );
    let listed = client.admin().list_call_errors("").await?.groups;
    assert_eq!(listed.len(), 2, "{listed:?}");
    for group in listed {
        assert_eq!((&*group.reason, group.count), ("TRANSACTION_TOO_LARGE", 1));
    }

    let traced = client
        .raw()
        .send(CallRequest {
            trace: true,
            failure_in_response: true,
            ..long
        })
        .await?;
    assert_eq!(traced.failure.unwrap().reason, "TRANSACTION_TOO_LARGE");
    assert!(
        traced
            .steps
            .iter()
            .filter(|step| step.operation == "lock")
            .count()
            >= 20
    );
    Ok(check_settled(cluster, client).await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_discarded_runs_of_a_call_have_a_common_limit_on_time() -> TestResult {
    let config = "[limits]\ncall_cpu_ms = 50\ndeadline_max_ms = 120000".to_owned();
    let (_cluster, client, [_, bob, _]) = &start(
        ClusterOptions {
            config,
            ..one_node()
        },
        LIBRARY,
    )
    .await?;
    for number in 0..100 {
        client
            .put(format!("link{number}"), format!("link{}", number + 1))
            .await?;
    }
    let patient = client.with_timeout(Duration::from_secs(120));
    let refused = patient
        .raw()
        .send(request("follow_and_spin", &[bob], &["link0"]))
        .await
        .unwrap_err();
    assert!(
        refused.to_string().contains("above the limit of 1000 ms"),
        "{refused}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_plain_loop_over_many_users_needs_few_runs() -> TestResult {
    let config = "[limits]\ntransaction_runs = 20\ncall_cpu_ms = 10000".to_owned();
    let (_cluster, client, _) = &start(
        ClusterOptions {
            config,
            ..one_node()
        },
        LIBRARY,
    )
    .await?;
    let users: Vec<String> = (1..=100).map(|number| format!("u{number}")).collect();
    for user in &users {
        let operations = vec![
            increment(&format!("{{{user}}}:balance"), 10),
            sql(user, "CREATE TABLE bookings (amount INT)"),
        ];
        client
            .raw()
            .send(BatchRequest {
                operations,
                request_id: None,
            })
            .await?;
    }
    let patient = &client.with_timeout(Duration::from_secs(60));
    assert_eq!(
        outcome(patient, request("book_for_unnamed", &[&users[0]], &["100"])).await,
        "ok"
    );
    assert_eq!(
        outcome(patient, request("charge", &Vec::from_iter(&users), &[])).await,
        "100"
    );
    assert_eq!(client.get("{u77}:balance").await?, Some("9".into()));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pipeline_keeps_its_order_in_every_shard_of_a_batch() -> TestResult {
    let (cluster, client, [ada, bob, _]) = &start(ClusterOptions::default(), LIBRARY).await?;
    cluster.wait_spread().await?;
    let (sender, mut receiver) = client.raw().pipeline_to(&cluster.endpoint(1)?).await?;
    for id in 1..=6 {
        let request = match id % 2 {
            0 => Request::Increment(IncrementRequest {
                key: bob.clone().into(),
                delta: 1,
                ..Default::default()
            }),
            _ => Request::Batch(BatchRequest {
                operations: vec![increment(ada, 1), increment(bob, 1)],
                request_id: None,
            }),
        };
        sender
            .send(PipelineRequest {
                id,
                request: Some(request),
                unordered: None,
            })
            .await?;
    }
    for _ in 1..=6 {
        let answer = receiver.receive().await?.unwrap();
        match answer.response {
            Some(Response::Increment(sum)) => assert_eq!(sum.value, answer.id as i64),
            other => assert!(matches!(other, Some(Response::Batch(_))), "{other:?}"),
        }
    }
    Ok(())
}
