//! Finds anomalies in the bank's history, and in its data.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fmt;
use std::ops::RangeInclusive;
use std::time::Duration;

use super::cycles::find_cycle;
use super::history::{Books, Ending, Event, OPENING_BALANCE, Request, State};

/// The kinds of broken promises.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AnomalyKind {
    /// A valid request got an error that no fault explains, or a malformed answer.
    WrongAnswer,
    /// The balances of all accounts have the wrong sum.
    WrongTotal,
    /// Two transfers have written the same version of an account.
    LostUpdate,
    /// An account's state does not follow from its transfers.
    WrongBalance,
    /// No order of the transactions explains their answers, and keeps those in order that did not
    /// overlap.
    Cycle,
    /// Only one side of a transfer has happened.
    TornTransfer,
    /// A transfer has happened more than once.
    RepeatedTransfer,
    /// An acknowledged transfer has not happened.
    LostTransfer,
    /// A transfer has happened that was refused, or had not been sent.
    PhantomTransfer,
}

/// A broken promise.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Anomaly {
    /// What is wrong.
    pub kind: AnomalyKind,
    /// The requests that show it.
    pub evidence: String,
}

impl fmt::Display for Anomaly {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} in the bank: {}", self.kind, self.evidence)
    }
}

impl std::error::Error for Anomaly {}

fn require(
    holds: bool,
    kind: AnomalyKind,
    evidence: impl FnOnce() -> String,
) -> Result<(), Anomaly> {
    if holds {
        Ok(())
    } else {
        Err(Anomaly {
            kind,
            evidence: evidence(),
        })
    }
}

fn check_total(states: &[State], source: &dyn fmt::Display) -> Result<(), Anomaly> {
    let excess: i64 = states
        .iter()
        .map(|state| state.balance - OPENING_BALANCE)
        .sum();
    let shown = &states[..states.len().min(12)];
    require(excess == 0, AnomalyKind::WrongTotal, || {
        format!("the total is off by {excess} in {source}: {shown:?}")
    })
}

/// Checks that the answers are those of a bank with this many accounts, whose transactions are
/// strictly serializable.
///
/// # Errors
/// The first anomaly.
pub fn check_history(accounts: usize, events: &[Event]) -> Result<(), Anomaly> {
    for event in events {
        let is_sound = match (&event.ending, event.request) {
            (Ending::Wrong(_), _) => false,
            (Ending::Answered(states), Request::Transfer(_)) => states.len() == 2,
            (Ending::Answered(states), Request::Read(_)) => states.len() == 1,
            (Ending::Answered(states), Request::ReadAll) => states.len() == accounts,
            _ => true,
        };
        require(is_sound, AnomalyKind::WrongAnswer, || event.to_string())?;
        if let (Ending::Answered(states), Request::ReadAll) = (&event.ending, event.request) {
            check_total(states, event)?;
        }
    }
    check_versions(events)?;
    find_cycle(events).map_or(Ok(()), |evidence| {
        Err(Anomaly {
            kind: AnomalyKind::Cycle,
            evidence,
        })
    })
}

/// Checks that each version of an account has one writer, and one balance. A transfer also tells
/// the balance of the version before its own.
fn check_versions(events: &[Event]) -> Result<(), Anomaly> {
    let mut writers: BTreeMap<(usize, i64), &Event> = BTreeMap::new();
    let mut balances: BTreeMap<(usize, i64), (i64, &Event)> = BTreeMap::new();
    for event in events {
        let mut known = event.states();
        if let Request::Transfer(transfer) = event.request {
            for ((account, State { version, balance }), (_, amount)) in
                event.states().into_iter().zip(transfer.sides())
            {
                if let Some(other) = writers.insert((account, version), event) {
                    let evidence = format!(
                        "version {version} of account {account} is from {other}, and from {event}"
                    );
                    return Err(Anomaly {
                        kind: AnomalyKind::LostUpdate,
                        evidence,
                    });
                }
                known.push((
                    account,
                    State {
                        version: version - 1,
                        balance: balance - amount,
                    },
                ));
            }
        }
        for (account, State { version, balance }) in known {
            let what =
                || format!("version {version} of account {account} has {balance} by {event}");
            require(
                version > 0 || version == 0 && balance == OPENING_BALANCE,
                AnomalyKind::WrongBalance,
                what,
            )?;
            match balances.entry((account, version)) {
                Entry::Vacant(entry) => drop(entry.insert((balance, event))),
                Entry::Occupied(entry) => {
                    let (first, other) = *entry.get();
                    require(first == balance, AnomalyKind::WrongBalance, || {
                        format!("{}, and {first} by {other}", what())
                    })?;
                }
            }
        }
    }
    Ok(())
}

/// Checks that the books have the bank as it was at one moment in a range of times: each transfer
/// that was acknowledged before it, none that was refused or sent after it, and each other one once
/// or not at all.
///
/// # Errors
/// The first anomaly.
pub fn check_books(
    books: &Books,
    events: &[Event],
    moment: RangeInclusive<Duration>,
) -> Result<(), Anomaly> {
    let mut expected = vec![
        State {
            version: 0,
            balance: OPENING_BALANCE
        };
        books.states.len()
    ];
    let mut receipts = books.receipts.clone();
    for event in events {
        let Request::Transfer(transfer) = event.request else {
            continue;
        };
        let booked = transfer
            .sides()
            .map(|(account, _)| receipts.remove(&(transfer.id, account)).unwrap_or(0));
        let evidence = || format!("the two sides were booked {booked:?} times for {event}");
        require(
            booked.iter().all(|times| *times <= 1),
            AnomalyKind::RepeatedTransfer,
            evidence,
        )?;
        require(booked[0] == booked[1], AnomalyKind::TornTransfer, evidence)?;
        let has_happened = booked[0] == 1;
        let is_acknowledged = matches!(event.ending, Ending::Answered(_));
        let is_possible = (is_acknowledged || matches!(event.ending, Ending::Unknown(_)))
            && event.times.0 <= *moment.end();
        require(
            is_possible || !has_happened,
            AnomalyKind::PhantomTransfer,
            evidence,
        )?;
        require(
            has_happened || !is_acknowledged || event.times.1 >= *moment.start(),
            AnomalyKind::LostTransfer,
            evidence,
        )?;
        // An account cannot have a transfer without the earlier ones.
        for (account, state) in event.states() {
            let last = books.states[account].version;
            let evidence = || format!("account {account} has version {last}, and {}", evidence());
            require(
                has_happened == (state.version <= last),
                AnomalyKind::WrongBalance,
                evidence,
            )?;
        }
        for (account, amount) in transfer.sides().into_iter().filter(|_| has_happened) {
            expected[account].version += 1;
            expected[account].balance += amount;
        }
    }
    require(receipts.is_empty(), AnomalyKind::PhantomTransfer, || {
        format!("nobody has asked for {receipts:?}")
    })?;
    check_total(&books.states, &"the books")?;
    for (account, (found, expected)) in books.states.iter().zip(expected).enumerate() {
        let evidence =
            || format!("account {account} has {found:?}, and its receipts give {expected:?}");
        require(*found == expected, AnomalyKind::WrongBalance, evidence)?;
    }
    Ok(())
}
