//! Tells who has shared transactions with the changes that `cirrus restore-user` undoes.

use std::io;

use cirrus_client::v1::{Partner, Partners};
use cirrus_proto::counted;
use serde_json::{Map, Value, json};

use crate::arguments::Format;
use crate::output::{self, cell, insert_bytes, time_with_ms};

/// Prints nothing if there are no partners.
pub(super) fn print(format: Format, partners: &Partners, are_restored: bool) -> io::Result<()> {
    // This is a warning and no result, and the restore itself may still fail.
    if !partners.problem.is_empty() && !matches!(format, Format::Json) {
        output::explain(text(partners, are_restored));
        return Ok(());
    }
    match format {
        _ if partners.count == 0 && partners.problem.is_empty() => Ok(()),
        Format::Json => output::json(&object(partners, are_restored)),
        Format::Table => output::line(text(partners, are_restored)),
    }
}

/// Returns the time of the partner's part in the first shared transaction.
fn first_ms(partner: &Partner) -> u64 {
    partner.moment.map_or(0, |moment| moment.at_ms + 1)
}

fn text(partners: &Partners, are_restored: bool) -> String {
    if !partners.problem.is_empty() {
        let problem = output::on_one_line(&partners.problem);
        return format!(
            "Other users may have shared transactions with the changes that are undone. They are \
             not known: {problem}"
        );
    }
    let mut lines = vec![format!(
        "{} shared transactions with the changes that are undone:",
        counted(partners.count, "user")
    )];
    lines.extend(partners.users.iter().map(|partner| {
        let transactions = counted(partner.transaction_count, "transaction");
        format!(
            "  {}: {transactions} since {}",
            cell(&partner.user),
            time_with_ms(first_ms(partner))
        )
    }));
    if let more @ 1.. = partners.count.saturating_sub(partners.users.len() as u64) {
        lines.push(format!("  and {more} more"));
    }
    lines.push(match are_restored {
        true => "Each goes back to just before the first of them.".to_owned(),
        false => "They keep their parts. --with-partners restores them, too.".to_owned(),
    });
    lines.join("\n")
}

fn object(partners: &Partners, are_restored: bool) -> Value {
    let partner = |partner: &Partner| {
        let mut object = Map::new();
        insert_bytes(&mut object, "user", &partner.user);
        object.insert(
            "transaction_count".to_owned(),
            partner.transaction_count.into(),
        );
        object.insert("first_at_ms".to_owned(), first_ms(partner).into());
        object
    };
    json!({
        "partner_count": partners.count,
        "partners": partners.users.iter().map(partner).collect::<Value>(),
        "with_partners": are_restored,
        "problem": (!partners.problem.is_empty()).then_some(&partners.problem),
    })
}
