use cirrus_kv::{MemoryView, View as _};
use cirrus_proto::internal::v1::Table;

use super::*;
use crate::restore::cut::outstanding_writes;
use crate::transactions::examples::{ADA, BOB, Logs, cursor};

/// How many commands of a shard are loaded before the survey, are wanted, and are in the archive.
type Counts = (usize, usize, usize);

/// Restores as `ClusterRestore` does. Returns the last transaction that ada and bob have, and the
/// cut.
fn restore(logs: &Logs, counts: [Counts; 2]) -> ([u64; 2], Cut) {
    let mut survey = Survey::default();
    let before = |shard_id, count| ChangeAddress {
        shard_id,
        index: count as u64 + 1,
        number: 0,
    };
    for (shard_id, (loaded, wanted, archived)) in (1..).zip(counts) {
        let mut ledger = Ledger::default();
        let mut needs = Needs::default();
        let mut loaded_ms = 0;
        for command in logs.commands(shard_id).take(loaded) {
            ledger.apply(command.effects).unwrap();
            needs
                .add_commits(command.effects, None)
                .and(needs.add_unlock(&command, None))
                .unwrap();
            loaded_ms = command.at_ms;
        }
        survey.add_loaded(&cursor(shard_id), loaded_ms, &ledger, needs);
        for command in logs.commands(shard_id).take(archived).skip(loaded) {
            survey
                .add(&command, cursor(shard_id).slots, &mut ledger)
                .unwrap();
        }
        survey.wanted.set_before(before(shard_id, wanted));
        survey.add_end(before(shard_id, archived), &ledger);
    }
    let cut = survey.cut();
    let mut data = MemoryView::new();
    let ledgers = [1, 2].map(|shard_id| {
        let mut ledger = Ledger::default();
        for command in logs
            .commands(shard_id)
            .filter(|command| cut.ends.include(command.address))
        {
            ledger.apply(command.effects).unwrap();
            data.apply(command.effects);
        }
        ledger
    });
    let shards = [
        (cursor(1).slots.unwrap(), &ledgers[0]),
        (cursor(2).slots.unwrap(), &ledgers[1]),
    ];
    outstanding_writes(&shards)
        .into_iter()
        .for_each(|(_, write)| data.apply(std::slice::from_ref(write)));
    let last = |user: &str| {
        data.get(Table::Data, user.as_bytes())
            .unwrap()
            .map_or(0, |id| u64::from(id[0] - b'0'))
    };
    ([last(ADA), last(BOB)], cut)
}

/// Three transfers, so each shard has six commands. The shards' clocks are ahead by these times,
/// and neither follows the other.
fn transfers([home_ms, other_ms]: [u64; 2]) -> Logs {
    let mut logs = Logs::default();
    for id in 1..=3 {
        logs.transfer(
            id,
            [other_ms + 1, home_ms + 2, other_ms + 3, home_ms + 4].map(|at_ms| at_ms + 10 * id),
        );
    }
    logs
}

fn all_counts() -> impl Iterator<Item = [Counts; 2]> {
    let of_one = || {
        (0..=6).flat_map(|archived| {
            (0..=archived)
                .flat_map(move |wanted| (0..=wanted).map(move |loaded| (loaded, wanted, archived)))
        })
    };
    of_one().flat_map(move |home| of_one().map(move |other| [home, other]))
}

#[test]
fn every_cut_is_whole_whatever_the_clocks_and_the_archives_ends() {
    for ahead_ms in [[0, 0], [86_400_000, 0], [0, 86_400_000]] {
        let logs = transfers(ahead_ms);
        for counts in all_counts().filter(|[home, other]| home.0 + other.0 == 0) {
            let ([ada, bob], cut) = restore(&logs, counts);
            assert!(
                ada == bob && cut.torn.is_empty(),
                "{ahead_ms:?} {counts:?}: {ada} {bob} {cut:?}"
            );
        }
    }
}

#[test]
fn whatever_is_loaded_already_the_result_is_whole_or_says_that_it_is_not() {
    for ahead_ms in [[0, 0], [86_400_000, 0], [0, 86_400_000]] {
        let logs = transfers(ahead_ms);
        for counts in all_counts() {
            let ([ada, bob], cut) = restore(&logs, counts);
            assert!(
                ada == bob || !cut.torn.is_empty(),
                "{ahead_ms:?} {counts:?}: {ada} {bob} {cut:?}"
            );
            let is_all_archived = counts.iter().all(|(.., archived)| *archived == 6);
            assert!(
                !is_all_archived || cut.torn.is_empty(),
                "{ahead_ms:?} {counts:?}: {cut:?}"
            );
        }
    }
}

#[test]
fn a_cut_at_one_time_stays_where_it_is_and_has_what_was_committed() {
    let logs = transfers([0, 0]);
    for at_ms in 0..40 {
        let wanted = [1, 2].map(|shard_id| {
            logs.commands(shard_id)
                .filter(|command| command.at_ms <= at_ms)
                .count()
        });
        let (last, cut) = restore(&logs, wanted.map(|wanted| (0, wanted, 6)));
        assert_eq!(
            (last, cut.complete_until_ms),
            ([at_ms.saturating_sub(2) / 10; 2], u64::MAX),
            "at {at_ms}"
        );
    }
}

#[test]
fn a_step_in_a_new_shard_brings_the_split_along() {
    let mut survey = Survey::default();
    let at = |shard_id, index| ChangeAddress {
        shard_id,
        index,
        number: 0,
    };
    survey.add_split(
        at(2, 5),
        &LogCursor {
            shard_id: 3,
            index: 5,
            ..LogCursor::default()
        },
    );
    survey.splits.push(Dependency {
        transaction_id: 7,
        effect: None,
        cause: Some(at(3, 8)),
    });
    survey.wanted.set_before(at(2, 3));
    [at(2, 9), at(3, 9)]
        .into_iter()
        .for_each(|end| survey.add_end(end, &Ledger::default()));
    let ends = survey.cut().ends;
    assert_eq!(
        [at(2, 5), at(2, 6), at(3, 8)].map(|address| ends.include(address)),
        [true, false, true]
    );
}
