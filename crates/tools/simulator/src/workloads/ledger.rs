//! The model of the data at every moment. Each write adds a key and a row of SQL together, and
//! nothing but an erasure removes them.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::rc::Rc;

use anyhow::{Result, ensure};
use cirrus_client::Client;
use cirrus_proto::Reason;
use cirrus_proto::v1::write_operation::Operation;
use cirrus_proto::v1::{
    BatchRequest, PutRequest, ScanRequest, SqlExecuteRequest, SqlQueryRequest, WriteOperation,
    sql_cell,
};
use cirrus_tests::sql::{database, integer, statement};
use cirrus_tests::wait::within;
use rand::seq::IteratorRandom as _;

use super::Site;
use crate::progress::PATIENCE;
use crate::time::true_ms;

/// Enough to have some in every shard, also after erasures.
const USERS: usize = 8;
const DBNAME: &str = "ledger";

/// When a request was sent, and acknowledged, in Unix milliseconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct Times {
    sent_ms: u64,
    acknowledged_ms: Option<u64>,
}

impl Times {
    fn now() -> Times {
        Times {
            sent_ms: true_ms(),
            acknowledged_ms: None,
        }
    }

    /// Whether the request was acknowledged before this time.
    fn precedes(self, at_ms: u64) -> bool {
        self.acknowledged_ms
            .is_some_and(|acknowledged_ms| acknowledged_ms < at_ms)
    }
}

#[derive(Clone, Default)]
struct User {
    writes: Vec<Times>,
    /// Nobody begins a write after this.
    erasure: Option<Times>,
}

/// Clones refer to the same model.
#[derive(Clone)]
pub(super) struct Ledger(Rc<RefCell<Vec<User>>>);

pub(super) fn name_of(user: usize) -> String {
    format!("ledger-{user}")
}

impl Ledger {
    pub(super) fn new() -> Ledger {
        Ledger(Rc::new(RefCell::new(vec![User::default(); USERS])))
    }

    /// Chooses a user whose erasure has not begun.
    fn any_user(&self) -> usize {
        let users = self.0.borrow();
        (0..USERS)
            .filter(|user| users[*user].erasure.is_none())
            .choose(&mut rand::rng())
            .unwrap_or_default()
    }

    /// Chooses a user to erase.
    pub(super) fn begin_erasure(&self) -> usize {
        let user = self.any_user();
        self.0.borrow_mut()[user].erasure = Some(Times::now());
        user
    }

    pub(super) fn acknowledge_erasure(&self, user: usize) {
        if let Some(erasure) = &mut self.0.borrow_mut()[user].erasure {
            erasure.acknowledged_ms = Some(true_ms());
        }
        metrics::counter!("operator_erasures").increment(1);
    }

    /// Notes that an erasure has failed without an effect, so the user must still have all data.
    pub(super) fn refuse_erasure(&self, user: usize) {
        self.0.borrow_mut()[user].erasure = None;
    }

    /// Writes until the faults have ended.
    pub(super) async fn run(self, client: Client, site: Site) -> Result<()> {
        while site.goes_on(1000).await {
            let user = self.any_user();
            let number = self.0.borrow()[user].writes.len();
            self.0.borrow_mut()[user].writes.push(Times::now());

            let batch = BatchRequest {
                operations: operations(&name_of(user), number),
                request_id: None,
            };
            // Any request may fail during a fault.
            if client.raw().send(batch).await.is_ok() {
                self.0.borrow_mut()[user].writes[number].acknowledged_ms = Some(true_ms());
            }
        }
        Ok(())
    }

    /// Checks that a cluster has all acknowledged writes.
    pub(super) async fn check_present(&self, client: &Client) -> Result<()> {
        self.check(client, u64::MAX..=u64::MAX).await
    }

    /// Checks that a cluster has the state of a moment between two times. Erasures hold for all
    /// moments.
    pub(super) async fn check(
        &self,
        client: &Client,
        moment_ms: RangeInclusive<u64>,
    ) -> Result<()> {
        let users = self.0.borrow().clone();
        for (user, User { writes, erasure }) in users.into_iter().enumerate() {
            let name = name_of(user);
            let (keys, rows) = within(PATIENCE, "a user's data is read", async || {
                read(client, &name).await
            })
            .await?;
            for (number, write) in writes.iter().enumerate() {
                let has_key = keys.contains(&number);
                let has_row = rows.contains(&number);
                let is_absent = !has_key && !has_row;
                let describe = || format!("write {number} of {name} ({write:?})");
                ensure!(
                    write.sent_ms <= *moment_ms.end() || is_absent,
                    "{} is there too early",
                    describe()
                );
                match erasure {
                    Some(erasure)
                        if erasure.acknowledged_ms.is_some() && write.precedes(erasure.sent_ms) =>
                    {
                        ensure!(is_absent, "{} has outlived its erasure", describe());
                    }
                    // The erasure may or may not have reached this write.
                    Some(_) => {}
                    None if write.precedes(*moment_ms.start()) => {
                        ensure!(has_key && has_row, "{} is missing", describe())
                    }
                    // A write whose sender has given up long ago does not arrive between two reads.
                    None => ensure!(has_key == has_row, "only half of {} is there", describe()),
                }
            }
        }
        Ok(())
    }
}

fn operations(user: &str, number: usize) -> Vec<WriteOperation> {
    let put = PutRequest {
        key: format!("{{{user}}}{number}").into(),
        value: "value".into(),
        ..Default::default()
    };
    let statements = vec![
        statement(
            "CREATE TABLE IF NOT EXISTS entries (number INTEGER PRIMARY KEY)",
            [],
        ),
        statement("INSERT INTO entries VALUES (?)", [integer(number as i64)]),
    ];
    let insert = SqlExecuteRequest {
        database: Some(database(user, DBNAME)),
        statements,
        request_id: None,
    };
    // With another user's key first, the write often passes through another shard's commit record,
    // which an erasure must reach, too.
    let clerk = PutRequest {
        key: format!("clerk-{}", rand::random::<u8>()).into(),
        ..Default::default()
    };
    let mut operations = Vec::new();
    if rand::random() {
        operations.push(Operation::Put(clerk));
    }
    operations.push(Operation::Put(put));
    operations.push(Operation::Sql(insert));

    operations
        .into_iter()
        .map(|operation| WriteOperation {
            operation: Some(operation),
        })
        .collect()
}

/// Returns the numbers in a user's keys, and in the user's rows.
async fn read(client: &Client, user: &str) -> Result<(BTreeSet<usize>, BTreeSet<usize>)> {
    let prefix = format!("{{{user}}}");
    let pairs = client
        .raw()
        .scan(ScanRequest {
            prefix: prefix.clone().into(),
            ..Default::default()
        })
        .collect()
        .await?;
    let keys = pairs.iter().filter_map(|pair| {
        std::str::from_utf8(&pair.key[prefix.len()..])
            .ok()?
            .parse()
            .ok()
    });

    let statements = vec![statement("SELECT number FROM entries", [])];
    let query = SqlQueryRequest {
        database: Some(database(user, DBNAME)),
        statements,
        ..Default::default()
    };
    let results = match client.raw().send(query).await {
        Err(error)
            if error.reason() == Some(Reason::DatabaseNotFound)
                || error.message.contains("no such table") =>
        {
            Vec::new()
        }
        other => other?.results,
    };

    let cells = results
        .iter()
        .flat_map(|result| &result.rows)
        .flat_map(|row| &row.cells);
    let rows = cells.filter_map(|cell| match cell.kind {
        Some(sql_cell::Kind::Int64(number)) => Some(number as usize),
        _ => None,
    });
    Ok((keys.collect(), rows.collect()))
}
