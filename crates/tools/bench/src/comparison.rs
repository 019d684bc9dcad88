//! Compares runs: takes the medians of repeated runs, and divides them by etcd's results for the
//! same work.

use std::collections::BTreeMap;
use std::fmt;

use serde::Serialize;

use crate::arguments::Mode;
use crate::format::{latency, ratio, thousands};
use crate::report::{Report, table, work};
use crate::target::System;
use crate::workload::Operation;

/// Parses the output of `cirrus bench kv -o json`: one report, or several in a row.
pub(crate) fn parse(text: &str) -> serde_json::Result<Vec<Report>> {
    serde_json::Deserializer::from_str(text)
        .into_iter::<Report>()
        .collect()
}

/// Identifies the work of a run: what the clients did, and how many there were. Runs of different
/// systems can be compared if their work keys are equal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct WorkKey {
    mode: Mode,
    operation: Operation,
    value_bytes: usize,
    clients: usize,
    window: usize,
}

impl WorkKey {
    fn of(report: &Report) -> WorkKey {
        WorkKey {
            mode: report.mode,
            operation: report.operation,
            value_bytes: report.value_bytes,
            clients: report.clients,
            window: report.window,
        }
    }
}

/// The results of one system for one kind of work.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Row {
    operation: Operation,
    mode: Mode,
    value_bytes: usize,
    clients: usize,
    window: usize,
    system: System,
    /// Number of runs from which the medians are taken.
    rounds: usize,
    throughput_per_second: f64,
    p50_us: f64,
    p99_us: f64,
    /// Total number of errors in all these runs.
    errors: u64,
    generator_processors: Option<f64>,
    /// Throughput divided by etcd's for the same work. etcd has no pipeline, so a pipeline is
    /// compared with etcd's highest unary throughput, whatever the number of clients.
    throughput_to_etcd: Option<f64>,
    /// Median latency divided by etcd's for the same work.
    p50_to_etcd: Option<f64>,
}

/// The results of all systems for all kinds of work.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Comparison {
    rows: Vec<Row>,
}

impl Comparison {
    pub(crate) fn of(reports: &[Report]) -> Comparison {
        let mut groups: BTreeMap<(WorkKey, System), Vec<&Report>> = BTreeMap::new();
        for report in reports {
            groups
                .entry((WorkKey::of(report), report.system))
                .or_default()
                .push(report);
        }
        let mut rows: Vec<Row> = groups
            .iter()
            .map(|((work, system), rounds)| Row::new(*work, *system, rounds))
            .collect();

        let etcd: Vec<Row> = rows
            .iter()
            .filter(|row| row.system == System::Etcd)
            .cloned()
            .collect();
        for row in &mut rows {
            row.compare_to(&etcd);
        }
        Comparison { rows }
    }
}

impl Row {
    fn new(work: WorkKey, system: System, rounds: &[&Report]) -> Row {
        let median_of =
            |value: fn(&Report) -> f64| median(rounds.iter().map(|report| value(report)).collect());
        let processors: Vec<f64> = rounds
            .iter()
            .filter_map(|report| report.generator_processors)
            .collect();
        Row {
            operation: work.operation,
            mode: work.mode,
            value_bytes: work.value_bytes,
            clients: work.clients,
            window: work.window,
            system,
            rounds: rounds.len(),
            throughput_per_second: median_of(|report| report.throughput_per_second),
            p50_us: median_of(|report| report.latency_us.p50),
            p99_us: median_of(|report| report.latency_us.p99),
            errors: rounds.iter().map(|report| report.error_count()).sum(),
            generator_processors: (!processors.is_empty()).then(|| median(processors)),
            throughput_to_etcd: None,
            p50_to_etcd: None,
        }
    }

    /// Sets the ratios to etcd, if one of etcd's rows has comparable work.
    fn compare_to(&mut self, etcd: &[Row]) {
        let mut candidates = etcd.iter().filter(|row| {
            let same_requests =
                row.operation == self.operation && row.value_bytes == self.value_bytes;
            same_requests && row.mode == Mode::Unary
        });
        let peer = match self.mode {
            Mode::Unary => candidates.find(|row| row.clients == self.clients),
            // etcd has no pipeline, so take its best throughput with any number of clients.
            Mode::Pipeline => candidates.max_by(|one, other| {
                one.throughput_per_second
                    .total_cmp(&other.throughput_per_second)
            }),
        };
        let Some(peer) = peer else { return };

        self.throughput_to_etcd = quotient(self.throughput_per_second, peer.throughput_per_second);
        if self.mode == Mode::Unary {
            self.p50_to_etcd = quotient(self.p50_us, peer.p50_us);
        }
    }

    /// Returns the row's cells in the table, beginning with `title`.
    fn cells(&self, title: String) -> [String; 11] {
        let dash = || "–".to_owned();
        // A latency of 0 means that no operation succeeded.
        let latency_or_dash = |us: f64| if us > 0.0 { latency(us) } else { dash() };
        [
            title,
            self.system.to_string(),
            self.clients.to_string(),
            thousands(self.throughput_per_second),
            self.throughput_to_etcd.map_or_else(dash, ratio),
            latency_or_dash(self.p50_us),
            self.p50_to_etcd.map_or_else(dash, ratio),
            latency_or_dash(self.p99_us),
            thousands(self.errors as f64),
            self.generator_processors
                .map_or_else(dash, |processors| format!("{processors:.2}")),
            self.rounds.to_string(),
        ]
    }
}

/// Divides two results. Returns `None` if one of them is 0, which means that nothing succeeded.
fn quotient(result: f64, base: f64) -> Option<f64> {
    if result > 0.0 && base > 0.0 {
        Some(result / base)
    } else {
        None
    }
}

/// Returns the middle value, or the mean of the two middle ones; 0 if there are no values.
fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    match values.len() {
        0 => 0.0,
        count if count % 2 == 1 => values[count / 2],
        count => f64::midpoint(values[count / 2 - 1], values[count / 2]),
    }
}

impl fmt::Display for Comparison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let header = [
            "work",
            "system",
            "clients",
            "ops/s",
            "to etcd",
            "p50",
            "to etcd",
            "p99",
            "errors",
            "generator",
            "rounds",
        ];
        let mut table = table(&header, 2);

        // Rows with the same work and clients form a group, and only its first row has a title.
        let mut previous_group = None;
        for row in &self.rows {
            let title = format!(
                "{} · {} B",
                work(row.operation, row.mode, row.window),
                row.value_bytes
            );
            let group = Some((title.clone(), row.clients));
            if group == previous_group {
                table.add_row(row.cells(String::new()));
            } else {
                table.add_row(row.cells(title));
            }
            previous_group = group;
        }

        writeln!(f, "{table}")?;
        write!(
            f,
            "To etcd: at the same work; a pipeline, at etcd's best unary throughput. Generator: \
             processors that the load itself took. Medians over rounds."
        )
    }
}

#[cfg(test)]
mod tests;
