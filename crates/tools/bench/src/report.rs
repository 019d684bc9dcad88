//! Reports one run, for people and for programs.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use comfy_table::presets::UTF8_FULL_CONDENSED;
use comfy_table::{CellAlignment, Table};
use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

use crate::arguments::{KvArgs, Mode};
use crate::cart;
use crate::format::{latency, thousands};
use crate::load::Measurement;
use crate::recorder::ErrorTally;
use crate::target::{System, Target};
use crate::workload::Operation;

/// The result of one run. As JSON, this is the output of `cirrus bench kv -o json`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Report {
    /// The measured system.
    pub system: System,
    /// The target's addresses, each as `host:port`.
    pub endpoints: Vec<String>,
    /// The operation.
    pub operation: Operation,
    /// How the clients sent their requests.
    pub mode: Mode,
    /// Number of clients.
    pub clients: usize,
    /// Maximum number of requests that each client keeps in flight.
    pub window: usize,
    /// Number of gRPC connections to each endpoint; absent if every client had its own connection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connections: Option<usize>,
    /// Number of watchers that were open meanwhile, and saw no change.
    #[serde(default)]
    pub idle_watchers: usize,
    /// The same for live queries.
    #[serde(default)]
    pub idle_live_queries: usize,
    /// Number of different keys.
    pub keys: u64,
    /// Size of each value, in bytes.
    pub value_bytes: usize,
    /// Length of the measured time in seconds, without the warm-up.
    pub seconds: f64,
    /// Number of operations that succeeded in the measured time.
    pub operations: u64,
    /// Successful operations per second.
    pub throughput_per_second: f64,
    /// Latencies of the successful operations.
    pub latency_us: Latencies,
    /// Failed operations by kind, including those of the warm-up.
    pub errors: BTreeMap<String, ErrorTally>,
    /// Number of processors that the load generator kept busy; absent if the system does not report
    /// it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub generator_processors: Option<f64>,
    /// Processor time that all servers used per operation, in microseconds; absent if they do not
    /// report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub server_cpu_us: Option<f64>,
    /// The part of `server_cpu_us` that scripts used; absent if the operation runs no script.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub script_cpu_us: Option<f64>,
    /// The calls within one shard that were measured in the same run; absent unless the operation
    /// is `transfer`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub baseline: Option<Baseline>,
}

/// The result of `--op call` with the same arguments as a run of transfers.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Baseline {
    /// Successful calls per second.
    pub throughput_per_second: f64,
    /// The throughput of the transfers, divided by that of the calls.
    pub ratio: f64,
    /// Failed calls by kind.
    pub errors: BTreeMap<String, ErrorTally>,
}

/// Latencies in microseconds, accurate to 1 %.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[allow(missing_docs)]
pub struct Latencies {
    pub mean: f64,
    pub p50: f64,
    pub p90: f64,
    pub p99: f64,
    #[serde(rename = "p99.9")]
    pub p99_9: f64,
    pub max: f64,
}

impl Report {
    pub(crate) fn new(args: &KvArgs, target: Target, measurement: &Measurement) -> Report {
        let latencies = measurement.notes.latencies();
        let seconds = measurement.length.as_secs_f64();
        let per_operation = |time: Duration| time.as_secs_f64() * 1e6 / latencies.len() as f64;
        // Without a successful operation, there is no time per operation.
        let server_time = measurement.server_time.filter(|_| !latencies.is_empty());
        let script_time = server_time.filter(|_| args.operation.runs_scripts());
        let shares_connections = target.system.shares_connections() && !args.separate_connections;
        let value_bytes = match args.operation {
            Operation::Cart => cart::DOCUMENT.len(),
            _ => args.value_bytes,
        };
        Report {
            connections: shares_connections.then_some(args.connections),
            system: target.system,
            endpoints: target.endpoints,
            operation: args.operation,
            mode: args.mode,
            clients: args.clients,
            window: if args.mode == Mode::Pipeline {
                args.window
            } else {
                1
            },
            idle_watchers: args.idle_watchers,
            idle_live_queries: args.idle_live_queries,
            keys: args.keys,
            value_bytes,
            seconds,
            operations: latencies.len(),
            throughput_per_second: latencies.len() as f64 / seconds,
            latency_us: self::latencies(latencies),
            errors: measurement.notes.errors(),
            generator_processors: measurement
                .processor_time
                .map(|used| used.as_secs_f64() / seconds),
            server_cpu_us: server_time.map(|used| per_operation(used.all)),
            script_cpu_us: script_time.map(|used| per_operation(used.scripts)),
            baseline: None,
        }
    }

    /// Adds the calls within one shard as the baseline. Fails if none of them succeeded.
    pub(crate) fn compared_with(self, calls: Report) -> anyhow::Result<Report> {
        calls.require_success()?;
        let Report {
            throughput_per_second,
            errors,
            ..
        } = calls;
        let ratio = self.throughput_per_second / throughput_per_second;
        Ok(Report {
            baseline: Some(Baseline {
                throughput_per_second,
                ratio,
                errors,
            }),
            ..self
        })
    }

    /// Returns the number of errors of all kinds.
    pub fn error_count(&self) -> u64 {
        self.errors.values().map(|tally| tally.count).sum()
    }

    /// Fails if no operation succeeded.
    pub(crate) fn require_success(&self) -> anyhow::Result<()> {
        if self.operations > 0 {
            return Ok(());
        }
        let kinds: Vec<String> = self
            .errors
            .iter()
            .map(|(kind, tally)| format!("{} {kind}", tally.count))
            .collect();
        let found = if kinds.is_empty() {
            "no answer came in time".to_owned()
        } else {
            kinds.join(", ")
        };
        anyhow::bail!("not one {} succeeded: {found}", self.operation.name())
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.summary_table())?;
        self.write_setup(f)?;
        self.write_server_time(f)?;
        for (kind, tally) in &self.errors {
            let count = thousands(tally.count as f64);
            writeln!(f, "{count} × {kind}: {}", tally.example)?;
        }
        self.write_baseline(f)
    }
}

impl Report {
    /// Returns a table with one row: the work, the throughput and the latencies.
    fn summary_table(&self) -> Table {
        let header = [
            "system", "work", "clients", "ops/s", "errors", "p50", "p90", "p99", "p99.9", "max",
        ];
        let latency_or_dash = |us: f64| {
            if self.operations > 0 {
                latency(us)
            } else {
                "–".to_owned()
            }
        };

        let mut table = table(&header, 2);
        table.add_row([
            self.system.to_string(),
            work(self.operation, self.mode, self.window),
            self.clients.to_string(),
            thousands(self.throughput_per_second),
            thousands(self.error_count() as f64),
            latency_or_dash(self.latency_us.p50),
            latency_or_dash(self.latency_us.p90),
            latency_or_dash(self.latency_us.p99),
            latency_or_dash(self.latency_us.p99_9),
            latency_or_dash(self.latency_us.max),
        ]);
        table
    }

    /// Writes the line that describes the run.
    fn write_setup(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} operations in {} s · values of {} bytes · {} keys",
            thousands(self.operations as f64),
            self.seconds,
            self.value_bytes,
            thousands(self.keys as f64)
        )?;
        if self.idle_watchers > 0 {
            let count = thousands(self.idle_watchers as f64);
            write!(f, " · {count} idle watchers")?;
        }
        if self.idle_live_queries > 0 {
            let count = thousands(self.idle_live_queries as f64);
            write!(f, " · {count} idle live queries")?;
        }
        if let Some(processors) = self.generator_processors {
            write!(f, " · the load generator used {processors:.2} processors")?;
        }
        writeln!(f)
    }

    /// Writes the servers' processor time, if they report it.
    fn write_server_time(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(server_us) = self.server_cpu_us else {
            return Ok(());
        };
        write!(
            f,
            "The servers used {server_us:.1} us of processor time for an operation"
        )?;
        if let Some(script_us) = self.script_cpu_us {
            let percent = 100.0 * script_us / server_us;
            write!(f, ", of which Lua took {script_us:.1} us ({percent:.0} %)")?;
        }
        writeln!(f)
    }

    /// Writes the comparison with calls within one shard, if they were measured.
    fn write_baseline(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(baseline) = &self.baseline else {
            return Ok(());
        };
        writeln!(
            f,
            "That is {:.2} times the {} calls a second within one shard",
            baseline.ratio,
            thousands(baseline.throughput_per_second)
        )?;
        for (kind, tally) in &baseline.errors {
            let count = thousands(tally.count as f64);
            writeln!(f, "{count} × {kind} among these calls: {}", tally.example)?;
        }
        Ok(())
    }
}

/// Summarises a histogram of nanoseconds.
pub(crate) fn latencies(histogram: &Histogram<u32>) -> Latencies {
    let quantile_us = |quantile| histogram.value_at_quantile(quantile) as f64 / 1e3;
    Latencies {
        mean: histogram.mean() / 1e3,
        p50: quantile_us(0.5),
        p90: quantile_us(0.9),
        p99: quantile_us(0.99),
        p99_9: quantile_us(0.999),
        max: histogram.max() as f64 / 1e3,
    }
}

/// Describes the work: "put", "put, pipeline of 256".
fn work(operation: Operation, mode: Mode, window: usize) -> String {
    match mode {
        Mode::Unary => operation.name(),
        Mode::Pipeline => format!("{}, pipeline of {window}", operation.name()),
    }
}

/// Creates an empty table. The first `text_columns` columns contain text, and the other columns
/// contain numbers.
pub(crate) fn table(header: &[&str], text_columns: usize) -> Table {
    let mut table = Table::new();
    table.load_style(UTF8_FULL_CONDENSED).set_header(header);
    for column in table.column_iter_mut().skip(text_columns) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    table
}

#[cfg(test)]
mod tests;
