//! The checker of the bank accepts strictly serializable histories, and finds each kind of anomaly.
#![allow(clippy::unwrap_used)]

use std::time::Duration;

use cirrus_tests::bank::checker::{AnomalyKind, check_books, check_history};
use cirrus_tests::bank::history::{
    Books, Ending, Event, OPENING_BALANCE, Request, State, Transfer,
};

const ACCOUNTS: usize = 4;

/// Takes versions, each with the difference between its balance and the opening one.
fn states(states: &[(i64, i64)]) -> Vec<State> {
    states
        .iter()
        .map(|(version, gain)| State {
            version: *version,
            balance: OPENING_BALANCE + gain,
        })
        .collect()
}

fn event(ticks: (u64, u64), request: Request, answer: &[(i64, i64)]) -> Event {
    let times = (Duration::from_secs(ticks.0), Duration::from_secs(ticks.1));
    Event {
        request,
        ticks,
        times,
        ending: Ending::Answered(states(answer)),
    }
}

/// A transfer of 10, whose id is its first tick.
fn transfer(ticks: (u64, u64), from: usize, to: usize, answer: [(i64, i64); 2]) -> Event {
    event(
        ticks,
        Request::Transfer(Transfer {
            id: ticks.0,
            from,
            to,
            amount: 10,
        }),
        &answer,
    )
}

fn read(ticks: (u64, u64), account: usize, answer: (i64, i64)) -> Event {
    event(ticks, Request::Read(account), &[answer])
}

fn first(ticks: (u64, u64)) -> Event {
    transfer(ticks, 0, 1, [(1, -10), (1, 10)])
}

fn anomaly(events: &[Event]) -> Option<AnomalyKind> {
    check_history(ACCOUNTS, events)
        .err()
        .map(|anomaly| anomaly.kind)
}

/// Checks that there is a cycle with edges of all these kinds.
fn assert_cycle(events: &[Event], edges: &[&str]) {
    let found = check_history(ACCOUNTS, events).unwrap_err();
    assert!(
        found.kind == AnomalyKind::Cycle && edges.iter().all(|edge| found.evidence.contains(edge)),
        "{found}"
    );
}

#[test]
fn overlapping_requests_may_take_effect_in_any_order() {
    let unknown = Event {
        ending: Ending::Unknown(String::new()),
        ..transfer((5, 6), 2, 0, [(0, 0); 2])
    };
    let events = [
        transfer((1, 9), 1, 2, [(2, 0), (1, 10)]),
        first((2, 10)),
        read((3, 4), 1, (1, 10)),
        unknown,
        read((7, 8), 2, (0, 0)),
        event(
            (11, 12),
            Request::ReadAll,
            &[(1, -10), (2, 0), (1, 10), (0, 0)],
        ),
        read((13, 14), 0, (2, 0)),
    ];
    assert_eq!(anomaly(&events), None);
}

#[test]
fn half_a_transfer_in_a_reading_is_a_wrong_total() {
    let reading = event(
        (2, 3),
        Request::ReadAll,
        &[(1, -10), (0, 0), (0, 0), (0, 0)],
    );
    assert_eq!(
        anomaly(&[first((1, 4)), reading]),
        Some(AnomalyKind::WrongTotal)
    );
}

#[test]
fn two_writers_of_one_version_are_a_lost_update() {
    assert_eq!(
        anomaly(&[first((1, 3)), transfer((2, 4), 2, 1, [(1, -10), (1, 10)])]),
        Some(AnomalyKind::LostUpdate)
    );
}

#[test]
fn a_balance_must_follow_from_the_one_before() {
    let second = transfer((3, 4), 2, 1, [(1, -10), (2, 10)]);
    assert_eq!(
        anomaly(&[first((1, 2)), second]),
        Some(AnomalyKind::WrongBalance)
    );
    assert_eq!(
        anomaly(&[read((1, 2), 0, (0, 5))]),
        Some(AnomalyKind::WrongBalance)
    );
}

#[test]
fn an_error_without_a_fault_and_a_partial_reading_are_wrong_answers() {
    assert_eq!(
        anomaly(&[Event {
            ending: Ending::Wrong(String::new()),
            ..first((1, 2))
        }]),
        Some(AnomalyKind::WrongAnswer)
    );
    assert_eq!(
        anomaly(&[event((1, 2), Request::ReadAll, &[(0, 0); 3])]),
        Some(AnomalyKind::WrongAnswer)
    );
}

#[test]
fn writes_in_opposite_orders_are_a_cycle() {
    let events = [
        transfer((1, 3), 0, 1, [(1, -10), (2, 20)]),
        transfer((2, 4), 0, 1, [(2, -20), (1, 10)]),
    ];
    assert_cycle(&events, &["ww of account 0", "ww of account 1"]);
}

#[test]
fn two_readings_that_each_miss_another_transfer_are_a_cycle() {
    let events = [
        first((1, 5)),
        transfer((2, 6), 2, 3, [(1, -10), (1, 10)]),
        event(
            (3, 7),
            Request::ReadAll,
            &[(1, -10), (1, 10), (0, 0), (0, 0)],
        ),
        event(
            (4, 8),
            Request::ReadAll,
            &[(0, 0), (0, 0), (1, -10), (1, 10)],
        ),
    ];
    assert_cycle(&events, &["(wr of", "(rw of"]);
}

#[test]
fn a_read_that_misses_an_acknowledged_transfer_is_a_cycle() {
    assert_cycle(
        &[first((1, 2)), read((3, 4), 1, (0, 0))],
        &["in real time", "rw of account 1"],
    );
}

#[test]
fn a_read_that_misses_what_an_earlier_read_has_seen_is_a_cycle() {
    assert_cycle(
        &[
            first((1, 6)),
            read((2, 3), 0, (1, -10)),
            read((4, 5), 1, (0, 0)),
        ],
        &["wr of account 0", "in real time"],
    );
    // The writer of this version has got no answer.
    assert_cycle(
        &[read((1, 2), 0, (1, -10)), read((3, 4), 0, (0, 0))],
        &["rr of account 0", "in real time"],
    );
}

#[test]
fn the_books_have_each_transfer_as_often_as_its_ending_and_the_moment_allow() {
    use AnomalyKind::{
        LostTransfer, PhantomTransfer, RepeatedTransfer, TornTransfer, WrongBalance, WrongTotal,
    };
    let before = [(0, 0); 2];
    let after = [(1, -10), (1, 10)];
    let answered = Ending::Answered(states(&after));
    let unknown = Ending::Unknown(String::new());
    let refused = Ending::Refused(String::new());
    // The transfer lasts from second 2 to second 4.
    for (ending, second, booked, found, expected) in [
        (&answered, 9, [1, 1], after, None),
        (&answered, 3, [1, 1], after, None),
        (&answered, 3, [0, 0], before, None),
        (&unknown, 9, [1, 1], after, None),
        (&unknown, 9, [0, 0], before, None),
        (&refused, 9, [0, 0], before, None),
        (&answered, 9, [0, 0], before, Some(LostTransfer)),
        (&answered, 1, [1, 1], after, Some(PhantomTransfer)),
        (&refused, 9, [1, 1], after, Some(PhantomTransfer)),
        (&unknown, 9, [1, 0], [(1, -10), (0, 0)], Some(TornTransfer)),
        (
            &answered,
            9,
            [2, 2],
            [(2, -20), (2, 20)],
            Some(RepeatedTransfer),
        ),
        (&answered, 9, [1, 1], [(1, -10), (1, 11)], Some(WrongTotal)),
        (&answered, 9, [1, 1], before, Some(WrongBalance)),
        (&unknown, 9, [1, 1], [(2, -20), (2, 20)], Some(WrongBalance)),
    ] {
        let receipts = [((2, 0), booked[0]), ((2, 1), booked[1])]
            .into_iter()
            .filter(|(_, times)| *times > 0)
            .collect();
        let books = Books {
            states: states(&found),
            receipts,
        };
        let moment = Duration::from_secs(second);
        let checked = check_books(
            &books,
            &[Event {
                ending: ending.clone(),
                ..first((2, 4))
            }],
            moment..=moment,
        );
        assert_eq!(
            checked.err().map(|anomaly| anomaly.kind),
            expected,
            "{ending:?} at second {second}: {books:?}"
        );
    }
    let unasked = Books {
        states: states(&after),
        receipts: [((2, 0), 1), ((2, 1), 1)].into(),
    };
    assert_eq!(
        check_books(&unasked, &[], Duration::MAX..=Duration::MAX)
            .unwrap_err()
            .kind,
        PhantomTransfer
    );
}
