//! Tests requests that yield, and whose outcomes are prepared elsewhere.

use std::time::Duration;

use cirrus_kv::Transaction;
use cirrus_platform::chance::Seed;
use cirrus_proto::Failure;
use cirrus_sql::{Cell, Databases, Prepared, Request, Statement};

use crate::shard::{AMPLE, Shard, book};

/// A command with two requests, the second of which depends on the first.
fn command(databases: &mut Databases, transaction: &mut Transaction<'_>) -> Result<(), Failure> {
    let statements = [Statement::new("INSERT INTO t SELECT count(*) FROM t")];
    (0..2).try_for_each(|_| {
        databases
            .execute(transaction, Request::new(&book(), &statements))
            .map(drop)
    })
}

fn prepare(shard: &Shard) -> Prepared {
    let mut databases = Databases::new(AMPLE).unwrap();
    databases.begin_preparing();
    command(&mut databases, &mut shard.memory.begin()).unwrap();
    databases.take_prepared()
}

#[test]
fn a_prepared_outcome_is_used_only_if_the_database_is_unchanged() {
    let mut shard = Shard::new();
    shard.sql(&book(), "CREATE TABLE t (n)").unwrap();
    // Without any time, a command can only succeed if nothing has to run.
    let attempt = |shard: &mut Shard, prepared| {
        shard
            .databases
            .begin_command(Some(Duration::ZERO), prepared);
        let committed = shard.commit(command);
        let outcome = (
            committed.is_ok(),
            committed.is_err_and(|failure| failure.is_deferred()),
        );
        shard.databases.begin_command(None, None);
        outcome
    };
    assert_eq!(attempt(&mut shard, None), (false, true));
    let first = prepare(&shard);
    let outdated = prepare(&shard);
    assert_eq!(attempt(&mut shard, Some(first)), (true, false));
    assert_eq!(attempt(&mut shard, Some(outdated)), (false, true));
    assert_eq!(
        shard.sql(&book(), "SELECT n FROM t").unwrap().rows,
        [[Cell::Integer(0)], [Cell::Integer(1)]]
    );
}

#[test]
fn a_request_that_runs_again_draws_the_same_numbers_and_the_next_request_others() {
    let mut shard = Shard::new();
    let statements = [Statement::new("SELECT random(), randomblob(16)")];
    let seed = Seed::draw();
    let mut run_two_requests = || {
        let mut transaction = shard.memory.begin();
        transaction.set_seed(Some(seed));
        [(); 2].map(|()| {
            let executed = shard
                .databases
                .execute(&mut transaction, Request::new(&book(), &statements));
            executed.unwrap().results.remove(0).rows
        })
    };

    let first_run = run_two_requests();
    assert_eq!(run_two_requests(), first_run);
    assert_ne!(first_run[0], first_run[1]);
}
