//! The bank's requests. An account's state travels as one number, which [`State`] takes apart.

use anyhow::{Context as _, Result, bail, ensure};
use cirrus_client::sql::{Database, Statement};
use cirrus_client::{
    Batch, BatchResult, CallOptions, Client, ClientError, Compare, LuaValue, Operation,
    OperationResult, Transaction, TransactionOutcome,
};
use futures::{StreamExt as _, TryStreamExt as _};

use super::history::{Books, OPENING_BALANCE, STEP, State, Transfer};

/// The name of the bank's library. If the cluster checks rights, it needs a role that may read and
/// write everything.
pub const LIBRARY_NAME: &str = "bank";
const LIBRARY: &str = include_str!("../../../lua/bank.lua");
const RECEIPTS: &str = "receipt/{customer-";

/// How many accounts are opened or read at the same time.
pub(super) const AT_ONCE: usize = 32;

/// The kind of request that makes a transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Method {
    /// A procedure that gets the keys of both users.
    Call,
    /// A procedure that finds the receiver while it runs.
    Lookup,
    Batch,
    /// `Transact` with increments.
    Transact,
    /// Two reads, and then `Transact` with puts, if both versions are still the same.
    Swap,
}

impl Method {
    /// Returns the methods that work for two accounts. `Transact` has no SQL.
    pub(super) fn between(from: usize, to: usize) -> &'static [Method] {
        match is_key(from) && is_key(to) {
            true => &[
                Method::Call,
                Method::Lookup,
                Method::Batch,
                Method::Transact,
                Method::Swap,
            ],
            false => &[Method::Call, Method::Lookup, Method::Batch],
        }
    }
}

fn is_key(account: usize) -> bool {
    account.is_multiple_of(2)
}

/// Returns a key of an account's user. It holds the state, unless that is in a database.
pub fn key_of(account: usize) -> String {
    format!("account/{{customer-{account}}}")
}

/// Returns the key that names an account for [`Method::Lookup`].
fn payee_of(account: usize) -> String {
    format!("payee/{account}")
}

fn receipt_of(account: usize, transfer: Transfer) -> String {
    format!("{RECEIPTS}{account}}}/{}", transfer.id)
}

fn number(value: &[u8]) -> Result<i64> {
    let parsed = std::str::from_utf8(value)
        .ok()
        .and_then(|text| text.parse().ok());
    parsed.with_context(|| format!("{} is no number", value.escape_ascii()))
}

fn numbers(result: &LuaValue) -> Result<Vec<i64>> {
    let numbers = result
        .as_list()
        .and_then(|list| list.iter().map(LuaValue::as_i64).collect());
    numbers.with_context(|| format!("{result:?} is no list of numbers"))
}

/// The accounts in one cluster. An error that is no [`ClientError`] means that an answer was wrong.
#[derive(Clone)]
pub(super) struct Accounts {
    client: Client,
    count: usize,
}

impl Accounts {
    pub(super) fn new(client: Client, count: usize) -> Accounts {
        Accounts { client, count }
    }

    pub(super) fn client(&self) -> &Client {
        &self.client
    }

    fn database_of(&self, account: usize) -> Database {
        self.client.database(format!("customer-{account}"), "bank")
    }

    pub(super) async fn upload(&self) -> Result<(), ClientError> {
        self.client
            .admin()
            .upload_library(LIBRARY_NAME, LIBRARY)
            .await
            .map(drop)
    }

    /// Changes nothing if the account is open, since an attempt that has failed may still arrive.
    pub(super) async fn open(&self, account: usize) -> Result<(), ClientError> {
        self.client
            .put(payee_of(account), account.to_string())
            .await?;
        if is_key(account) {
            let put = Operation::put(key_of(account), OPENING_BALANCE.to_string());
            return self
                .client
                .transact(
                    Transaction::new()
                        .when(Compare::absent(key_of(account)))
                        .then(put),
                )
                .await
                .map(drop);
        }
        let create =
            format!("CREATE TABLE IF NOT EXISTS account AS SELECT {OPENING_BALANCE} AS state");
        self.database_of(account)
            .execute(&create, ())
            .await
            .map(drop)
    }

    /// Reads one account, without a transaction.
    pub(super) async fn read(&self, account: usize) -> Result<i64> {
        if is_key(account) {
            return number(
                &self
                    .client
                    .get(key_of(account))
                    .await?
                    .context("the account's key is missing")?,
            );
        }
        let rows = self
            .database_of(account)
            .query("SELECT state FROM account", ())
            .await?;
        Ok(rows
            .first()
            .context("the account's row is missing")?
            .get_at(0)?)
    }

    /// Reads all accounts in a read-only call, which runs in the shard of `home`.
    pub(super) async fn read_all(&self, home: usize, scans: bool) -> Result<Vec<i64>> {
        numbers(
            &self
                .client
                .call("bank.states", key_of(home), (self.count as i64, scans))
                .await?,
        )
    }

    /// Returns the new states of the sender and the receiver, or `None` if the transfer's
    /// comparisons have failed.
    pub(super) async fn transfer(
        &self,
        transfer: Transfer,
        method: Method,
    ) -> Result<Option<Vec<i64>>> {
        let Transfer {
            id,
            from,
            to,
            amount,
        } = transfer;
        let result = match method {
            Method::Call => {
                let arguments = (from as i64, to as i64, amount, id as i64);
                let options = CallOptions::new();
                self.client
                    .call_with(
                        "bank.transfer",
                        key_of(from),
                        arguments,
                        options.also_key(key_of(to)),
                    )
                    .await?
            }
            Method::Lookup => {
                self.client
                    .call(
                        "bank.pay",
                        key_of(from),
                        (from as i64, &payee_of(to), amount, id as i64),
                    )
                    .await?
            }
            Method::Batch => return self.batch(transfer).await.map(Some),
            Method::Transact => return self.transact(transfer).await.map(Some),
            Method::Swap => return self.swap(transfer).await,
        };
        numbers(&result).map(Some)
    }

    async fn batch(&self, transfer: Transfer) -> Result<Vec<i64>> {
        let mut batch = Batch::new();
        for (account, amount) in transfer.sides() {
            batch = if is_key(account) {
                batch.increment(key_of(account), STEP + amount)
            } else {
                let update = Statement::new(
                    "UPDATE account SET state = state + ? RETURNING state",
                    [STEP + amount],
                );
                batch.sql(&self.database_of(account), update)
            };
            batch = batch.increment(receipt_of(account, transfer), 1);
        }
        let state = |result: &BatchResult| match result {
            BatchResult::Increment { value } => Ok(*value),
            BatchResult::Sql(updated) if updated.rows.len() == 1 => Ok(updated.rows[0].get_at(0)?),
            _ => bail!("a batch answers {result:?}"),
        };
        self.client
            .batch(batch)
            .await?
            .iter()
            .step_by(2)
            .map(state)
            .collect()
    }

    async fn transact(&self, transfer: Transfer) -> Result<Vec<i64>> {
        let mut transaction = Transaction::new();
        for (account, amount) in transfer.sides() {
            transaction = transaction
                .when(Compare::present(key_of(account)))
                .then(Operation::increment(key_of(account), STEP + amount))
                .then(Operation::increment(receipt_of(account, transfer), 1));
        }
        let TransactionOutcome::Succeeded(results) = self.client.transact(transaction).await?
        else {
            bail!("a transaction misses an account");
        };
        let state = |result: &OperationResult| match result {
            OperationResult::Increment { value } => Ok(*value),
            _ => bail!("a transaction answers {result:?}"),
        };
        results.iter().step_by(2).map(state).collect()
    }

    async fn swap(&self, transfer: Transfer) -> Result<Option<Vec<i64>>> {
        let mut transaction = Transaction::new();
        let mut states = Vec::new();
        for (account, amount) in transfer.sides() {
            let entry = self
                .client
                .get_entry(key_of(account))
                .await?
                .context("the account's key is missing")?;
            let state = number(&entry.value)? + STEP + amount;
            states.push(state);
            transaction = transaction
                .when(Compare::version_equals(key_of(account), entry.version))
                .then(Operation::put(key_of(account), state.to_string()))
                .then(Operation::increment(receipt_of(account, transfer), 1));
        }
        Ok(matches!(
            self.client.transact(transaction).await?,
            TransactionOutcome::Succeeded(_)
        )
        .then_some(states))
    }

    /// Reads all states and receipts without a transaction. Fails if a transfer happens meanwhile.
    pub(super) async fn read_books(&self) -> Result<Books> {
        let read_each = || {
            let states = futures::stream::iter(0..self.count)
                .map(|account| self.read(account))
                .buffered(AT_ONCE);
            states.map_ok(State::from).try_collect::<Vec<_>>()
        };
        let mut books = Books {
            states: read_each().await?,
            receipts: Default::default(),
        };
        for receipt in self.client.scan_prefix(RECEIPTS).collect().await? {
            let name = std::str::from_utf8(&receipt.key[RECEIPTS.len()..])?;
            let (account, id) = name
                .split_once("}/")
                .with_context(|| format!("there is a receipt {name}"))?;
            books
                .receipts
                .insert((id.parse()?, account.parse()?), number(&receipt.value)?);
        }
        ensure!(
            read_each().await? == books.states,
            "the accounts still change"
        );
        Ok(books)
    }
}
