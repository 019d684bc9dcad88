//! Knows which SQL transactions use this node, so that a stop can let them finish.
//!
//! A transaction belongs to its shard's leader, and its client carries its state. So it can go on
//! through any node, and this one may never see its end. Only a client that knows no other node
//! depends on the stop's patience.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::v1::{SqlConnection, SqlTransactionMode};
use parking_lot::Mutex;
use tokio::time::Instant;

/// A transaction that has sent nothing for this long is not short, or has moved to another node.
const IDLE_MAX: Duration = Duration::from_secs(2);
/// Maximum number of transactions that are remembered.
const OPEN_MAX: usize = 4096;

/// The SQL transactions whose statements have recently passed through this node.
#[derive(Default)]
pub struct SqlTransactions {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    refuses_new: bool,
    /// The number of [`SqlAdmission`]s.
    running: usize,
    /// When each open transaction last got an answer, by its handle.
    last_used: BTreeMap<Bytes, Instant>,
    /// When `last_used` was last emptied because it was full. Any of its transactions may have been
    /// in use at that time.
    overflowed_at: Option<Instant>,
}

/// A running request on a SQL connection. It counts as a transaction, since it may begin one.
#[must_use]
pub struct SqlAdmission<'t>(&'t SqlTransactions);

impl Drop for SqlAdmission<'_> {
    fn drop(&mut self) {
        self.0.state.lock().running -= 1;
    }
}

impl SqlTransactions {
    /// Admits a request on a connection, with all its statements. `None` is a new connection.
    ///
    /// # Errors
    /// SHUTTING_DOWN after [`SqlTransactions::refuse_new`], unless a transaction is open on it.
    pub fn admit(&self, connection: Option<&SqlConnection>) -> Result<SqlAdmission<'_>, Failure> {
        let mut state = self.state.lock();
        if state.refuses_new && transaction_of(connection).is_none() {
            return Err(cirrus_gateway::drain::refusal());
        }
        state.running += 1;
        Ok(SqlAdmission(self))
    }

    /// From now on, admits only requests that continue a transaction.
    pub fn refuse_new(&self) {
        self.state.lock().refuses_new = true;
    }

    /// Whether a transaction may still need this node.
    pub fn is_any_open(&self, now: Instant) -> bool {
        let state = self.state.lock();
        let mut uses = state.last_used.values().chain(&state.overflowed_at);
        state.running > 0 || uses.any(|used| now.duration_since(*used) < IDLE_MAX)
    }

    /// Records what a statement has made of its connection.
    pub(crate) fn record(
        &self,
        before: Option<&SqlConnection>,
        after: Option<&SqlConnection>,
        now: Instant,
    ) {
        let mut state = self.state.lock();
        if let Some(handle) = transaction_of(before) {
            state.last_used.remove(handle);
        }
        let Some(handle) = transaction_of(after) else {
            return;
        };

        // Searching for idle transactions might free nothing, and each statement would search
        // again. Forgetting all of them delays a stop by `IDLE_MAX` at most.
        if state.last_used.len() >= OPEN_MAX {
            state.last_used.clear();
            state.overflowed_at = Some(now);
        }
        // A slice would keep the whole response in memory.
        state.last_used.insert(Bytes::copy_from_slice(handle), now);
    }
}

/// Returns the handle of a connection's open transaction.
fn transaction_of(connection: Option<&SqlConnection>) -> Option<&Bytes> {
    let connection = connection?;
    let is_open = connection.transaction() != SqlTransactionMode::Unspecified;
    is_open.then_some(&connection.handle)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn in_transaction() -> SqlConnection {
        SqlConnection {
            transaction: SqlTransactionMode::Write.into(),
            handle: Bytes::from_static(b"handle"),
            ..SqlConnection::default()
        }
    }

    #[test]
    fn a_transaction_is_open_from_its_admission_until_it_ends_or_idles() {
        let transactions = SqlTransactions::default();
        let open = in_transaction();
        let now = Instant::now();

        let admission = transactions.admit(None).unwrap();
        assert!(transactions.is_any_open(now));
        transactions.record(None, Some(&open), now);
        drop(admission);
        assert!(transactions.is_any_open(now));
        transactions.record(Some(&open), Some(&SqlConnection::default()), now);
        assert!(!transactions.is_any_open(now));

        transactions.record(None, Some(&open), now);
        assert!(!transactions.is_any_open(now + IDLE_MAX));
    }

    #[test]
    fn transactions_beyond_the_bound_take_no_room_and_still_delay_a_stop() {
        let transactions = SqlTransactions::default();
        let now = Instant::now();
        for number in 0..OPEN_MAX {
            let other = SqlConnection {
                handle: number.to_string().into(),
                ..in_transaction()
            };
            transactions.record(None, Some(&other), now);
        }

        let last = in_transaction();
        transactions.record(None, Some(&last), now);
        transactions.record(Some(&last), None, now);
        assert!(transactions.state.lock().last_used.is_empty());
        assert!(transactions.is_any_open(now));
        assert!(!transactions.is_any_open(now + IDLE_MAX));
    }

    #[test]
    fn a_stopping_node_admits_only_the_rest_of_a_transaction() {
        let transactions = SqlTransactions::default();
        transactions.refuse_new();
        assert!(transactions.admit(None).is_err());
        assert!(transactions.admit(Some(&SqlConnection::default())).is_err());
        assert!(transactions.admit(Some(&in_transaction())).is_ok());
    }
}
