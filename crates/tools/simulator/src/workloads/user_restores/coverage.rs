//! Counts what the restores have really done, since a cluster that changes nothing keeps its total.

use super::books::{Booking, Books};
use super::commands::{Command, Ending};
use super::history::{History, Restore, was_seen};
use super::payments::Route;

/// The counters that the report shows, and their descriptions. A campaign must reach each.
pub(crate) const RARE_PATHS: [(&str, &str); 17] = [
    ("restores_with_effect", "restores that moved money"),
    ("restores_with_partners", "such restores with partners"),
    ("restores_after_jumps", "such restores after a clock's jump"),
    (
        "restores_across_backups",
        "such restores to before a later backup",
    ),
    (
        "restores_of_undone",
        "restores that brought undone bookings back",
    ),
    ("restores_of_timers", "restores that brought a timer back"),
    (
        "restores_of_messages",
        "restores that brought a message back",
    ),
    (
        "restores_dropping",
        "restores that dropped a timer or a message",
    ),
    (
        "restores_to_known_states",
        "users who were compared with the books of their moment",
    ),
    ("restores_before_requests", "requests that were undone"),
    ("restores_of_bad_version", "repairs after the bad version"),
    ("restores_undone", "restores that were undone"),
    ("restores_redone", "undos that were undone"),
    (
        "restores_resumed",
        "interrupted restores that the cluster finished",
    ),
    (
        "restores_repeated",
        "interrupted restores that were repeated",
    ),
    (
        "restores_abandoned",
        "interrupted restores that were undone",
    ),
    ("cirrus_splits_total", "replicas that were split"),
];

/// A restore that has followed the last period of a history, and the books after it.
pub(super) struct Observation<'a> {
    pub(super) history: &'a History,
    pub(super) restore: &'a Restore,
    pub(super) after: &'a Books,
    pub(super) has_right_clocks: bool,
    /// The time of the latest backup that was complete before the restore.
    pub(super) backup_ms: u64,
}

impl Observation<'_> {
    /// Whether the restore has taken bookings from a customer whom it was not asked to restore.
    pub(super) fn has_changed_partner(&self) -> bool {
        self.restore.report.has_partners && self.losers().count() >= 2
    }

    /// Adds the restore to the counters of [`RARE_PATHS`].
    pub(super) fn count(&self) {
        let Restore {
            command,
            ending,
            report,
        } = self.restore;
        count_if("restores_abandoned", *ending == Ending::Abandoned);

        let has_effect = self.losers().count() > 0 || self.has_brought_bookings_back();
        if !has_effect {
            return;
        }
        count_if("restores_with_effect", true);
        count_if("restores_with_partners", self.has_changed_partner());
        count_if("restores_after_jumps", !self.has_right_clocks);
        count_if("restores_of_undone", self.has_brought_bookings_back());
        count_if("restores_of_timers", self.has_brought_back(Route::Timer));
        count_if(
            "restores_of_messages",
            self.has_brought_back(Route::Message),
        );
        count_if("restores_dropping", self.has_dropped_waiting_payment());
        count_if("restores_resumed", *ending == Ending::Resumed);
        count_if(
            "restores_repeated",
            *ending == Ending::Repeated && report.restore_ids.len() >= 2,
        );

        match command {
            Command::At { at_ms, .. } => {
                count_if("restores_across_backups", *at_ms < self.backup_ms)
            }
            Command::Before { .. } => count_if("restores_before_requests", true),
            Command::ChangedBy => count_if("restores_of_bad_version", true),
            Command::Undo { restore_id } => {
                count_if("restores_undone", true);
                count_if("restores_redone", self.was_undo(*restore_id));
            }
        }
    }

    fn before(&self) -> &Books {
        let periods = &self.history.periods;
        &periods[periods.len() - 1].closing
    }

    /// Returns the customers who have lost bookings.
    fn losers(&self) -> impl Iterator<Item = &String> {
        let has_lost = move |customer: &&String| {
            !self.after.statements[*customer].continues(&self.before().statements[*customer])
        };
        self.after.statements.keys().filter(has_lost)
    }

    fn has_brought_bookings_back(&self) -> bool {
        self.after.bookings().any(|booking| {
            let was_there = self.before().bookings().any(|other| other == booking);
            !was_there && was_seen(&self.history.periods, booking)
        })
    }

    /// Whether a payment that had arrived on this route waits again, or has arrived anew.
    fn has_brought_back(&self, route: Route) -> bool {
        let is_arrival = |booking: &&Booking| booking.payment.route == route && booking.amount > 0;
        self.before().bookings().filter(is_arrival).any(|arrival| {
            let mut arrivals = self.after.bookings().filter(is_arrival);
            let has_arrived_anew = arrivals.any(|other| {
                other.payment == arrival.payment && !was_seen(&self.history.periods, other)
            });
            has_arrived_anew || self.after.waiting.contains(&arrival.payment)
        })
    }

    fn has_dropped_waiting_payment(&self) -> bool {
        let mut waiting = self.before().waiting.iter();
        waiting.any(|payment| !self.after.payments().any(|other| other == payment))
    }

    fn was_undo(&self, restore_id: u64) -> bool {
        self.history.restores.iter().any(|earlier| {
            matches!(earlier.command, Command::Undo { .. })
                && earlier.report.restore_ids.contains(&restore_id)
        })
    }
}

fn count_if(counter: &'static str, has_happened: bool) {
    metrics::counter!(counter).increment(u64::from(has_happened));
}
