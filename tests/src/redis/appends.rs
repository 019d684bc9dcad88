//! Transactions that append to lists and read their lengths, and a check that they are strictly
//! serializable.
//!
//! Each element is unique, so the final lists show what took effect, and each length names one
//! state of its list. The check replays the transactions, and fails if none can come next. Each
//! list is in another database, so many transactions span shards.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, bail, ensure};
use cirrus_redis_commands::Reply;
use parking_lot::Mutex;

use super::{RedisClient, show};

const LISTS: usize = 3;
/// A few elements fill a page.
const ELEMENT_BYTES: usize = 300;

#[derive(Clone, Debug)]
struct Transaction {
    /// Its lists, and whether it appends to each.
    steps: Vec<(usize, bool)>,
    /// The lengths before it; `None` without an answer.
    seen: Option<Vec<usize>>,
    was_refused: bool,
    /// The number of the first transaction that began after its answer.
    precedes: usize,
}

/// The history of all clients. A transaction's number is also its element.
#[derive(Default)]
pub struct Appends(Mutex<Vec<Transaction>>);

impl Appends {
    /// Runs a transaction that `choice`, any random number, determines. Fails if the connection
    /// breaks.
    pub async fn run_one(&self, client: &mut RedisClient, choice: u64) -> Result<()> {
        let steps = Vec::from_iter((0..=(choice >> 8 & 1) as usize).map(|step| {
            (
                ((choice >> 9) as usize + step) % LISTS,
                choice >> (2 * step) & 3 != 0,
            )
        }));
        let number = {
            let mut all = self.0.lock();
            all.push(Transaction {
                steps: steps.clone(),
                seen: None,
                was_refused: false,
                precedes: usize::MAX,
            });
            all.len() - 1
        };
        let command = |(list, appends): &(usize, bool)| match appends {
            true => format!("SELECT {list}\nRPUSH appends {number:0ELEMENT_BYTES$}\n"),
            false => format!("SELECT {list}\nLLEN appends\n"),
        };
        let reply = client
            .call(&format!(
                "SELECT {}\nMULTI\n{}EXEC",
                steps[0].0,
                String::from_iter(steps.iter().map(command))
            ))
            .await?;
        let lengths = reply.elements().iter().filter_map(|one| {
            if let Reply::Integer(length) = one {
                Some(*length as usize)
            } else {
                None
            }
        });
        let seen = lengths
            .zip(&steps)
            .map(|(length, (_, appends))| length - usize::from(*appends))
            .collect();
        let mut all = self.0.lock();
        let was_refused = matches!(reply, Reply::Error(_));
        all[number] = Transaction {
            steps,
            seen: (!was_refused).then_some(seen),
            was_refused,
            precedes: all.len(),
        };
        Ok(())
    }

    /// Reads all lists at once.
    pub async fn read_lists(client: &mut RedisClient) -> Result<Vec<Vec<usize>>> {
        let reply = client
            .call(&format!(
                "MULTI\n{}EXEC",
                String::from_iter(
                    (0..LISTS).map(|list| format!("SELECT {list}\nLRANGE appends 0 -1\n"))
                )
            ))
            .await?;
        ensure!(reply.elements().len() == 2 * LISTS, "{reply:?}");
        reply
            .elements()
            .chunks(2)
            .map(|pair| {
                pair[1]
                    .elements()
                    .iter()
                    .map(|element| Ok(show(element).parse()?))
                    .collect()
            })
            .collect()
    }

    /// Checks the history against the final lists.
    pub fn check(&self, lists: &[Vec<usize>]) -> Result<()> {
        // Each with its lists, their lengths before it, and whether it appends.
        let all = self.0.lock();
        let mut open = Vec::<(usize, Vec<(usize, usize, bool)>)>::new();
        for (number, transaction) in all.iter().enumerate() {
            let position = |list: usize| lists[list].iter().position(|element| *element == number);
            if transaction.seen.is_none() && (0..LISTS).all(|list| position(list).is_none()) {
                continue;
            }
            ensure!(
                !transaction.was_refused,
                "transaction {number} was refused, and has left a trace"
            );
            let mut steps = Vec::new();
            for (step, &(list, appends)) in transaction.steps.iter().enumerate() {
                match (
                    appends,
                    transaction.seen.as_ref().map(|seen| seen[step]),
                    position(list),
                ) {
                    (false, seen, _) => steps.extend(seen.map(|seen| (list, seen, false))),
                    (true, seen, Some(at)) if seen.is_none_or(|seen| seen == at) => {
                        steps.push((list, at, true))
                    }
                    (true, _, at) => {
                        bail!("transaction {number}, {transaction:?}, is at {at:?} in list {list}")
                    }
                }
            }
            open.push((number, steps));
        }
        let mut lengths = [0; LISTS];
        let mut observers = BTreeMap::<_, usize>::new();
        open.iter()
            .flat_map(|(_, steps)| steps)
            .for_each(|(list, length, _)| *observers.entry((*list, *length)).or_default() += 1);
        while let Some(too_late) = open.iter().map(|(number, _)| all[*number].precedes).min() {
            let fits = |&(list, length, appends): &(usize, usize, bool)| {
                lengths[list] == length && (!appends || observers[&(list, length)] == 1)
            };
            let next = open
                .iter()
                .position(|(number, steps)| *number < too_late && steps.iter().all(fits));
            let next = next.with_context(|| {
                format!(
                    "at the lengths {lengths:?}, none of {:?} can come next",
                    &open[..open.len().min(20)]
                )
            })?;
            for (list, length, appends) in open.remove(next).1 {
                lengths[list] += usize::from(appends);
                observers
                    .entry((list, length))
                    .and_modify(|count| *count -= 1);
            }
        }
        ensure!(
            lists.iter().map(Vec::len).eq(lengths),
            "an element was appended twice"
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_check_finds_lost_and_repeated_appends_and_stale_and_torn_reads() {
        let check = |seen: [usize; 2], precedes, first: &[usize]| {
            let of = |appends, seen, precedes| Transaction {
                steps: vec![(0, appends), (1, appends)],
                seen: Some(seen),
                was_refused: false,
                precedes,
            };
            Appends(vec![of(true, vec![0, 0], precedes), of(false, seen.into(), 2)].into())
                .check(&[first.into(), vec![0], vec![]])
                .is_ok()
        };
        assert!(check([1, 1], 1, &[0]) && check([0, 0], 2, &[0]));
        assert_eq!(
            [
                check([1, 1], 1, &[]),
                check([1, 1], 1, &[0, 0]),
                check([0, 0], 1, &[0]),
                check([1, 0], 2, &[0])
            ],
            [false; 4]
        );
    }
}
