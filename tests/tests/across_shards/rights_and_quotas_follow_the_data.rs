//! Roles, quotas and erasure hold for a user's data, whichever shard runs the request.
#![allow(clippy::unwrap_used)]

use anyhow::{Context as _, ensure};
use cirrus_client::{Batch, Client};
use cirrus_proto::Reason;
use cirrus_proto::v1::StatusScope;
use cirrus_tests::backups::files_below;
use cirrus_tests::cluster::ClusterOptions;
use cirrus_tests::outcome::TestResult;
use cirrus_tests::shards::keys_of_shard;
use cirrus_tests::wait::eventually;

use super::setup::{check_settled, one_node, outcome, request, start};

const DENIED: &str = "PERMISSION_DENIED";

const LIBRARY: &str = "
---@procedure give
function give(key, other) return kv.incr(other) end

---@procedure give_in_shard
---@reach shard
function give_in_shard(key, other) return kv.incr(other) end

---@procedure give_anywhere
---@reach cluster
function give_anywhere(key, other) return kv.incr(other) end

---@procedure count
function count(key) return #kv.scan('') end
---@procedure count_of
function count_of(key, user) return #kv.scan('{' .. user .. '}') end

---@procedure count_in_shard
---@reach shard
function count_in_shard(key) return #kv.scan('') end

---@procedure count_anywhere
---@reach cluster
function count_anywhere(key) return #kv.scan('') end

---@procedure note
function note(key, user, text)
    kv.put('{' .. user .. '}.note', text)
    sql.exec({user = user, dbname = 'notes'}, {'CREATE TABLE IF NOT EXISTS notes (body)', {'INSERT INTO notes VALUES (?)', text}})
    return 'noted'
end

---@procedure recall
function recall(key, user)
    local tables = sql.exec({user = user, dbname = 'notes'}, 'SELECT count(*) AS n FROM sqlite_schema').rows[1].n
    return (kv.get('{' .. user .. '}.note') or 'nothing') .. ' ' .. tables
end

---@procedure overwrite
function overwrite(key, pointer, bytes)
    local target = kv.get(pointer)
    if target then kv.put(target, string.rep('y', tonumber(bytes))) end
    return 'ok'
end

---@procedure hold
function hold(key, other)
    if kv.get(other) then _sleep(0.05) end
    return 'held'
end";

fn secure() -> ClusterOptions {
    ClusterOptions {
        secure: true,
        ..one_node()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_users_token_changes_others_only_as_a_granted_procedure_says() -> TestResult {
    let (cluster, admin, [ada, bob, eve]) = &start(secure(), LIBRARY).await?;
    let cirrus = cluster.command_line();
    let neighbour = &keys_of_shard(&cluster.status().await?, 1, "next", 1)[0];
    let app = cluster.account("app", &["allow read,write,call"]).await?;
    let hers = cluster
        .command_line_with(&[("CIRRUS_TOKEN", &app)])?
        .token(&["--only-user", ada])
        .await?;
    let refused = cirrus
        .fails(&["token", "create", "--only-user", &format!("{bob}}}x")])
        .await?;
    assert!(
        refused.contains("without braces"),
        "this user would share bob's lock: {refused}"
    );
    let app = &cluster.client_with_token(&app).await?;
    let hers = &cluster.client_with_token(&hers).await?;
    admin
        .batch(
            Batch::new()
                .put(ada, "0")
                .put(neighbour, "0")
                .put(bob, "0")
                .put(eve, "0"),
        )
        .await?;

    assert_eq!(
        outcome(app, request("give", &[ada, bob], &[])).await,
        "1",
        "a call reaches the users of its keys"
    );
    assert_eq!(
        outcome(hers, request("give", &[ada, bob], &[])).await,
        DENIED
    );
    assert_eq!(
        hers.batch(Batch::new().put(ada, "1").put(bob, "9"))
            .await
            .unwrap_err()
            .reason_name(),
        DENIED
    );
    for function in ["give", "give_in_shard", "give_anywhere"] {
        assert_eq!(
            outcome(hers, request(function, &[ada], &[bob])).await,
            DENIED,
            "{function} has no grant"
        );
    }
    assert_eq!(
        outcome(hers, request("count_anywhere", &[ada], &[])).await,
        DENIED,
        "1 would look like the total"
    );
    assert_eq!(
        outcome(hers, request("count_of", &[ada], &[bob])).await,
        DENIED,
        "so would 0"
    );
    cirrus
        .succeeds(&[
            "role",
            "set",
            "wide",
            "allow read,write",
            &format!("deny read,write user={eve}"),
        ])
        .await?;
    cirrus.succeeds(&["role", "library", "app", "wide"]).await?;
    for (function, other, expected) in [
        ("give", bob, DENIED),
        ("give_in_shard", neighbour, "1"),
        ("give_in_shard", bob, "2"),
        ("give_in_shard", eve, DENIED),
        ("give_anywhere", bob, "3"),
        ("give_anywhere", eve, DENIED),
    ] {
        assert_eq!(
            outcome(hers, request(function, &[ada], &[other])).await,
            expected,
            "{function} {other}"
        );
    }
    for (function, expected) in [
        ("count", "1"),
        ("count_in_shard", "3"),
        ("count_anywhere", "3"),
    ] {
        assert_eq!(
            outcome(hers, request(function, &[ada], &[])).await,
            expected,
            "{function}"
        );
    }
    assert_eq!(outcome(app, request("count", &[ada, bob], &[])).await, "2");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_user_gets_nothing_from_another_shard() -> TestResult {
    let (cluster, client, [ada, bob, _]) = &start(secure(), LIBRARY).await?;
    cluster
        .command_line()
        .succeeds(&["quota", "set", bob, "--bytes", "100KB"])
        .await?;
    let mut stored = 0;
    let refused = eventually("the quota refuses a batch", async || {
        let batch = Batch::new()
            .increment(ada, 1)
            .put(format!("{{{bob}}}.{stored}"), vec![0; 30_000]);
        let refused = client.batch(batch).await.err();
        stored += i64::from(refused.is_none());
        refused.context("it was accepted")
    })
    .await?;
    assert!(
        refused.reason() == Some(Reason::StorageQuotaExceeded) && refused.to_string().contains(bob),
        "{refused}"
    );
    assert_eq!(client.increment(ada, 0).await?, stored);
    client
        .batch(
            Batch::new()
                .increment(ada, 1)
                .delete(format!("{{{bob}}}.0")),
        )
        .await?;
    // A value that shrinks needs no room, even if the call finds its key only after it has locked
    // the user.
    let pointer = &format!("{{{bob}}}.pointer");
    client.put(pointer, format!("{{{bob}}}.1")).await?;
    cluster
        .command_line()
        .succeeds(&["quota", "set", bob, "--bytes", "50KB"])
        .await?;
    assert_eq!(
        outcome(client, request("overwrite", &[ada, pointer], &["20000"])).await,
        "ok"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_another_shard_has_written_is_encrypted_and_can_be_erased() -> TestResult {
    // Compression leaves this as it is.
    const SECRET: &str = "Zq7xK2mVw9RtYb4HnC6jLp";
    let (cluster, client, [ada, bob, _]) = &start(
        ClusterOptions {
            encrypted: true,
            ..one_node()
        },
        LIBRARY,
    )
    .await?;
    let recall = || outcome(client, request("recall", &[ada, bob], &[]));
    assert_eq!(
        outcome(client, request("note", &[ada, bob], &[SECRET])).await,
        "noted"
    );
    assert_eq!(recall().await, format!("{SECRET} 1"));
    check_settled(cluster, client).await?;
    for file in files_below(cluster.data_directory(1)?)? {
        let bytes = std::fs::read(&file).unwrap_or_default();
        assert!(
            !String::from_utf8_lossy(&bytes).contains(SECRET),
            "{file:?}"
        );
    }
    cluster
        .command_line()
        .succeeds(&["erase-user", bob, "--yes"])
        .await?;
    assert_eq!(recall().await, "nothing 0");
    assert_eq!(
        outcome(client, request("note", &[ada, bob], &["again"])).await,
        "noted"
    );
    assert_eq!(
        client.get(format!("{{{bob}}}.note")).await?,
        Some("again".into())
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_status_names_hot_users_only_to_those_who_look_after_the_cluster() -> TestResult {
    let config = "[limits]\ncall_cpu_ms = 20000\n".to_owned();
    let (cluster, admin, [ada, bob, eve]) =
        &start(ClusterOptions { config, ..secure() }, LIBRARY).await?;
    let app = cluster
        .client_with_token(&cluster.account("app", &["allow read,write,call"]).await?)
        .await?;
    let token = cluster.account("ops", &["allow cluster"]).await?;
    let operator = cluster.client_with_token(&token).await?;
    let address = cluster.endpoint(1)?;
    let status = async |client: &Client| {
        client
            .admin()
            .status_in(&address, StatusScope::Cluster)
            .await
    };
    admin.put(bob, "0").await?;
    let is_done = std::cell::Cell::new(false);
    let contend = async |home| {
        while !is_done.get() {
            assert_eq!(
                outcome(admin, request("hold", &[home, bob], &[])).await,
                "held"
            );
        }
    };
    let look = async {
        let seen = eventually("the status shows a lock and a hot user", async || {
            let full = status(admin).await?;
            let narrow = status(&app).await?;
            assert!(!format!("{narrow:?}").contains(bob), "{narrow:?}");
            // This user is a whole key, which the operator may not read.
            let keyless = status(&operator).await?;
            let hidden = &keyless.shards[2].hot_users;
            assert!(
                hidden.iter().all(|hot| hot.user == "[redacted]"),
                "{hidden:?}"
            );
            ensure!(hidden.iter().any(|hot| hot.waits > 1), "{hidden:?}");
            ensure!(narrow.shards[2].locks > 0, "no lock");
            ensure!(
                full.shards[2]
                    .hot_users
                    .iter()
                    .any(|hot| hot.user == bob && hot.waits > 1),
                "{full:?}"
            );
            ensure!(
                cluster
                    .command_line()
                    .succeeds(&["status"])
                    .await?
                    .contains(&format!("{bob} ("))
            );
            Ok(())
        })
        .await;
        is_done.set(true);
        seen
    };
    Ok(tokio::join!(look, contend(ada), contend(eve)).0?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_call_shows_its_key_only_to_those_who_may_read_it() -> TestResult {
    let config = "[limits]\ncall_cpu_ms = 20000\n".to_owned();
    let library = "---@procedure nap\nfunction nap(key) _sleep(0.2) return 'ok' end";
    let (cluster, admin, [ada, _, _]) =
        &start(ClusterOptions { config, ..secure() }, library).await?;
    let token = cluster.account("dev", &["allow upload"]).await?;
    let developer = cluster.client_with_token(&token).await?;

    let is_done = std::cell::Cell::new(false);
    let keep_calling = async {
        while !is_done.get() {
            assert_eq!(outcome(admin, request("nap", &[ada], &[])).await, "ok");
        }
    };
    let look = async {
        let seen = eventually("both see a running call", async || {
            for (client, key) in [(admin, ada.as_str()), (&developer, "[redacted]")] {
                let running = client.admin().list_running_calls().await?;
                let call = running.calls.first().context("no call runs")?;
                assert_eq!(call.key, key);
            }
            Ok(())
        })
        .await;
        is_done.set(true);
        seen
    };
    Ok(tokio::join!(look, keep_calling).0?)
}
