//! Reads all that the customers have at one instant, with requests that know nothing of restores.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use cirrus_client::Client;
use cirrus_proto::v1::ListTimersRequest;
use cirrus_tests::wait::eventually_with_backoff;
use futures::future::try_join_all;
use serde::Deserialize;

use super::payments::{CUSTOMERS, Payment, Route, Tellers, name_of};
use crate::time::true_ms;

/// One change of a customer's money.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(super) struct Booking {
    /// Its place among the customer's bookings, counted from 1.
    pub(super) position: usize,
    /// Random, so that it tells apart the bookings that have had this position.
    pub(super) id: String,
    /// Empty in the first booking.
    pub(super) previous_id: String,
    /// The shard's time when the procedure ran.
    pub(super) at_ms: u64,
    pub(super) payment: Payment,
    /// Negative if the customer has paid.
    pub(super) amount: i64,
}

/// What a customer's key `last` says about the latest booking.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub(super) struct LastBooking {
    pub(super) position: usize,
    pub(super) id: String,
}

/// The contents of a pocket.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct Account {
    pub(super) balance: i64,
    pub(super) bookings: Vec<Booking>,
}

/// A customer's keys, database and collection.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct Statement {
    pub(super) last: LastBooking,
    pub(super) keys: Account,
    pub(super) database: Account,
    /// The ids of bookings that the collection holds, in their order, after some blank ones.
    pub(super) receipts: Vec<String>,
}

impl Statement {
    /// Returns the bookings of both pockets, in their order.
    pub(super) fn journal(&self) -> Vec<&Booking> {
        let mut journal: Vec<&Booking> = Vec::new();
        journal.extend(&self.keys.bookings);
        journal.extend(&self.database.bookings);
        journal.sort_by_key(|booking| booking.position);
        journal
    }

    /// Whether this state has come from another one by further bookings, or is the same.
    pub(super) fn continues(&self, earlier: &Statement) -> bool {
        self.journal().starts_with(&earlier.journal())
    }
}

/// The state of the whole bank.
#[derive(Clone, Debug)]
pub(super) struct Books {
    /// By the customers' names.
    pub(super) statements: BTreeMap<String, Statement>,
    /// The payment of each timer that waits, and of each message that is on its way.
    pub(super) waiting: Vec<Payment>,
    /// The true time at which the reading had ended, in Unix milliseconds.
    pub(super) read_at_ms: u64,
}

impl Books {
    /// Reads the books, as often as it takes until no booking has been made meanwhile.
    pub(super) async fn read(client: &Client, tellers: &Tellers) -> Result<Books> {
        eventually_with_backoff("the books are read", async || {
            Books::try_read(client, tellers).await
        })
        .await
    }

    async fn try_read(client: &Client, tellers: &Tellers) -> Result<Books> {
        let names: Vec<String> = CUSTOMERS.map(name_of).collect();
        let statements =
            try_join_all(names.iter().map(|name| read_statement(client, name))).await?;
        let waiting = read_waiting(client, tellers).await?;

        // Money only enters or leaves a timer or a message together with a booking. So if there is
        // no new booking, all that was read has been true at the same time.
        let lasts = try_join_all(names.iter().map(|name| read_last(client, name))).await?;
        let earlier_lasts = statements.iter().map(|statement| &statement.last);
        ensure!(earlier_lasts.eq(&lasts), "the books still change");

        Ok(Books {
            statements: names.into_iter().zip(statements).collect(),
            waiting,
            read_at_ms: true_ms(),
        })
    }

    /// Returns the payment of each booking, timer and message.
    pub(super) fn payments(&self) -> impl Iterator<Item = &Payment> {
        let booked = self.bookings().map(|booking| &booking.payment);
        booked.chain(&self.waiting)
    }

    /// Returns the gifts of the bad version that have arrived, or are on their way.
    pub(super) fn gifts(&self) -> impl Iterator<Item = &Payment> {
        self.payments()
            .filter(|payment| payment.route == Route::Gift)
    }

    /// Returns the bookings of all customers.
    pub(super) fn bookings(&self) -> impl Iterator<Item = &Booking> {
        self.statements.values().flat_map(Statement::journal)
    }
}

async fn read_statement(client: &Client, customer: &str) -> Result<Statement> {
    let result = client.call("savings.statement", customer, ()).await?;
    let text = result.as_bytes().context("a statement is no text")?;
    Ok(serde_json::from_slice(text)?)
}

async fn read_last(client: &Client, customer: &str) -> Result<LastBooking> {
    let value = client.get(format!("{{{customer}}}.last")).await?;
    let text = value.with_context(|| format!("{customer} has no account"))?;
    Ok(serde_json::from_slice(&text)?)
}

/// Returns the payments that the keys of all timers and messages name.
async fn read_waiting(client: &Client, tellers: &Tellers) -> Result<Vec<Payment>> {
    let mut waiting = Vec::new();
    let mut request = ListTimersRequest {
        page_size: 1_000,
        ..Default::default()
    };
    loop {
        let page = client.admin().list_timers(request.clone()).await?;
        for timer in &page.timers {
            let key = std::str::from_utf8(&timer.key)?;
            let number = key.rsplit('.').next().unwrap_or_default().parse()?;
            let payment = tellers.payment(number);
            waiting.push(payment.with_context(|| format!("nobody has asked for {timer:?}"))?);
        }

        if page.next_page_token.is_empty() {
            return Ok(waiting);
        }
        request.page_token = page.next_page_token;
    }
}

/// Checks that SQLite finds nothing wrong with any customer's database.
pub(super) async fn check_integrity(client: &Client) -> Result<()> {
    try_join_all(CUSTOMERS.map(|customer| check_database(client, name_of(customer)))).await?;
    Ok(())
}

async fn check_database(client: &Client, customer: String) -> Result<()> {
    let database = client.database(customer.clone(), "savings");
    let what = format!("the database of {customer} is checked");
    let findings = eventually_with_backoff(&what, async || {
        let rows = database.query("PRAGMA integrity_check", ()).await?;
        let mut findings: Vec<String> = Vec::new();
        for row in &rows {
            findings.push(row.get_at(0)?);
        }
        Ok(findings)
    })
    .await?;

    ensure!(
        findings == ["ok"],
        "the database of {customer} is corrupt: {findings:?}"
    );
    Ok(())
}
