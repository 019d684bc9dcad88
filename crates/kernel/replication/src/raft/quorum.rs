//! Counts votes, also while the membership changes and there are two sets of voters.

use std::collections::BTreeSet;

/// Whether more than half of every set of voters agrees.
pub(crate) fn is_quorum(voters: &[BTreeSet<u64>], agrees: impl Fn(&u64) -> bool) -> bool {
    let has_majority = |set: &BTreeSet<u64>| {
        let agreeing = set.iter().filter(|id| agrees(id)).count();
        agreeing > set.len() / 2
    };
    !voters.is_empty() && voters.iter().all(has_majority)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quorum_is_more_than_half_of_every_set() {
        type Case = (&'static [&'static [u64]], &'static [u64], bool);
        let cases: [Case; 8] = [
            (&[&[1]], &[1], true),
            (&[&[1, 2, 3]], &[1], false),
            (&[&[1, 2, 3]], &[1, 3], true),
            (&[&[1, 2, 3, 4]], &[1, 3], false),
            (&[&[1, 2, 3]], &[1, 7, 8], false),
            (&[&[1, 2, 3], &[3, 4, 5]], &[1, 2, 3], false),
            (&[&[1, 2, 3], &[3, 4, 5]], &[2, 3, 4], true),
            (&[], &[1], false),
        ];
        for (voters, confirmed, expected) in cases {
            let voters: Vec<BTreeSet<u64>> = voters
                .iter()
                .map(|set| set.iter().copied().collect())
                .collect();
            assert_eq!(
                is_quorum(&voters, |id| confirmed.contains(id)),
                expected,
                "{voters:?} {confirmed:?}"
            );
        }
    }
}
