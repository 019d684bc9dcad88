//! A bank: clients move money between accounts in different shards, and read them. It shows whether
//! transactions are atomic, strictly serializable, and take effect once.
//!
//! Each account belongs to a user of its own. Even accounts are keys, and odd ones are SQLite
//! databases. An account counts its transfers, so every answer tells which
//! [version](history::State) of the account it has seen or written. A transfer also leaves a
//! receipt with both users, which tells in the end whether a transfer of unknown outcome has
//! happened.
//!
//! | file | holds |
//! | --- | --- |
//! | this one | the clients |
//! | `accounts` | their requests |
//! | [`history`] | what they saw |
//! | [`checker`] | the invariants |
//! | `cycles` | the search for transactions that each precede the other |

mod accounts;
pub mod checker;
mod cycles;
pub mod history;

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use cirrus_client::{Advice, Client, ClientError, Reason};
use futures::{StreamExt as _, TryStreamExt as _};
use rand::seq::IndexedRandom as _;
use tokio::task::JoinSet;

use self::accounts::{AT_ONCE, Accounts, Method};
use self::history::{Ending, Recorder, Request, Transfer};
use crate::wait::{PATIENCE, eventually};

pub use self::accounts::{LIBRARY_NAME, key_of};

/// The size of a bank, and of its load.
#[derive(Clone, Copy, Debug)]
pub struct Bank {
    /// At least 2.
    pub accounts: usize,
    /// Each has one request in flight.
    pub clients: usize,
    /// The longest pause between the requests of a client.
    pub pause_max: Duration,
}

/// A bank with its clients. Dropping it stops them.
pub struct RunningBank {
    bank: Bank,
    accounts: Accounts,
    recorder: Arc<Recorder>,
    is_stopped: Arc<AtomicBool>,
    tasks: JoinSet<()>,
}

impl Bank {
    /// Uploads the library, opens the accounts, and starts the clients. `client` must use request
    /// ids.
    ///
    /// # Errors
    /// If a step still fails after [`PATIENCE`].
    pub async fn start(self, client: &Client) -> Result<RunningBank> {
        let accounts = Accounts::new(client.clone(), self.accounts);
        eventually("the bank's library is uploaded", async || {
            Ok(accounts.upload().await?)
        })
        .await?;
        let open = async |account| {
            eventually("an account is open", async || {
                Ok(accounts.open(account).await?)
            })
            .await
        };
        futures::stream::iter(0..self.accounts)
            .map(open)
            .buffered(AT_ONCE)
            .try_collect::<()>()
            .await?;
        let recorder = Arc::new(Recorder::default());
        let is_stopped = Arc::new(AtomicBool::new(false));
        let mut tasks = JoinSet::new();
        for _ in 0..self.clients {
            tasks.spawn(self.serve(accounts.clone(), recorder.clone(), is_stopped.clone()));
        }
        Ok(RunningBank {
            bank: self,
            accounts,
            recorder,
            is_stopped,
            tasks,
        })
    }

    async fn serve(self, accounts: Accounts, recorder: Arc<Recorder>, is_stopped: Arc<AtomicBool>) {
        while !is_stopped.load(Ordering::Relaxed) {
            let mut pause = self.pause_max.mul_f64(rand::random());
            if !self.send_any(&accounts, &recorder).await {
                pause = pause.max(Duration::from_millis(20));
            }
            tokio::time::sleep(pause).await;
        }
    }

    /// Sends a random request, and records it. Returns whether it has succeeded.
    async fn send_any(self, accounts: &Accounts, recorder: &Recorder) -> bool {
        let from = rand::random_range(0..self.accounts);
        // A reading of all accounts holds all transfers up, so the larger the bank, the rarer it
        // is.
        if rand::random_range(0..self.accounts.max(10)) == 0 {
            let invocation = recorder.invoke(Request::ReadAll);
            let scans = rand::random();
            return recorder.finish(
                invocation,
                ending(accounts.read_all(from, scans).await.map(Some)),
            );
        }
        if rand::random_ratio(2, 5) {
            let invocation = recorder.invoke(Request::Read(from));
            return recorder.finish(
                invocation,
                ending(accounts.read(from).await.map(|state| Some(vec![state]))),
            );
        }
        let to = (from + rand::random_range(1..self.accounts)) % self.accounts;
        let method = Method::between(from, to)
            .choose(&mut rand::rng())
            .copied()
            .unwrap_or(Method::Call);
        let transfer = Transfer {
            id: recorder.new_id(),
            from,
            to,
            amount: rand::random_range(1..=100),
        };
        let invocation = recorder.invoke(Request::Transfer(transfer));
        recorder.finish(
            invocation,
            ending(accounts.transfer(transfer, method).await),
        )
    }
}

/// `None` stands for a transfer whose comparisons have failed.
fn ending(answer: Result<Option<Vec<i64>>>) -> Ending {
    let error = match answer {
        Ok(Some(numbers)) => {
            return Ending::Answered(numbers.into_iter().map(Into::into).collect());
        }
        Ok(None) => return Ending::Declined,
        Err(error) => error,
    };
    let text = format!("{error:#}");
    match error.downcast_ref::<ClientError>() {
        Some(error) if error.outcome_unknown => Ending::Unknown(text),
        Some(error) if is_transient(error) => Ending::Refused(text),
        _ => Ending::Wrong(text),
    }
}

/// Whether a fault or a busy machine explains an error. All of the bank's requests are valid.
fn is_transient(error: &ClientError) -> bool {
    error
        .failure
        .as_ref()
        .is_none_or(|failure| match failure.reason {
            Reason::RequestIdExpired
            | Reason::CallTimeout
            | Reason::SqlTimeout
            | Reason::Internal => true,
            _ => !matches!(failure.advice(), Advice::FixRequest | Advice::Report),
        })
}

impl RunningBank {
    /// Returns the recorder, which has all requests that have ended.
    pub fn recorder(&self) -> &Arc<Recorder> {
        &self.recorder
    }

    /// Waits until `count` more transfers are acknowledged.
    ///
    /// # Errors
    /// After [`PATIENCE`].
    pub async fn wait_for_transfers(&self, count: usize) -> Result<()> {
        let before = self.recorder.counts().transfers;
        eventually("transfers are made", async || {
            let counts = self.recorder.counts();
            ensure!(
                counts.transfers >= before + count,
                "{} of {count}: {counts:?}",
                counts.transfers - before
            );
            Ok(())
        })
        .await
    }

    /// Lets every client finish its request.
    ///
    /// # Errors
    /// If a client has panicked.
    pub async fn stop(&mut self) -> Result<()> {
        self.is_stopped.store(true, Ordering::Relaxed);
        while let Some(ended) = self.tasks.join_next().await {
            ended?;
        }
        Ok(())
    }

    /// Stops the clients, reads all accounts once more in each way, and checks the history against
    /// itself and the cluster's data.
    ///
    /// # Errors
    /// The first anomaly; or if the accounts cannot be read within [`PATIENCE`].
    pub async fn check(&mut self) -> Result<()> {
        self.stop().await?;
        checker::check_history(self.bank.accounts, &self.recorder.events())?;
        let patient = Accounts::new(
            self.accounts.client().with_timeout(PATIENCE),
            self.bank.accounts,
        );
        for scans in [false, true] {
            eventually("all accounts are read at once", async || {
                let invocation = self.recorder.invoke(Request::ReadAll);
                let ending = ending(patient.read_all(0, scans).await.map(Some));
                ensure!(
                    self.recorder.finish(invocation, ending.clone()),
                    "{ending:?}"
                );
                Ok(())
            })
            .await?;
        }
        checker::check_history(self.bank.accounts, &self.recorder.events())?;
        self.check_moment(self.accounts.client(), Duration::MAX..=Duration::MAX)
            .await
    }

    /// Checks that a cluster, such as a restored one, has the bank as it was at one moment. The
    /// range has the earliest and the latest time of this moment, as in [`Recorder::elapsed`]. The
    /// clients must have stopped.
    ///
    /// # Errors
    /// The first anomaly; or if the accounts cannot be read within [`PATIENCE`].
    pub async fn check_moment(
        &self,
        client: &Client,
        moment: RangeInclusive<Duration>,
    ) -> Result<()> {
        let accounts = Accounts::new(client.clone(), self.bank.accounts);
        let books = eventually("the bank's books are read", async || {
            accounts.read_books().await
        })
        .await?;
        checker::check_books(&books, &self.recorder.events(), moment)
            .context("the bank's books are wrong")
    }
}
