//! Reports one run of the open loop, for people and for programs.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use serde::Serialize;

use super::tally::Tally;
use crate::arguments::KvArgs;
use crate::format::{latency, thousands};
use crate::recorder::ErrorTally;
use crate::report::{Latencies, latencies, table};
use crate::workload::Operation;

/// The generator has kept the rate if it has skipped at most one of this many arrivals.
const ARRIVALS_PER_SKIPPED_MIN: u64 = 100;

/// As JSON, this is the output of `cirrus bench kv --rate N -o json`. [`Tally`] defines the rates.
#[derive(Debug, Serialize)]
pub(crate) struct RateReport {
    operation: Operation,
    seconds: f64,
    deadline_ms: u64,
    offered_per_second: f64,
    useful_per_second: f64,
    refused_per_second: f64,
    late_per_second: f64,
    unknown_per_second: f64,
    skipped_per_second: f64,
    /// Whether the generator has offered the rate that was asked for.
    has_kept_rate: bool,
    /// Of the useful answers, counted from their planned arrivals.
    latency_us: Latencies,
    /// Number of terms that have begun in all shards, also in the warm-up. `None` if not known.
    elections: Option<u64>,
    errors: BTreeMap<String, ErrorTally>,
    /// Number of processors that the load generator kept busy.
    generator_processors: f64,
}

impl RateReport {
    pub(super) fn new(
        args: &KvArgs,
        tally: &Tally,
        elections: Option<u64>,
        processor_time: Duration,
    ) -> RateReport {
        let per_second = |count: u64| count as f64 / args.seconds;
        let arrivals = tally.offered() + tally.skipped;
        RateReport {
            operation: args.operation,
            seconds: args.seconds,
            deadline_ms: args.deadline_ms,
            offered_per_second: per_second(tally.offered()),
            useful_per_second: per_second(tally.useful),
            refused_per_second: per_second(tally.refused),
            late_per_second: per_second(tally.late),
            unknown_per_second: per_second(tally.unknown),
            skipped_per_second: per_second(tally.skipped),
            has_kept_rate: tally.skipped * ARRIVALS_PER_SKIPPED_MIN <= arrivals,
            latency_us: latencies(tally.recorder.latencies()),
            elections,
            errors: tally.recorder.errors(),
            generator_processors: processor_time.as_secs_f64() / args.seconds,
        }
    }

    /// Fails if no request succeeded in time.
    pub(crate) fn require_success(&self) -> anyhow::Result<()> {
        anyhow::ensure!(
            self.useful_per_second > 0.0,
            "not one {} succeeded within its deadline",
            self.operation.name()
        );
        Ok(())
    }

    fn write_table(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let header = [
            "work",
            "offered/s",
            "useful/s",
            "refused/s",
            "late/s",
            "unknown/s",
            "p50",
            "p99",
            "elections",
        ];
        let latency_or_dash = |us: f64| {
            if self.useful_per_second > 0.0 {
                latency(us)
            } else {
                "–".to_owned()
            }
        };

        let mut table = table(&header, 1);
        table.add_row([
            self.operation.name(),
            thousands(self.offered_per_second),
            thousands(self.useful_per_second),
            thousands(self.refused_per_second),
            thousands(self.late_per_second),
            thousands(self.unknown_per_second),
            latency_or_dash(self.latency_us.p50),
            latency_or_dash(self.latency_us.p99),
            self.elections
                .map_or("?".to_owned(), |count| count.to_string()),
        ]);
        writeln!(f, "{table}")
    }
}

impl fmt::Display for RateReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.write_table(f)?;
        writeln!(
            f,
            "{} s · a deadline of {} ms · the load generator used {:.2} processors",
            self.seconds, self.deadline_ms, self.generator_processors
        )?;
        if !self.has_kept_rate {
            writeln!(
                f,
                "The load generator could not keep the rate: it skipped {} arrivals a second",
                thousands(self.skipped_per_second)
            )?;
        }
        for (kind, tally) in &self.errors {
            let count = thousands(tally.count as f64);
            writeln!(f, "{count} × {kind}: {}", tally.example)?;
        }
        Ok(())
    }
}
