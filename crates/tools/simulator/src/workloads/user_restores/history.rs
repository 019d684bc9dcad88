//! What the operator has seen and done so far, and what a command must therefore bring about.

use anyhow::{Result, ensure};

use super::books::{Booking, Books};
use super::commands::{Command, Ending, Report};
use super::payments::{BYSTANDERS, name_of};

/// How far a node's clock may be from the true time if no clock was ever wrong.
const SKEW_MS: u64 = 5;

/// A time in which only payments happen.
pub(super) struct Period {
    pub(super) opening: Books,
    pub(super) closing: Books,
    /// Whether all clocks had always been right when it ended.
    pub(super) has_right_clocks: bool,
}

impl Period {
    fn contains(&self, at_ms: u64) -> bool {
        self.opening.read_at_ms + SKEW_MS < at_ms && at_ms + SKEW_MS < self.closing.read_at_ms
    }

    /// Checks that nobody has lost a booking, as by a restore that goes on after its command.
    pub(super) fn check(&self) -> Result<()> {
        for customer in self.opening.statements.keys() {
            check_continues(customer, &self.closing, &self.opening)?;
        }
        Ok(())
    }
}

/// A command that has ended.
#[derive(Debug)]
pub(super) struct Restore {
    pub(super) command: Command,
    pub(super) ending: Ending,
    pub(super) report: Report,
}

/// The periods of a run, and the restore that has followed each of them.
#[derive(Default)]
pub(super) struct History {
    pub(super) periods: Vec<Period>,
    pub(super) restores: Vec<Restore>,
}

impl History {
    /// Checks that the restore after the last period has done what it says, and no more. `after`
    /// are the books since then. They may have new bookings, since timers and tellers go on.
    pub(super) fn check(
        &self,
        restore: &Restore,
        after: &Books,
        has_right_clocks: bool,
    ) -> Result<()> {
        let last = self.periods.len() - 1;
        self.check_others_are_unchanged(restore, after)?;
        if matches!(restore.ending, Ending::Abandoned | Ending::Refused) {
            return self.check_is_back_at_end_of(last, after);
        }

        match &restore.command {
            Command::At { customers, at_ms } => {
                for customer in customers {
                    self.check_is_at_least_at(customer, *at_ms, after)?;
                    if has_right_clocks {
                        self.check_is_at_most_at(customer, *at_ms, after)?;
                    }
                }
            }
            Command::Before { payment_number } => {
                let booking = after
                    .bookings()
                    .find(|booking| booking.payment.number == *payment_number);
                ensure!(booking.is_none(), "the request has left {booking:?}");
            }
            Command::ChangedBy => self.check_gifts_are_gone(after)?,
            Command::Undo { restore_id } => {
                // What an older restore or one of several attempts has replaced is not known.
                let is_of_latest = self.restores.last().is_some_and(|latest| {
                    matches!(latest.ending, Ending::Done | Ending::Resumed)
                        && latest.report.restore_ids == [*restore_id]
                });
                if is_of_latest {
                    self.check_is_back_at_end_of(last - 1, after)?;
                }
            }
        }
        Ok(())
    }

    /// Checks the bystanders, and if the report is complete, everybody whom it does not name.
    fn check_others_are_unchanged(&self, restore: &Restore, after: &Books) -> Result<()> {
        let before = &self.periods[self.periods.len() - 1].closing;
        let bystanders: Vec<String> = BYSTANDERS.map(name_of).collect();
        for customer in before.statements.keys() {
            let is_unnamed =
                restore.ending == Ending::Done && !restore.report.finished_users.contains(customer);
            if is_unnamed || bystanders.contains(customer) {
                check_continues(customer, after, before)?;
            }
        }
        Ok(())
    }

    /// Checks that everybody has all that they had at the end of a period, and nothing that had
    /// been undone by then.
    fn check_is_back_at_end_of(&self, period: usize, after: &Books) -> Result<()> {
        let closing = &self.periods[period].closing;
        for customer in closing.statements.keys() {
            check_continues(customer, after, closing)?;
            self.check_nothing_undone_returns(customer, period, after)?;
        }
        Ok(())
    }

    /// Checks a customer against the books around a time, if it is known which those are.
    fn check_is_at_least_at(&self, customer: &str, at_ms: u64, after: &Books) -> Result<()> {
        let is_known = |period: &Period| period.has_right_clocks && period.contains(at_ms);
        let Some(period) = self.periods.iter().position(is_known) else {
            return Ok(());
        };
        check_continues(customer, after, &self.periods[period].opening)?;
        self.check_nothing_undone_returns(customer, period, after)?;
        metrics::counter!("restores_to_known_states").increment(1);
        Ok(())
    }

    /// Checks that a customer has kept no booking that was made after a time.
    fn check_is_at_most_at(&self, customer: &str, at_ms: u64, after: &Books) -> Result<()> {
        for booking in after.statements[customer].journal() {
            let is_later = booking.at_ms > at_ms + SKEW_MS;
            ensure!(
                !is_later || !was_seen(&self.periods, booking),
                "{customer} has kept the later {booking:?}"
            );
        }
        Ok(())
    }

    /// Checks that a customer has no booking that had been undone by the end of a period.
    fn check_nothing_undone_returns(
        &self,
        customer: &str,
        period: usize,
        after: &Books,
    ) -> Result<()> {
        let expected = self.periods[period].closing.statements[customer].journal();
        for booking in after.statements[customer].journal() {
            ensure!(
                expected.contains(&booking) || !was_seen(&self.periods[..=period], booking),
                "{customer} has the undone {booking:?} again"
            );
        }
        Ok(())
    }

    /// Checks that no gift is left, apart from those that the bad version has made meanwhile.
    fn check_gifts_are_gone(&self, after: &Books) -> Result<()> {
        for gift in after.gifts() {
            let is_old = self
                .periods
                .iter()
                .any(|period| period.closing.gifts().any(|seen| seen == gift));
            ensure!(!is_old, "the bad version's {gift:?} is left");
        }
        Ok(())
    }
}

/// Whether a booking was in the books at the end of one of these periods.
pub(super) fn was_seen(periods: &[Period], booking: &Booking) -> bool {
    let mut bookings = periods.iter().flat_map(|period| period.closing.bookings());
    bookings.any(|seen| seen == booking)
}

/// Checks that a customer has all the bookings that earlier books show.
fn check_continues(customer: &str, later: &Books, earlier: &Books) -> Result<()> {
    let has = &later.statements[customer];
    let had = &earlier.statements[customer];
    ensure!(
        has.continues(had),
        "{customer} had the bookings up to {:?} at {}, but those up to {:?} lack some of them",
        had.last,
        earlier.read_at_ms,
        has.last
    );
    Ok(())
}
