//! Decides who the partners of a restore are: the users who would keep their part of a transaction
//! that is undone for somebody else.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use cirrus_proto::v1::{ChangeAddress, Moment, Partner};

/// What a transaction has written to one user.
#[derive(Clone, Debug)]
pub(super) struct Part {
    pub(super) user: Bytes,
    pub(super) address: ChangeAddress,
    pub(super) at_ms: u64,
    pub(super) committed_at_ms: u64,
}

impl Part {
    /// Whether the user goes back to before this part.
    pub(super) fn is_undone(&self, moments: &BTreeMap<Bytes, Moment>) -> bool {
        moments
            .get(&self.user)
            .is_some_and(|moment| self.is_after(moment))
    }

    fn is_after(&self, moment: &Moment) -> bool {
        !moment.includes_commit(self.address, self.at_ms, self.committed_at_ms)
    }

    /// A user's log goes on in a new shard with the next index, so this orders one user's parts.
    fn place(&self) -> (u64, u32) {
        (self.address.index, self.address.number)
    }
}

/// A part that is not known to be undone.
struct RemainingPart<'p> {
    part: &'p Part,
    /// The position of its transaction in the list of all.
    transaction: usize,
}

/// A partner's parts of the transactions that are undone.
struct Involvement<'p> {
    first_part: &'p Part,
    transaction_count: u64,
}

/// Returns the partners of users who go back to these moments, by name. Such a user is a partner,
/// too, if the moment is too late. If `is_transitive`, the partners go back as well, which undoes
/// further transactions.
pub(super) fn find_partners(
    moments: &BTreeMap<Bytes, Moment>,
    transactions: &[Vec<Part>],
    is_transitive: bool,
) -> Vec<Partner> {
    // The undone transactions whose other parts have yet to be looked at.
    let mut pending = Vec::new();
    for (transaction, parts) in transactions.iter().enumerate() {
        if parts.iter().any(|part| part.is_undone(moments)) {
            pending.push(transaction);
        }
    }
    let mut undone = BTreeSet::from_iter(pending.clone());
    let mut remaining = remaining_parts(moments, transactions);

    let mut partners: BTreeMap<&Bytes, Involvement<'_>> = BTreeMap::new();
    while let Some(transaction) = pending.pop() {
        for part in &transactions[transaction] {
            if part.is_undone(moments) {
                continue;
            }

            let involvement = partners.entry(&part.user).or_insert(Involvement {
                first_part: part,
                transaction_count: 0,
            });
            if part.place() < involvement.first_part.place() {
                involvement.first_part = part;
            }
            involvement.transaction_count += 1;

            // The partner goes back to before this part, which undoes all its later ones.
            if is_transitive && let Some(parts) = remaining.get_mut(&part.user) {
                let earlier_count =
                    parts.partition_point(|other| other.part.place() < part.place());
                for later in parts.drain(earlier_count..) {
                    let is_new = undone.insert(later.transaction);
                    if is_new {
                        pending.push(later.transaction);
                    }
                }
            }
        }
    }

    partners.into_values().map(describe_partner).collect()
}

/// Returns each user's parts that these moments do not undo, in the order of the user's log.
fn remaining_parts<'p>(
    moments: &BTreeMap<Bytes, Moment>,
    transactions: &'p [Vec<Part>],
) -> BTreeMap<&'p Bytes, Vec<RemainingPart<'p>>> {
    let mut by_user: BTreeMap<&Bytes, Vec<RemainingPart<'p>>> = BTreeMap::new();
    for (transaction, parts) in transactions.iter().enumerate() {
        for part in parts {
            if !part.is_undone(moments) {
                let of_user = by_user.entry(&part.user).or_default();
                of_user.push(RemainingPart { part, transaction });
            }
        }
    }

    for parts in by_user.values_mut() {
        parts.sort_by_key(|remaining| remaining.part.place());
    }
    by_user
}

fn describe_partner(involvement: Involvement<'_>) -> Partner {
    let first = involvement.first_part;
    Partner {
        user: first.user.clone(),
        transaction_count: involvement.transaction_count,
        moment: Some(Moment::just_before(first.address, first.at_ms)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first user's shard commits at this time, and the other one applies its part 5 ms later.
    /// An entry's index is its time.
    fn transfer(from: &'static str, to: &'static str, committed_at_ms: u64) -> Vec<Part> {
        let part = |user: &'static str, at_ms| {
            let address = ChangeAddress {
                shard_id: user.as_bytes()[0].into(),
                index: at_ms,
                number: 0,
            };
            Part {
                user: user.into(),
                address,
                at_ms,
                committed_at_ms,
            }
        };
        vec![part(from, committed_at_ms), part(to, committed_at_ms + 5)]
    }

    /// Returns each partner with its number of transactions, and the time of its first part.
    fn partners(moments: &[(&'static str, u64)], is_transitive: bool) -> Vec<String> {
        let transactions = [
            transfer("bob", "dan", 10),
            transfer("ada", "bob", 20),
            transfer("bob", "eve", 30),
            transfer("bob", "ada", 40),
            transfer("eve", "fay", 50),
            transfer("dan", "gus", 60),
        ];
        let moments = moments
            .iter()
            .map(|(user, at_ms)| (Bytes::from(*user), Moment::at(*at_ms)))
            .collect();
        let text = |one: Partner| {
            format!(
                "{} {} {}",
                one.user.escape_ascii(),
                one.transaction_count,
                one.moment.unwrap().at_ms + 1
            )
        };
        find_partners(&moments, &transactions, is_transitive)
            .into_iter()
            .map(text)
            .collect()
    }

    #[test]
    fn partners_are_those_who_keep_a_part_of_an_undone_transaction() {
        assert_eq!(partners(&[("ada", 15)], false), ["bob 2 25"]);
        assert_eq!(
            partners(&[("ada", 42)], false),
            [""; 0],
            "her last part counts from its commit on"
        );
        assert_eq!(
            partners(&[("ada", 15), ("bob", 35)], false),
            ["bob 1 25"],
            "named, but with a later moment"
        );
    }

    #[test]
    fn taking_partners_along_undoes_their_later_transactions_and_no_earlier_ones() {
        assert_eq!(
            partners(&[("ada", 15)], true),
            ["bob 3 25", "eve 2 35", "fay 1 55"]
        );
        assert_eq!(partners(&[("ada", 35)], true), ["bob 1 40"]);
    }
}
