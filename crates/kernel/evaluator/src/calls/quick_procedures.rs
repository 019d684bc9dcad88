//! Learns which procedures are quick, so that their calls do not have to move to another thread.

use std::time::Duration;

use hashbrown::HashMap;

/// An executor's call that takes longer is not quick.
const QUICK: Duration = Duration::from_micros(500);

/// The same for a read-only call. It is less, since no batch limits how many of them run before the
/// thread's other tasks.
const QUICK_READ: Duration = Duration::from_micros(200);

/// A procedure counts as quick after this many quick calls in a row, until its next slow call.
const CALLS_IN_A_ROW: i16 = 16;

/// The duration of earlier calls does not predict how long SQL takes, so a procedure that used SQL
/// needs this many more calls without SQL to count as quick.
const CALLS_AFTER_SQL: i16 = 4096;

/// Maximum number of procedures that are tracked. There must be a limit, since clients choose the
/// names.
const PROCEDURES_MAX: usize = 1024;

/// What one runtime has learned about its procedures.
pub(crate) struct QuickProcedures {
    /// A call that takes longer is not quick.
    duration_max: Duration,
    /// For each procedure, the number of quick calls in a row. It is negative after a call that
    /// used SQL. The key is the procedure's name as the client wrote it.
    counts: HashMap<String, i16>,
}

impl QuickProcedures {
    pub(crate) fn of_executor() -> Self {
        QuickProcedures {
            duration_max: QUICK,
            counts: HashMap::new(),
        }
    }

    pub(crate) fn of_reader() -> Self {
        QuickProcedures {
            duration_max: QUICK_READ,
            counts: HashMap::new(),
        }
    }

    pub(crate) fn contains(&self, procedure: &str) -> bool {
        self.counts
            .get(procedure)
            .is_some_and(|&in_a_row| in_a_row >= CALLS_IN_A_ROW)
    }

    /// Records a call's duration. `None` means that the call had to move to another thread, because
    /// it was slow or had to wait.
    pub(crate) fn record(&mut self, procedure: &str, took: Option<Duration>) {
        let is_quick = took.is_some_and(|took| took <= self.duration_max);
        match self.counts.get_mut(procedure) {
            Some(in_a_row) if is_quick => *in_a_row = in_a_row.saturating_add(1),
            // The count begins anew. A negative one stays, since it stands for an earlier use of
            // SQL.
            Some(in_a_row) => *in_a_row = (*in_a_row).min(0),
            None if is_quick => self.insert(procedure, 1),
            None => {}
        }
    }

    /// Records a call that used SQL.
    pub(crate) fn record_sql(&mut self, procedure: &str) {
        match self.counts.get_mut(procedure) {
            Some(in_a_row) => *in_a_row = -CALLS_AFTER_SQL,
            None => self.insert(procedure, -CALLS_AFTER_SQL),
        }
    }

    /// Begins to track a procedure. If there is no room, all others must be learned anew.
    fn insert(&mut self, procedure: &str, in_a_row: i16) {
        if self.counts.len() >= PROCEDURES_MAX {
            self.counts.clear();
        }
        self.counts.insert(procedure.to_owned(), in_a_row);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_procedure_is_quick_after_many_quick_calls_until_one_that_is_not() {
        let mut quick = QuickProcedures::of_executor();
        for slow in [Some(QUICK * 2), None] {
            for _ in 0..CALLS_IN_A_ROW {
                assert!(!quick.contains("l.f"));
                quick.record("l.f", Some(QUICK));
            }
            assert!(quick.contains("l.f") && !quick.contains("l.g"));
            quick.record("l.f", slow);
        }
        assert!(!quick.contains("l.f"));
    }

    #[test]
    fn one_that_uses_sql_is_not() {
        let mut quick = QuickProcedures::of_executor();
        (0..CALLS_IN_A_ROW).for_each(|_| quick.record("l.f", Some(QUICK)));
        quick.record_sql("l.f");
        for _ in 0..CALLS_AFTER_SQL + CALLS_IN_A_ROW {
            assert!(!quick.contains("l.f"));
            quick.record("l.f", Some(QUICK));
        }
        assert!(quick.contains("l.f"));
        quick.record_sql("l.g");
        (0..CALLS_IN_A_ROW).for_each(|_| quick.record("l.g", Some(QUICK)));
        quick.record("l.g", None);
        assert!(!quick.contains("l.g"));
    }

    #[test]
    fn names_are_bounded() {
        let mut quick = QuickProcedures::of_executor();
        for number in 0..PROCEDURES_MAX * 2 + 1 {
            quick.record(&format!("l.f{number}"), Some(Duration::ZERO));
        }
        assert!(quick.counts.len() <= PROCEDURES_MAX);
    }
}
