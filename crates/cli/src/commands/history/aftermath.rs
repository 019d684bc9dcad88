//! Words how a restore of users has ended, and what the operator can do next.

use cirrus_client::v1::UserRestoreJob;
use cirrus_proto::Reason;
use cirrus_proto::change_json::transaction_text;

/// How a restore has ended.
pub(super) enum Ending {
    /// The text counts the restored users.
    Complete {
        users: String,
    },
    Cancelled,
    Unfinished,
}

/// What decides on the ways on from a restore. Most flags are those of [`UserRestoreJob`].
pub(super) struct Aftermath {
    pub(super) is_copy: bool,
    pub(super) with_partners: bool,
    pub(super) is_too_large_to_undo: bool,
    pub(super) has_incomplete_history: bool,
    /// Whether it has failed with HISTORY_PURGED, perhaps only because its moment was pruned.
    pub(super) has_missed_history: bool,
    /// It is only offered if nothing is known to make it fail.
    pub(super) undo_command: String,
}

/// Returns the command that takes a restore back, as far as it has come.
pub(super) fn undo_command(restore_id: u64, with_partners: bool) -> String {
    let id = transaction_text(restore_id);
    let mut command = format!("cirrus restore-user --undo {id}");
    if with_partners {
        command.push_str(" --with-partners");
    }
    command
}

impl Aftermath {
    pub(super) fn of_job(job: &UserRestoreJob) -> Aftermath {
        let reason = job.failure().map(|failure| failure.reason);
        Aftermath {
            is_copy: job.is_copy,
            with_partners: job.with_partners,
            is_too_large_to_undo: job.is_too_large_to_undo,
            has_incomplete_history: job.has_incomplete_history,
            has_missed_history: reason == Some(Reason::HistoryPurged),
            undo_command: undo_command(job.restore_id, job.with_partners),
        }
    }

    /// Returns the sentences for the operator. A command in them comes last, so it is easy to copy.
    pub(super) fn describe(&self, ending: Ending) -> String {
        // A job may be cancelled during an outage of the store, before any gap is recorded.
        let may_have_gap = self.has_missed_history || matches!(ending, Ending::Cancelled);
        let undo = self.undo_text(may_have_gap);
        match ending {
            Ending::Complete { .. } if self.is_copy => "The copy is complete.".to_owned(),
            Ending::Complete { users } => format!("Restored {users}. {undo}"),
            Ending::Cancelled => format!("The restore has ended. {undo}"),
            Ending::Unfinished => {
                let mut state = "Each user is either restored or unchanged".to_owned();
                if self.with_partners {
                    state.push_str(", so transactions may be split");
                }
                format!("{state}. {} {undo}", self.finishing_text())
            }
        }
    }

    fn finishing_text(&self) -> &'static str {
        if self.has_incomplete_history {
            // The searches for users and partners would have to cross the gap.
            "To finish, name the users with --at and --without-partners, which also restores the \
             already restored users again. If the cluster's archive does not cover that time, use \
             `cirrus restore` on a new cluster."
        } else if self.has_missed_history {
            "Repeating the restore would fail in the same way."
        } else {
            "To finish, repeat the restore with the same point in time."
        }
    }

    fn undo_text(&self, may_have_gap: bool) -> String {
        if self.has_incomplete_history {
            "This cannot be undone, since a part of the history is missing.".to_owned()
        } else if self.is_too_large_to_undo {
            "The replaced data is too large to undo this restore.".to_owned()
        } else if may_have_gap {
            let command = &self.undo_command;
            format!("To undo this, unless the archive turns out to have a gap: {command}")
        } else {
            format!("To undo this: {}", self.undo_command)
        }
    }
}

#[cfg(test)]
mod tests {
    use cirrus_client::v1::RestoreState;

    use super::*;

    #[test]
    fn no_ending_offers_an_undo_that_cannot_work() {
        let count_offers = |job: UserRestoreJob| {
            let users = "2 users".to_owned();
            let endings = [
                Ending::Complete { users },
                Ending::Cancelled,
                Ending::Unfinished,
            ];
            let texts = endings.map(|ending| Aftermath::of_job(&job).describe(ending));
            texts.iter().filter(|text| text.contains("--undo")).count()
        };
        let too_large = UserRestoreJob {
            is_too_large_to_undo: true,
            ..UserRestoreJob::default()
        };
        let after_gap = UserRestoreJob {
            has_incomplete_history: true,
            ..UserRestoreJob::default()
        };

        assert_eq!(count_offers(UserRestoreJob::default()), 3);
        assert_eq!(count_offers(too_large), 0);
        assert_eq!(count_offers(after_gap), 0);
    }

    #[test]
    fn a_job_whose_moment_was_pruned_can_be_undone_but_not_repeated() {
        let job = UserRestoreJob {
            state: RestoreState::Failed.into(),
            failure_reason: Reason::HistoryPurged.as_str().to_owned(),
            ..UserRestoreJob::default()
        };
        let text = Aftermath::of_job(&job).describe(Ending::Unfinished);
        assert!(text.contains("--undo"), "{text}");
        assert!(!text.contains("To finish"), "{text}");
    }

    #[test]
    fn a_cancellation_does_not_promise_that_an_undo_works() {
        let text = Aftermath::of_job(&UserRestoreJob::default()).describe(Ending::Cancelled);
        assert!(text.contains("unless the archive"), "{text}");
    }
}
