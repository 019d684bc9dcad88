//! Single users return to a past moment, or are copied, while all others go on.

use anyhow::{Context as _, Result, ensure};
use cirrus_client::Client;
use cirrus_proto::v1::change_search::MadeBy;
use cirrus_proto::v1::{
    ChangeSearch, DeployRequest, Project, RestoreUsersRequest, RestoreUsersResponse, SourceFile,
    SqlExportRequest, SqlQueryRequest,
};
use cirrus_tests::backups::moment;
use cirrus_tests::cluster::TestCluster;
use cirrus_tests::node_client::call_request;
use cirrus_tests::outcome::TestResult;
use cirrus_tests::replicas::verify;
use cirrus_tests::sql::{database, single_integer, statement};
use cirrus_tests::tier::size;
use cirrus_tests::wait::eventually;
use cirrus_tests::writers::Writers;
use futures::{StreamExt as _, TryStreamExt as _, stream};

const GOOD: &str = "function add(user, amount)
    sql.exec('account', 'CREATE TABLE IF NOT EXISTS bookings (amount)')
    sql.exec('account', 'INSERT INTO bookings VALUES (?)', tonumber(amount))
    return kv.incr('{' .. user .. '}.bookings', 1)
end";
const BAD: &str = "function add(user, amount)
    sql.exec('account', 'UPDATE bookings SET amount = 0')
    kv.put('{' .. user .. '}.junk', 'junk')
    return 1
end";

async fn book(client: &Client, procedure: &str, user: usize) -> Result<()> {
    Ok(client
        .raw()
        .send(call_request(
            procedure,
            &format!("user{user}"),
            &[&(user + 1).to_string()],
        ))
        .await
        .map(drop)?)
}

async fn balance(client: &Client, user: &str) -> Result<i64> {
    let database = Some(database(user, "account"));
    let statements = vec![statement("SELECT sum(amount) FROM bookings", [])];
    single_integer(
        &client
            .raw()
            .send(SqlQueryRequest {
                database,
                statements,
                ..Default::default()
            })
            .await?
            .results[0],
    )
}

/// `CIRRUS_TEST_USERS` sets the number of users.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bad_version_is_undone_in_one_command() -> TestResult {
    let users: usize =
        std::env::var("CIRRUS_TEST_USERS").map_or(Ok(size(200, 400)), |text| text.parse())?;
    let (cluster, client) = TestCluster::with_shape(3, 4).await?;
    let cirrus = cluster.command_line();
    let victims = (0..users).step_by(users / 100).collect::<Vec<_>>();
    client.admin().upload_library("bank", GOOD).await?;
    stream::iter(0..users)
        .map(Ok)
        .try_for_each_concurrent(32, |user| book(&client, "bank.add", user))
        .await?;
    cluster.begin_archive().await?;
    stream::iter(&victims)
        .map(Ok)
        .try_for_each_concurrent(32, |user| book(&client, "bank.add", *user))
        .await?;
    let file = async |user: usize| {
        let database = Some(database(&format!("user{user}"), "account"));
        client
            .admin()
            .export_database(SqlExportRequest {
                database,
                ..Default::default()
            })
            .await
    };
    let before =
        futures::future::try_join_all(victims.iter().take(4).map(|user| file(*user))).await?;
    client.admin().upload_library("bank", BAD).await?;
    stream::iter(victims.iter().chain(&victims))
        .map(Ok)
        .try_for_each_concurrent(32, |user| book(&client, "bank.add", *user))
        .await?;
    cirrus.succeeds(&["rollback", "bank"]).await?;

    let writing = client.clone();
    let step = users / 100;
    let others = Writers::start(2, move |writer, _| {
        let client = writing.clone();
        async move { book(&client, "bank.add", writer * step + 1).await }
    });
    let history = cirrus.run(&["history", "user0"]).await?.output;
    let by: Vec<_> = history
        .lines()
        .skip(1)
        .filter_map(|line| line.split_whitespace().nth(1))
        .collect();
    assert!(
        by.ends_with(&["bank@1.add", "bank@2.add", "bank@2.add"]),
        "{history}"
    );
    let planned = cirrus
        .run(&["restore-user", "--changed-by", "bank@2", "--dry-run"])
        .await?
        .output;
    assert!(
        planned.contains("table bookings loses 2 rows and gets 2")
            && planned.contains("100 users would change"),
        "{planned}"
    );
    assert_eq!(balance(&client, "user0").await?, 0);
    let began = std::time::Instant::now();
    let restored = cirrus
        .run(&["restore-user", "--changed-by", "bank@2"])
        .await?;
    eprintln!("restoring 100 of {users} users took {:?}", began.elapsed());
    assert!(
        restored.output.contains("Restored 100 users"),
        "{restored:?}"
    );
    let made = others.end().await?;

    for user in 0..users {
        let by_others = made.numbers_of(|writer| writer * step + 1 == user).len();
        let bookings = 1 + usize::from(victims.contains(&user)) + by_others;
        assert_eq!(
            balance(&client, &format!("user{user}")).await?,
            (bookings * (user + 1)) as i64,
            "user{user}"
        );
        assert_eq!(
            client.get(format!("{{user{user}}}.bookings")).await?,
            Some(bookings.to_string().into())
        );
    }
    assert!(
        !cirrus
            .succeeds(&["scan", "--keys-only"])
            .await?
            .contains("junk")
    );
    assert_eq!(
        futures::future::try_join_all(victims.iter().take(4).map(|user| file(*user))).await?,
        before
    );
    assert!(
        cirrus
            .run(&["history", "user0"])
            .await?
            .output
            .lines()
            .last()
            .is_some_and(|line| line.split_whitespace().skip(1).take(2).eq(["restore", "-"]))
    );
    book(&client, "bank.add", 0).await?;
    assert!(
        cirrus
            .run(&["restore-user", "--changed-by", "bank@2"])
            .await?
            .errors
            .contains("restored already: 100 users")
    );
    assert_eq!(
        balance(&client, "user0").await?,
        3,
        "repeating the command must undo no new write"
    );
    cluster.identical_replicas(vec![]).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_is_copied_and_restored_and_leaves_no_pages_behind() -> TestResult {
    let (cluster, client) = TestCluster::with_shape(1, 2).await?;
    let cirrus = cluster.command_line();
    let fill = "CREATE TABLE bookings AS WITH RECURSIVE n(amount) AS (SELECT 1 UNION ALL SELECT amount + 1 FROM n LIMIT 1000)
                SELECT amount, randomblob(3000) FROM n";
    cirrus.json(&["sql", "exec", "ada/account", fill]).await?;
    client.put("{ada}.name", "Ada").await?;
    cirrus.succeeds(&["fork-user", "ada", "twin"]).await?;
    assert!(
        cirrus
            .fails(&["fork-user", "ada", "twin"])
            .await?
            .contains("--replace")
    );
    assert!(
        cirrus
            .fails(&["fork-user", "nobody", "other"])
            .await?
            .contains("has no keys")
    );
    assert!(
        cirrus
            .fails(&["restore-user", "ada", "--at", "now"])
            .await?
            .contains("has no archive")
    );
    assert_eq!(
        (
            balance(&client, "twin").await?,
            client.get("{twin}.name").await?.unwrap_or_default()
        ),
        (500_500, "Ada".into())
    );

    cluster.begin_archive().await?;
    let stored = async || {
        Ok::<u64, anyhow::Error>(
            verify(&client, vec![1, 2])
                .await?
                .iter()
                .map(|shard| shard.replicas[0].bytes)
                .sum(),
        )
    };
    let earlier = moment().await?.to_string();
    let bytes = stored().await?;
    cirrus
        .json(&[
            "sql",
            "exec",
            "ada/account",
            "UPDATE bookings SET amount = 1",
        ])
        .await?;
    cirrus
        .json(&["sql", "exec", "ada/other", "CREATE TABLE other (x)"])
        .await?;
    cirrus.json(&["sql", "delete", "twin/account"]).await?;
    let version = client.put("{ada}.name", "Eve").await?;
    client.put("odd}key", "").await?;
    assert!(
        cirrus
            .run(&["history", "odd}key"])
            .await?
            .output
            .contains("odd}key")
    );
    assert!(
        cirrus
            .fails(&["restore-user", "odd}key", "--at", &earlier])
            .await?
            .contains("is used as a hash tag")
    );
    let later = moment().await?.to_string();
    assert_eq!(
        cirrus
            .succeeds(&["get", "{ada}.name", "--at", &earlier])
            .await?,
        "Ada\n"
    );
    assert!(
        cirrus
            .fails(&[
                "sql",
                "query",
                "ada/account",
                "DELETE FROM bookings",
                "--at",
                &earlier
            ])
            .await?
            .contains("READ")
    );

    cirrus
        .succeeds(&["restore-user", "ada", "twin", "--at", &earlier])
        .await?;
    assert_eq!(
        (
            balance(&client, "ada").await?,
            balance(&client, "twin").await?
        ),
        (500_500, 500_500)
    );
    assert!(
        client
            .get_entry("{ada}.name")
            .await?
            .context("no value")?
            .version
            > version,
        "a condition on the old version must fail"
    );
    assert!(
        cirrus
            .fails(&["sql", "describe", "ada/other"])
            .await?
            .contains("DATABASE_NOT_FOUND")
    );
    eventually("the replaced pages are deleted", async || {
        let now = stored().await?;
        ensure!(now < bytes + 100_000, "{now} bytes, and {bytes} before");
        Ok(())
    })
    .await?;
    cirrus
        .json(&[
            "sql",
            "exec",
            "ada/account",
            "DELETE FROM bookings WHERE amount > 3",
        ])
        .await?;
    let restored = moment().await?.to_string();
    cirrus
        .succeeds(&["restore-user", "ada", "--at", &later])
        .await?;
    cirrus
        .succeeds(&["restore-user", "ada", "--at", &restored, "--as", "third"])
        .await?;
    assert_eq!(
        (
            balance(&client, "ada").await?,
            balance(&client, "third").await?
        ),
        (1000, 6)
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_is_atomic_while_the_user_writes_and_leaders_die() -> TestResult {
    let (mut cluster, client) = TestCluster::with_shape(3, 1).await?;
    client.admin().upload_library("bank", GOOD).await?;
    book(&client, "bank.add", 0).await?;
    cluster.begin_archive().await?;
    let earlier = moment().await?.to_string();
    let writing = client.clone();
    let writers = Writers::start(1, move |_, _| {
        let client = writing.clone();
        async move { book(&client, "bank.add", 0).await }
    });
    let mut restored = 0;
    for round in 0..6 {
        writers.wait_for(10).await?;
        let leader = cluster.leader_of_shard(1).await?;
        let cirrus = cluster.command_line();
        let killing = async {
            writers.wait_for(round * 3).await?;
            if round % 2 == 1 {
                cluster.kill9(leader).await?;
                cluster.restart(leader).await?;
            }
            anyhow::Ok(())
        };
        let arguments = ["restore-user", "user0", "--at", &earlier];
        restored += usize::from(tokio::try_join!(cirrus.run(&arguments), killing)?.0.code == 0);

        // A killed node may leave its job to the catalog's leader, and the user cannot be restored
        // again until that has finished it.
        for job in client.admin().list_user_restores().await? {
            let admin = client.admin();
            admin.follow_user_restore(job.restore_id, |_| {}).await?;
        }
    }
    let made = writers.end().await?.count() as i64;
    let bookings = balance(&client, "user0").await?;
    assert!(
        restored >= 3 && bookings < made,
        "{restored} restores, {bookings} of {made} bookings"
    );
    assert_eq!(
        client.get("{user0}.bookings").await?,
        Some(bookings.to_string().into())
    );
    cluster.identical_replicas(vec![]).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_that_was_undone_is_made_again() -> TestResult {
    let (cluster, client) = TestCluster::with_shape(1, 1).await?;
    let cirrus = cluster.command_line();
    cluster.begin_archive().await?;
    for source in [GOOD, BAD] {
        client.admin().upload_library("bank", source).await?;
        book(&client, "bank.add", 0).await?;
    }
    let damaged = moment().await?.to_string();
    let repair = ["restore-user", "--changed-by", "bank@2"];
    for _ in 0..2 {
        assert!(
            cirrus
                .run(&repair)
                .await?
                .output
                .contains("Restored 1 user")
        );
        assert_eq!(balance(&client, "user0").await?, 1);
        book(&client, "bank@1.add", 0).await?;
        let repaired = moment().await?.to_string();
        // Undoing the undoing makes the repair count again.
        for at in [&damaged, &repaired] {
            cirrus
                .succeeds(&["restore-user", "user0", "--at", at])
                .await?;
        }
        assert!(
            cirrus
                .run(&repair)
                .await?
                .errors
                .contains("restored already: 1 user")
        );
        assert_eq!(balance(&client, "user0").await?, 2);
        cirrus
            .succeeds(&["restore-user", "user0", "--at", &damaged])
            .await?;
        assert_eq!(balance(&client, "user0").await?, 0);
    }
    Ok(())
}

/// Deploys the project "shop". Each library stores its mark under the key of its caller.
async fn deploy_shop(client: &Client, cart_mark: u32, stock_mark: u32) -> Result<()> {
    let library = |name: &str, mark: u32| SourceFile {
        name: name.to_owned(),
        source: format!("function add(user) kv.put(user, '{name} {mark}') return 1 end").into(),
    };
    let project = Project {
        name: "shop".to_owned(),
        libraries: vec![library("cart", cart_mark), library("stock", stock_mark)],
        ..Project::default()
    };
    let request = DeployRequest {
        project: Some(project),
        ..DeployRequest::default()
    };
    let report = client.admin().deploy(request).await?;
    ensure!(report.problems.is_empty(), "{report:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_release_is_undone_with_all_its_libraries_and_no_others() -> TestResult {
    let (cluster, client) = TestCluster::with_shape(1, 2).await?;
    let cirrus = cluster.command_line();
    cluster.begin_archive().await?;
    let values = async || {
        let mut values = Vec::new();
        for user in ["user0", "user1"] {
            let value = client.get(user).await?.unwrap_or_default();
            values.push(String::from_utf8(value.to_vec())?);
        }
        anyhow::Ok(values)
    };
    for (cart_mark, stock_mark) in [(1, 1), (2, 1), (3, 3)] {
        deploy_shop(&client, cart_mark, stock_mark).await?;
        book(&client, "cart.add", 0).await?;
        book(&client, "stock.add", 1).await?;
    }

    let undo = |release: &'static str| ["restore-user", "--changed-by", release];
    let warning = cirrus.run(&undo("shop@3")).await?.errors;
    assert!(warning.contains("still run cart@3, stock@3"), "{warning}");
    assert!(warning.contains("`cirrus rollback shop`"), "{warning}");
    assert_eq!(values().await?, ["cart 2", "stock 1"]);
    let restored = cirrus.succeeds(&undo("shop@2")).await?;
    assert!(restored.contains("Restored 1 user"), "{restored}");
    assert_eq!(values().await?, ["cart 1", "stock 1"]);

    let unknown = cirrus.run(&undo("shop@4")).await?;
    assert!(unknown.errors.contains("has not changed"), "{unknown:?}");
    for mark in 4..=17 {
        deploy_shop(&client, mark, mark).await?;
    }
    let too_old = cirrus.fails(&undo("shop@1")).await?;
    assert!(too_old.contains("too old"), "{too_old}");
    assert!(too_old.contains("LIBRARY@VERSION"), "{too_old}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_release_does_not_stand_for_the_earlier_calls_of_its_version() -> TestResult {
    let (cluster, client) = TestCluster::with_shape(1, 1).await?;
    let cirrus = cluster.command_line();
    cluster.begin_archive().await?;
    for mark in [1, 2] {
        let source = format!("function add(user) kv.put(user, '{mark}') return 1 end");
        client.admin().upload_library("cart", source).await?;
        book(&client, "cart.add", 0).await?;
    }
    moment().await?;
    client
        .admin()
        .release_stored_version("cart", 1, 0, "test")
        .await?;

    let undo = |release: &'static str| ["restore-user", "--changed-by", release];
    let refusal = cirrus.fails(&undo("cart@3")).await?;
    assert!(refusal.contains("Specify cart@1 instead"), "{refusal}");

    // The project's first release has the number 3, which is above the versions of cart.
    deploy_shop(&client, 3, 3).await?;
    let skipped = cirrus.run(&undo("shop@2")).await?;
    assert!(skipped.errors.contains("has not changed"), "{skipped:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_search_revives_no_deleted_user_unless_it_names_the_user_or_the_function() -> TestResult {
    let (cluster, client) = TestCluster::with_shape(1, 1).await?;
    let cirrus = cluster.command_line();
    cluster.begin_archive().await?;
    for mark in ["good", "bad"] {
        let source = format!(
            "function add(user) kv.put(user, '{mark}') return 1 end
             function close(user) kv.delete_user(user) return 1 end"
        );
        client.admin().upload_library("bank", source).await?;
        for user in 0..5 {
            book(&client, "bank.add", user).await?;
        }
    }
    cirrus.succeeds(&["rollback", "bank"]).await?;

    client.delete_user("user0").await?;
    client.put("user0", "new").await?;
    book(&client, "bank.close", 1).await?;
    book(&client, "bank@2.close", 2).await?;
    client.delete("user3").await?;
    client.delete_user("user4").await?;
    client.put("user4", "new").await?;
    book(&client, "bank@2.add", 4).await?;
    eventually("the requested deletions are done", async || {
        ensure!(client.get("user1").await?.is_none());
        ensure!(client.get("user2").await?.is_none());
        Ok(())
    })
    .await?;

    let repair = ["restore-user", "--changed-by", "bank@2"];
    let errors = cirrus.run(&repair).await?.errors;
    assert!(errors.contains("deleted afterwards: 3 users"), "{errors}");
    assert!(errors.contains("name them: user0 user1 user2"), "{errors}");
    assert_eq!(client.get("user0").await?, Some("new".into()));
    assert_eq!(client.get("user1").await?, None);
    assert_eq!(client.get("user2").await?, None);
    assert_eq!(client.get("user3").await?, Some("good".into()));
    assert_eq!(client.get("user4").await?, Some("new".into()));

    let named = ["restore-user", "user1", "--changed-by", "bank@2"];
    cirrus.succeeds(&named).await?;
    assert_eq!(client.get("user1").await?, Some("good".into()));

    let function = ["restore-user", "--changed-by", "bank@2.close"];
    cirrus.succeeds(&function).await?;
    assert_eq!(client.get("user2").await?, Some("bad".into()));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_library_is_undone_with_the_calls_that_reach_it_through_require() -> TestResult {
    let (cluster, client) = TestCluster::with_shape(1, 1).await?;
    let cirrus = cluster.command_line();
    cluster.begin_archive().await?;
    let through = |required: &str| {
        format!("local other = require('{required}') function add(user) return other.add(user) end")
    };
    for mark in ["good", "bad"] {
        let money = format!("function add(user) kv.put(user, '{mark}') return 1 end");
        client.admin().upload_library("money", money).await?;
        client
            .admin()
            .upload_library("shop", through("money"))
            .await?;
        client
            .admin()
            .upload_library("app", through("shop"))
            .await?;
        for (user, procedure) in ["money.add", "shop.add", "app.add"].iter().enumerate() {
            book(&client, procedure, user).await?;
        }
    }
    book(&client, "app@1.add", 3).await?;
    // It warns that shop keeps its version of money.
    assert_eq!(cirrus.run(&["rollback", "money"]).await?.code, 0);

    let function = ["restore-user", "--changed-by", "money@2.add"];
    let refusal = cirrus.fails(&function).await?;
    assert!(refusal.contains("shop.add in version 2"), "{refusal}");
    assert_eq!(client.get("user0").await?, Some("bad".into()));
    let direct = [&function[..], &["--direct-calls-only", "--dry-run"]].concat();
    let planned = cirrus.run(&direct).await?.output;
    assert!(planned.contains("1 user would change"), "{planned}");

    let restored = cirrus
        .run(&["restore-user", "--changed-by", "money@2"])
        .await?;
    assert!(
        restored.errors.contains("still run app@2, shop@2"),
        "{restored:?}"
    );
    for user in ["user0", "user1", "user2", "user3"] {
        assert_eq!(client.get(user).await?, Some("good".into()), "{user}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_search_covers_all_calls_of_a_function_or_is_refused() -> TestResult {
    let (old, client) = TestCluster::with_shape(1, 1).await?;
    let source = "function add(user) kv.put(user, 'bad') return 1 end";
    client.admin().upload_library("bank", source).await?;
    book(&client, "bank.add", 0).await?;
    let url = old.begin_archive().await?;

    let search = ChangeSearch {
        made_by: Some(MadeBy::Procedure("bank.add".to_owned())),
        ..ChangeSearch::default()
    };
    let request = RestoreUsersRequest {
        search: Some(search),
        dry_run: true,
        ..RestoreUsersRequest::default()
    };
    let mut results = Vec::new();
    let collect = |message: RestoreUsersResponse| results.extend(message.found);
    let outcome = client.admin().restore_users(request, collect).await;
    assert!(outcome.is_err(), "no backup precedes the call");
    assert_eq!((results[0].since_ms, results[0].user_count), (0, 1));

    // A restored cluster lacks the history of the first call.
    let (new, client) = TestCluster::with_shape(1, 1).await?;
    let cirrus = new.command_line();
    cirrus.json(&["restore", &url]).await?;
    new.begin_archive().await?;
    book(&client, "bank.add", 1).await?;

    let repair = ["restore-user", "--changed-by", "bank.add"];
    let too_early = [&repair[..], &["--since", "1 day ago"]].concat();
    assert_eq!(cirrus.reason(&too_early).await?, "HISTORY_PURGED");
    let refusal = cirrus.fails(&repair).await?;
    assert_eq!(client.get("user1").await?, Some("bad".into()));

    let (_, advice) = refusal.split_once("--since ").context("no advice")?;
    let since = advice.split_whitespace().next().context("no time")?;
    cirrus
        .succeeds(&[&repair[..], &["--since", since]].concat())
        .await?;
    assert_eq!(client.get("user1").await?, None);
    Ok(())
}
