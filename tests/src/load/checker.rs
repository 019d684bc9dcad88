//! Decides whether a history is linearizable. It is linearizable if every operation can be assigned
//! a moment between its invocation and its return, such that a single-threaded register that
//! executes the operations at these moments gives the same answers.
//!
//! The algorithm is Wing and Gong's search (1993) with Lowe's memoisation (2017). It tries every
//! operation that may come next, and remembers each pair of (operations done, state) that it has
//! reached. Keys are independent objects, so each key is checked separately (Herlihy and Wing's
//! locality).
//!
//! We wrote our own checker because the existing crates do not suit our histories. `todc-utils`
//! does not support operations of unknown outcome, copies a bit for each operation of the whole
//! history on every step, and answers only yes or no. `porcupine-rs` cannot leave out an operation
//! of unknown outcome, and tries it as early as any other operation. The faults in our tests leave
//! dozens of operations of unknown outcome on one key, and each would double the time of the
//! search. Our checker treats them as optional, and tries them last. Of two identical operations of
//! unknown outcome, only the one sent first is tried, because it can stand for both.
//!
//! Three more rules keep the search small without missing a legal order:
//! - If an operation may come next, its answer fits, and it changed nothing (a read or a refused
//!   compare-and-swap), then the search puts it next. Moving it forward cannot affect another
//!   operation.
//! - An operation of unknown outcome is not tried where it would change nothing. It may still be
//!   tried later.
//! - A branch is cut if the search has already reached the same state with the same answered
//!   operations and a subset of this branch's unknown operations. Every continuation of this branch
//!   was already possible at that earlier point.
//!
//! A search that exceeds its budget ends as [`Verdict::Undecided`], which fails a test.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::fmt::{self, Write as _};

use crate::history::{Event, History, Operation, Outcome};

/// Maximum number of steps in the search on one key. That many steps take half a minute.
const STEPS_MAX: u64 = 3_000_000;
/// How many comparisons of sets take as long as a step.
const COMPARISONS_PER_STEP: usize = 16;

/// The state of a register: its value, or `None` if it has none.
type Register = Option<i64>;

/// The result of a check.
#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    /// A legal order exists for every key.
    Linearizable,
    /// No legal order exists for this key.
    Violated(Violation),
    /// The search on this key ran out of steps. The explanation describes the longest legal order
    /// that it found.
    Undecided(Violation),
}

/// A key for which no legal order exists, or for which the search found none.
#[derive(PartialEq, Eq)]
pub struct Violation {
    /// The key.
    pub key: String,
    /// A readable explanation, with the end of the longest legal order and the operations that
    /// cannot follow it.
    pub explanation: String,
}

impl fmt::Debug for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "key {:?}: {}", self.key, self.explanation)
    }
}

/// Checks every key of a history.
pub fn check(history: &History) -> Verdict {
    let mut verdict = Verdict::Linearizable;
    for (key, events) in history {
        match check_key(events) {
            KeyVerdict::Linearizable => {}
            KeyVerdict::Violated(explanation) => {
                return Verdict::Violated(Violation {
                    key: key.clone(),
                    explanation,
                });
            }
            KeyVerdict::Undecided(explanation) => {
                // A later key may still prove a violation.
                verdict = Verdict::Undecided(Violation {
                    key: key.clone(),
                    explanation,
                });
            }
        }
    }
    verdict
}

/// Fails the test, with the explanation, unless the history is linearizable.
///
/// # Panics
/// If the history is not linearizable, or if the search ran out of steps.
pub fn assert_linearizable(history: &History) {
    match check(history) {
        Verdict::Linearizable => {}
        Verdict::Violated(violation) => panic!("the history is not linearizable\n{violation:?}"),
        Verdict::Undecided(longest) => {
            panic!("found no legal order within {STEPS_MAX} steps\n{longest:?}")
        }
    }
}

/// Executes an operation on a register. Returns its answer and the new state.
fn step(state: Register, operation: Operation) -> (Outcome, Register) {
    match operation {
        Operation::Get => (Outcome::Value(state), state),
        Operation::Put(value) => (Outcome::Stored, Some(value)),
        Operation::Delete => (Outcome::Deleted(state.is_some()), None),
        Operation::Cas { expected, new } if state == expected => (Outcome::Swapped, Some(new)),
        Operation::Cas { .. } => (Outcome::Found(state), state),
        Operation::Add(delta) => {
            let sum = state.unwrap_or(0) + delta;
            (Outcome::Sum(sum), Some(sum))
        }
    }
}

/// Whether an operation with this answer leaves the state unchanged, wherever it is placed in the
/// order. This is never true for a put, even if it stores the current value, because a put changes
/// the state if it is placed after a delete.
fn changes_nothing(answer: Outcome) -> bool {
    matches!(
        answer,
        Outcome::Value(_) | Outcome::Found(_) | Outcome::Deleted(false)
    )
}

enum KeyVerdict {
    Linearizable,
    Violated(String),
    Undecided(String),
}

/// A set of operations: all answered operations below index `low`, and the operations in the two
/// lists.
#[derive(Clone)]
struct Done {
    low: usize,
    /// Indices of answered operations above `low`, ascending.
    answered: Vec<usize>,
    /// Indices of operations of unknown outcome, ascending.
    unknown: Vec<usize>,
}

impl Done {
    fn with_answered(&self, index: usize) -> Done {
        let mut next = self.clone();
        if let Err(position) = next.answered.binary_search(&index) {
            next.answered.insert(position, index);
        }
        while next.answered.first() == Some(&next.low) {
            next.answered.remove(0);
            next.low += 1;
        }
        next
    }

    fn with_unknown(&self, index: usize) -> Done {
        let mut next = self.clone();
        if let Err(position) = next.unknown.binary_search(&index) {
            next.unknown.insert(position, index);
        }
        next
    }
}

/// The points that the search has reached. Each key of the map consists of a set of answered
/// operations and a state. Its value lists the sets of unknown operations with which the search
/// reached this point.
#[derive(Default)]
struct Seen(HashMap<(usize, Vec<usize>, Register), Vec<Vec<usize>>>);

impl Seen {
    /// Adds a point, unless the search has already reached one from which it could continue in the
    /// same ways. Also returns the number of points with which it was compared.
    fn add(&mut self, done: &Done, state: Register) -> (bool, usize) {
        match self.0.entry((done.low, done.answered.clone(), state)) {
            Entry::Vacant(entry) => {
                entry.insert(vec![done.unknown.clone()]);
                (true, 0)
            }
            Entry::Occupied(mut entry) => {
                let included = |used: &Vec<usize>| {
                    used.iter()
                        .all(|index| done.unknown.binary_search(index).is_ok())
                };
                let known = entry.get_mut();
                if let Some(position) = known.iter().position(included) {
                    return (false, position);
                }
                known.push(done.unknown.clone());
                (true, known.len())
            }
        }
    }
}

/// The operations on one key. Each list is ordered by invocation.
struct Operations<'h> {
    answered: Vec<(&'h Event, u64, Outcome)>,
    unknown: Vec<&'h Event>,
}

/// A point of the search: the operations done, the state after them, and the possible next points
/// that have not been tried yet.
struct Branch {
    done: Done,
    state: Register,
    untried: Vec<(Done, Register)>,
}

fn check_key(events: &[Event]) -> KeyVerdict {
    let mut operations = Operations {
        answered: Vec::new(),
        unknown: Vec::new(),
    };
    for event in events {
        match event.returned {
            Some((tick, outcome)) => operations.answered.push((event, tick, outcome)),
            // A read without an answer constrains nothing.
            None if event.operation == Operation::Get => {}
            None => operations.unknown.push(event),
        }
    }
    operations.answered.sort_by_key(|(event, ..)| event.invoked);
    operations.unknown.sort_by_key(|event| event.invoked);

    // In a dead end, the search would try all combinations of the unknown operations. Therefore
    // first look for an order with only a few of them in a row. Only the full search can prove a
    // violation.
    match (1..=3)
        .any(|in_row_max| matches!(search(&operations, in_row_max), KeyVerdict::Linearizable))
    {
        true => KeyVerdict::Linearizable,
        false => search(&operations, usize::MAX),
    }
}

/// Looks for a legal order with at most `in_row_max` consecutive operations of unknown outcome.
fn search(operations: &Operations<'_>, in_row_max: usize) -> KeyVerdict {
    let start = Done {
        low: 0,
        answered: Vec::new(),
        unknown: Vec::new(),
    };
    let mut seen = Seen::default();
    let mut path = vec![operations.branch(start, None)];
    let mut furthest = (path[0].done.clone(), path[0].state);
    let mut furthest_count = 0;
    let mut steps = 0;
    while let Some(branch) = path.last_mut() {
        let count = branch.done.low + branch.done.answered.len();
        if count == operations.answered.len() {
            return KeyVerdict::Linearizable;
        }
        if count > furthest_count {
            furthest = (branch.done.clone(), branch.state);
            furthest_count = count;
        }
        let Some((done, state)) = branch.untried.pop() else {
            path.pop();
            continue;
        };
        let is_in_row = |earlier: &&Branch| {
            earlier.done.low == done.low && earlier.done.answered == done.answered
        };
        if path.iter().rev().take_while(is_in_row).count() > in_row_max {
            continue;
        }
        let (is_new, compared) = seen.add(&done, state);
        steps += 1 + (compared / COMPARISONS_PER_STEP) as u64;
        if steps > STEPS_MAX {
            return KeyVerdict::Undecided(operations.explain(&furthest.0, furthest.1));
        }
        if is_new {
            path.push(operations.branch(done, state));
        }
    }
    KeyVerdict::Violated(operations.explain(&furthest.0, furthest.1))
}

impl Operations<'_> {
    /// Returns the answered operations that may come next: those that were invoked before any other
    /// open operation returned. An operation is open if it is not in `done` yet. Also returns the
    /// tick at which the first open operation returned. An operation that was invoked after this
    /// tick cannot come next.
    fn next_answered(&self, done: &Done) -> (Vec<usize>, u64) {
        let mut open = Vec::new();
        let mut first_return = u64::MAX;
        for (index, (event, returned, _)) in self.answered.iter().enumerate().skip(done.low) {
            if event.invoked > first_return {
                break;
            }
            if done.answered.binary_search(&index).is_err() {
                first_return = first_return.min(*returned);
                open.push(index);
            }
        }
        open.retain(|&index| self.answered[index].0.invoked < first_return);
        (open, first_return)
    }

    /// Creates a point of the search, and lists every operation that may follow. The most likely
    /// operation is last.
    fn branch(&self, done: Done, state: Register) -> Branch {
        let (mut open, first_return) = self.next_answered(&done);
        // The operation that returned first most likely also took effect first. It is last in the
        // list, because `untried` is a stack.
        open.sort_by_key(|&index| std::cmp::Reverse(self.answered[index].1));
        let mut fitting = Vec::new();
        for index in open {
            let (event, _, answer) = self.answered[index];
            let (outcome, after) = step(state, event.operation);
            if outcome != answer {
                continue;
            }
            if changes_nothing(answer) {
                let next = done.with_answered(index);
                return Branch {
                    done,
                    state,
                    untried: vec![(next, state)],
                };
            }
            fitting.push((done.with_answered(index), after));
        }
        let mut untried = Vec::new();
        let mut alike = HashSet::new();
        for (index, event) in self.unknown.iter().enumerate() {
            if event.invoked > first_return {
                break;
            }
            if done.unknown.binary_search(&index).is_ok() || !alike.insert(event.operation) {
                continue;
            }
            let (_, after) = step(state, event.operation);
            if after != state {
                untried.push((done.with_unknown(index), after));
            }
        }
        untried.reverse();
        untried.append(&mut fitting);
        Branch {
            done,
            state,
            untried,
        }
    }

    fn explain(&self, done: &Done, state: Register) -> String {
        let (open, _) = self.next_answered(done);
        let mut text = format!(
            "{} of {} answered operations can be put in order; the value is then {state:?}, and \
             none of these can follow:\n",
            done.low + done.answered.len(),
            self.answered.len(),
        );
        for index in open {
            let _ = writeln!(text, "  {}", self.answered[index].0);
        }
        text.push_str("what returned last before them:\n");
        let mut before: Vec<_> = (0..done.low).chain(done.answered.iter().copied()).collect();
        before.sort_by_key(|&index| self.answered[index].1);
        for &index in before.iter().rev().take(12).rev() {
            let _ = writeln!(text, "  {}", self.answered[index].0);
        }
        let mut unused: HashMap<Operation, usize> = HashMap::new();
        for (index, event) in self.unknown.iter().enumerate() {
            if done.unknown.binary_search(&index).is_err() {
                *unused.entry(event.operation).or_default() += 1;
            }
        }
        if !unused.is_empty() {
            let _ = writeln!(
                text,
                "operations of unknown outcome, not needed so far: {unused:?}"
            );
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Ending, Recorder};

    #[test]
    fn the_one_unknown_write_that_explains_a_read_is_found_among_many() {
        let recorder = Recorder::new();
        let record =
            |operation, ending| recorder.finish(recorder.invoke(0, "key", operation), ending);
        for nth in 1..=20 {
            record(Operation::Put(nth * 1000), Ending::Unknown);
            record(Operation::Add(nth), Ending::Unknown);
        }
        record(Operation::Get, Ending::Answered(Outcome::Value(Some(20))));
        assert_linearizable(&recorder.history());
    }
}
