//! Tells who has shared transactions with the changes that `cirrus restore-user` undoes.

use std::io;

use cirrus_client::v1::{Partner, Partners};
use cirrus_proto::json::{array, null_if_unset};
use cirrus_proto::{counted, json_object};
use serde_json::{Value, json};

use crate::arguments::Format;
use crate::output::{self, cell, time_with_ms};

/// What a restore does with the partners: the other users who took part in the transactions that it
/// undoes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Treatment {
    /// They are restored too, because of `--with-partners`.
    Restored,
    Unchanged,
    /// The restore stops, since the operator has not chosen.
    Undecided,
}

/// Prints the partners of a restore, or why the node could not find them. Prints nothing if it has
/// found that there are none.
pub(super) fn print(
    format: Format,
    partners: &Partners,
    treatment: Treatment,
    is_dry_run: bool,
) -> io::Result<()> {
    let search_failed = !partners.problem.is_empty();
    if !search_failed && partners.count == 0 {
        return Ok(());
    }

    match format {
        Format::Json => output::json(&partners_object(partners, treatment)),
        // This goes to standard error: it is a warning and no result, and the restore itself may
        // still fail.
        Format::Table if search_failed => {
            output::explain(search_failure_text(&partners.problem));
            Ok(())
        }
        // These partners explain the error that follows.
        Format::Table if treatment == Treatment::Undecided && !is_dry_run => {
            output::explain(partners_text(partners, treatment));
            Ok(())
        }
        Format::Table => output::line(partners_text(partners, treatment)),
    }
}

/// Returns the time of the partner's part in the first shared transaction.
fn first_ms(partner: &Partner) -> u64 {
    // The node sends the moment just before that part, which is one millisecond earlier.
    partner.moment.map_or(0, |moment| moment.at_ms + 1)
}

fn search_failure_text(problem: &str) -> String {
    let problem = output::on_one_line(problem);
    format!(
        "Other users may have shared transactions with the changes that are undone, but the \
         search for these users failed: {problem}"
    )
}

/// Lists the partners, one on each line, and says what happens to them.
fn partners_text(partners: &Partners, treatment: Treatment) -> String {
    let users = counted(partners.count, "user");
    let heading = if partners.are_late {
        format!("{users} shared transactions with them during the restore:")
    } else {
        format!("{users} shared transactions with the changes that are undone:")
    };
    let mut lines = vec![heading];

    for partner in &partners.users {
        let user = cell(&partner.user);
        let transactions = counted(partner.transaction_count, "transaction");
        let since = time_with_ms(first_ms(partner));
        lines.push(format!("  {user}: {transactions} since {since}"));
        if partner.was_deleted {
            lines.push(format!(
                "    {user} was deleted since then: --with-partners brings the deleted data back"
            ));
        }
        if treatment != Treatment::Restored {
            lines.extend(misfits(partner).iter().map(|text| format!("    {text}")));
        }
    }

    // The node counts all partners, but names only the first ones.
    let unnamed_count = partners.count.saturating_sub(partners.users.len() as u64);
    if unnamed_count > 0 {
        lines.push(format!("  and {unnamed_count} more"));
    }

    let consequence = match treatment {
        Treatment::Restored => "Each goes back to just before the first of them.",
        Treatment::Unchanged => "They keep their parts. --with-partners restores them, too.",
        Treatment::Undecided => {
            "Their data would become inconsistent, so the restore needs --with-partners or \
             --without-partners."
        }
    };
    lines.push(consequence.to_owned());
    lines.join("\n")
}

/// Says what is special about the transactions in which a partner who stays does not fit.
fn misfits(partner: &Partner) -> Vec<String> {
    let user = cell(&partner.user);
    let mut texts = Vec::new();
    if partner.lacking_count > 0 {
        let count = partner.lacking_count;
        texts.push(format!(
            "{count} brought back by this restore, but {user} has gone back to before that"
        ));
    }

    let lost_count = partner.lost_handler_count;
    let other_count = partner.handler_count.saturating_sub(lost_count);
    if lost_count > 0 {
        texts.push(format!(
            "with {lost_count} of {user}'s messages or timers, which do not come again"
        ));
    }
    if other_count > 0 {
        texts.push(format!(
            "with {other_count} of the messages that were delivered, or timers that have run"
        ));
    }
    texts
}

fn partners_object(partners: &Partners, treatment: Treatment) -> Value {
    json!({
        "partner_count": partners.count,
        "partners": array(&partners.users, partner_object),
        "with_partners": treatment == Treatment::Restored,
        "are_late": partners.are_late,
        "problem": null_if_unset(&partners.problem),
    })
}

fn partner_object(partner: &Partner) -> Value {
    json_object!(partner {
        user,
        transaction_count,
        lacking_count,
        handler_count,
        lost_handler_count,
        was_deleted,
        first_at_ms: first_ms(partner)
    })
}
