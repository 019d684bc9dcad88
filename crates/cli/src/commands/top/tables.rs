//! The output of `cirrus top` for people. Empty tables are left out.

use std::io;

use cirrus_client::v1::{
    Activity, HotLine, HotName, HotProcedure, HotStatement, LockWait, TopNode, TopResponse,
};
use comfy_table::Table;

use crate::output::{self, cell, on_one_line};

/// A scan of fewer rows is hardly slower than a search.
const NOTABLE_SCAN_ROWS: u64 = 500;

pub(super) fn print(top: &TopResponse) -> io::Result<()> {
    let tables = [
        nodes(&top.nodes),
        names("USER", &top.users),
        names("KEY", &top.keys),
        procedures(&top.procedures),
        lines(&top.lines),
        statements(&top.statements),
        activities(&top.activities),
        lock_waits(&top.lock_waits),
    ];
    for table in tables.iter().filter(|table| !table.is_empty()) {
        output::print_table(table)?;
        output::line("")?;
    }

    print_notes(top)?;
    for gap in &top.gaps {
        output::explain(on_one_line(gap));
    }
    Ok(())
}

fn print_notes(top: &TopResponse) -> io::Result<()> {
    let seconds = top.window_ms / 1000;
    output::line(format!(
        "Counted for {seconds} s. Running now: {}. Waiting for locks: {}.",
        top.activity_count, top.lock_wait_count
    ))?;
    if top.is_approximate {
        output::line("There were too many names to keep them all, so counts may be too low.")?;
    }

    for node in top.nodes.iter().filter(|node| node.disk_failed) {
        output::line(format!(
            "Node {} cannot write its log: repair its disk, and restart it.",
            node.node_id
        ))?;
    }

    let scans_much = |row: &HotStatement| row.rows_scanned > row.full_scans * NOTABLE_SCAN_ROWS;
    if top.statements.iter().any(scans_much) {
        output::line("A statement scans many rows, and may lack an index.")?;
    }
    if top.activity_count + top.lock_wait_count > 0 {
        output::line("`cirrus top --kill ID` ends what runs or waits.")?;
    }
    Ok(())
}

fn milliseconds(micros: u64) -> String {
    format!("{:.1}", micros as f64 / 1000.0)
}

fn milliseconds_if_known(micros: u64) -> String {
    if micros == 0 {
        "-".to_owned()
    } else {
        milliseconds(micros)
    }
}

fn or_dash(text: &str) -> String {
    if text.is_empty() {
        "-".to_owned()
    } else {
        on_one_line(text)
    }
}

/// Returns "ada/notes", or only the user if there is no dbname.
fn owner(user: &[u8], dbname: &str) -> String {
    if dbname.is_empty() {
        return cell(user);
    }
    format!("{}/{}", cell(user), on_one_line(dbname))
}

fn nodes(rows: &[TopNode]) -> Table {
    let mut table = output::table([
        "NODE",
        "REQUESTS",
        "FSYNC MS",
        "LONGEST FSYNC MS",
        "LOG WAIT MS",
    ]);
    for row in rows {
        let fsync = if row.disk_failed {
            "failed".to_owned()
        } else {
            milliseconds_if_known(row.sync_latency_us)
        };
        table.add_row([
            row.node_id.to_string(),
            row.requests.to_string(),
            fsync,
            milliseconds_if_known(row.longest_sync_us),
            row.disk_wait_ms.to_string(),
        ]);
    }
    table
}

fn names(title: &'static str, rows: &[HotName]) -> Table {
    let mut table = output::table([title, "SHARD", "READS", "WRITES"]);
    for row in rows {
        table.add_row([
            cell(&row.name),
            row.shard_id.to_string(),
            row.reads.to_string(),
            row.writes.to_string(),
        ]);
    }
    table
}

fn procedures(rows: &[HotProcedure]) -> Table {
    let mut table = output::table(["PROCEDURE", "RUNS", "TOTAL MS", "LONGEST MS"]);
    for row in rows {
        table.add_row([
            or_dash(&row.procedure),
            row.runs.to_string(),
            milliseconds(row.total_us),
            milliseconds(row.longest_us),
        ]);
    }
    table
}

fn lines(rows: &[HotLine]) -> Table {
    let mut table = output::table(["LINE OF LUA", "PROCEDURE", "SAMPLED MS"]);
    for row in rows {
        table.add_row([
            or_dash(&row.location),
            or_dash(&row.procedure),
            milliseconds(row.total_us),
        ]);
    }
    table
}

fn statements(rows: &[HotStatement]) -> Table {
    let mut table = output::table([
        "RUNS",
        "TOTAL MS",
        "LONGEST MS",
        "FULL SCANS",
        "ROWS SCANNED",
        "SLOWEST IN",
        "STATEMENT",
    ]);
    for row in rows {
        table.add_row([
            row.runs.to_string(),
            milliseconds(row.total_us),
            milliseconds(row.longest_us),
            row.full_scans.to_string(),
            row.rows_scanned.to_string(),
            owner(&row.slowest_user, &row.dbname),
            or_dash(&row.sql),
        ]);
    }
    table
}

fn activities(rows: &[Activity]) -> Table {
    let mut table = output::table([
        "RUNNING", "KIND", "USER", "ACCOUNT", "AGE MS", "IDLE MS", "WAITERS", "WHAT",
    ]);
    for row in rows {
        table.add_row([
            row.id.clone(),
            row.kind().name(),
            owner(&row.user, &row.dbname),
            or_dash(&row.account),
            milliseconds(row.age_us),
            or_dash(&row.idle_us.map(milliseconds).unwrap_or_default()),
            row.waiters.to_string(),
            or_dash(&row.description),
        ]);
    }
    table
}

fn lock_waits(rows: &[LockWait]) -> Table {
    let mut table = output::table([
        "WAITING",
        "USER",
        "ACCOUNT",
        "WAITED MS",
        "WAITS FOR",
        "WHAT",
    ]);
    for row in rows {
        table.add_row([
            row.id.clone(),
            cell(&row.user),
            or_dash(&row.account),
            milliseconds(row.waited_us),
            or_dash(&row.holder_ids.join(",")),
            or_dash(&row.description),
        ]);
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_disk_and_a_stall_are_shown() {
        let node = TopNode {
            disk_failed: true,
            longest_sync_us: 1_500_000,
            ..TopNode::default()
        };
        let table = nodes(&[node]).to_string();
        assert!(table.contains("failed"), "{table}");
        assert!(table.contains("1500.0"), "{table}");
    }
}
