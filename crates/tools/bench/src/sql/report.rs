//! Reports the results of `cirrus bench sql`, for people and for programs.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use cirrus_proto::counted;
use comfy_table::Table;
use serde::{Deserialize, Serialize};

use super::databases::Filled;
use crate::format::{latency, ratio, thousands};
use crate::load::Measurement;
use crate::recorder::{ErrorTally, Recorder};
use crate::report::{Latencies, latencies, table};

/// The result of one run. As JSON, this is the output of `cirrus bench sql -o json`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SqlReport {
    /// The cluster's addresses, each as `host:port`.
    pub endpoints: Vec<String>,
    /// Number of nodes in the cluster.
    pub nodes: usize,
    /// Number of data shards.
    pub shards: usize,
    /// Number of databases. Each belongs to a different user.
    pub databases: u32,
    /// Initial number of contacts in each database.
    pub rows: u32,
    /// Number of clients that created the databases and wrote to them.
    pub clients: usize,
    /// Length of each measurement, in seconds. Each kind of read, and each number of active
    /// databases, is measured separately.
    pub seconds: f64,
    /// Whether the cluster was restarted after the databases were created.
    pub restarted: bool,
    /// The results: first Cirrus, then SQLite with each kind of journal if it was measured.
    pub systems: Vec<SystemReport>,
}

/// The results of one system.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct SystemReport {
    /// "cirrus", "sqlite" (a rollback journal) or "sqlite wal".
    pub system: String,
    /// Databases created per second; absent if the system uses databases that another one created.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub filled_per_second: Option<f64>,
    /// The size of an idle database; absent if some databases already existed, or were created by
    /// another system.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub idle: Option<IdleSize>,
    /// First reads of databases; absent if they were measured for another system with the same
    /// files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub read_cold: Option<Reads>,
    /// Reads of databases that are already open.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub read_open: Option<Reads>,
    /// Writes, for each number of active databases.
    pub writes: Vec<Writing>,
    /// Maximum number of connections that were kept open; absent for Cirrus.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connections_max: Option<usize>,
}

/// Size of a database that is not in use, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct IdleSize {
    /// Size on the disk of each node that holds it.
    pub disk_bytes: f64,
    /// Size of the changes that `disk_bytes` does not include yet, because they are only in memory
    /// and in the log so far.
    pub unflushed_memory_bytes: f64,
    /// Size of its pages before compression; only for Cirrus.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uncompressed_bytes: Option<f64>,
    /// Total size of a node's log; only for a cluster that the bench started itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log_bytes: Option<u64>,
    /// Total size of a node's snapshots, not counting files that they share with the current state.
    /// Only for clusters that the bench has started itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot_bytes: Option<u64>,
}

/// The results of reads, which are sent one at a time.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Reads {
    /// Number of successful reads.
    pub operations: u64,
    /// Latencies of the successful reads.
    pub latency_us: Latencies,
    /// Failed reads by kind.
    pub errors: BTreeMap<String, ErrorTally>,
}

/// The results of all clients' writes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Writing {
    /// Number of databases that were written to.
    pub active: u32,
    /// Number of successful writes.
    pub operations: u64,
    /// Successful writes per second.
    pub throughput_per_second: f64,
    /// Latencies of the successful writes.
    pub latency_us: Latencies,
    /// Failed writes by kind, including those of the warm-up.
    pub errors: BTreeMap<String, ErrorTally>,
    /// Number of processors that this process kept busy: for the load generator and, if it is
    /// measured, for plain SQLite.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub generator_processors: Option<f64>,
    /// Processor time that all nodes used per write, in microseconds; absent if there are no nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub server_cpu_us: Option<f64>,
}

impl Reads {
    pub(crate) fn new(notes: &Recorder) -> Reads {
        let operations = notes.latencies().len();
        Reads {
            operations,
            latency_us: latencies(notes.latencies()),
            errors: notes.errors(),
        }
    }
}

impl Writing {
    pub(crate) fn new(active: u32, written: &Measurement) -> Writing {
        let operations = written.notes.latencies().len();
        let seconds = written.length.as_secs_f64();
        let each = |time: Duration| time.as_secs_f64() * 1e6 / operations as f64;
        Writing {
            active,
            operations,
            throughput_per_second: operations as f64 / seconds,
            latency_us: latencies(written.notes.latencies()),
            errors: written.notes.errors(),
            generator_processors: written
                .processor_time
                .map(|used| used.as_secs_f64() / seconds),
            server_cpu_us: written
                .server_time
                .filter(|_| operations > 0)
                .map(|used| each(used.all)),
        }
    }
}

impl SystemReport {
    pub(crate) fn new(system: &str) -> SystemReport {
        SystemReport {
            system: system.to_owned(),
            ..SystemReport::default()
        }
    }

    pub(crate) fn filled(&mut self, filled: Filled, count: u32) {
        self.filled_per_second = Some(f64::from(count) / filled.took.as_secs_f64());
    }

    /// Returns the errors of each measurement, by kind.
    fn errors(&self) -> impl Iterator<Item = (&String, &ErrorTally)> {
        let mut errors = Vec::new();
        for reads in [&self.read_cold, &self.read_open].into_iter().flatten() {
            errors.extend(&reads.errors);
        }
        for writing in &self.writes {
            errors.extend(&writing.errors);
        }
        errors.into_iter()
    }
}

impl SqlReport {
    /// Fails if every request of one kind failed.
    pub(crate) fn require_success(&self) -> anyhow::Result<()> {
        for system in &self.systems {
            let name = &system.system;
            for (kind, reads) in [("cold", &system.read_cold), ("open", &system.read_open)] {
                if let Some(reads) = reads {
                    anyhow::ensure!(
                        reads.operations > 0,
                        "{name}: not one {kind} read succeeded"
                    );
                }
            }
            for writing in &system.writes {
                let active = writing.active;
                anyhow::ensure!(
                    writing.operations > 0,
                    "{name}: not one write in {active} databases succeeded"
                );
            }
        }
        Ok(())
    }

    /// Adds all rows to the table.
    fn add_rows(&self, table: &mut Table) {
        table.add_row(self.row("databases filled/s", thousands, |system| {
            system.filled_per_second
        }));
        table.add_row(self.row("bytes on disk, idle", thousands, |system| {
            Some(system.idle?.disk_bytes)
        }));
        self.add_reads(table, "first read", |system| system.read_cold.as_ref());
        self.add_reads(table, "read, open", |system| system.read_open.as_ref());

        // All systems have measured the same numbers of active databases, in the same order.
        if let Some(first) = self.systems.first() {
            for (index, writing) in first.writes.iter().enumerate() {
                self.add_writes(table, index, writing.active);
            }
        }
    }

    /// Adds the rows with the latencies of one kind of read.
    fn add_reads(&self, table: &mut Table, title: &str, find_reads: FindReads) {
        let quantiles: [(&str, Quantile); 3] = [
            ("p50", |latencies| latencies.p50),
            ("p99", |latencies| latencies.p99),
            ("max", |latencies| latencies.max),
        ];
        for (name, quantile) in quantiles {
            let number = |system: &SystemReport| match find_reads(system) {
                Some(reads) if reads.operations > 0 => Some(quantile(&reads.latency_us)),
                _ => None,
            };
            table.add_row(self.row(&format!("{title}, {name}"), latency, number));
        }
    }

    /// Adds the rows for each system's writes at `index`, which went to `active` databases.
    fn add_writes(&self, table: &mut Table, index: usize, active: u32) {
        let title = format!("{} active", thousands(active.into()));
        let throughput = |system: &SystemReport| {
            let writing = system.writes.get(index)?;
            Some(writing.throughput_per_second)
        };
        table.add_row(self.row(&format!("{title}: writes/s"), thousands, throughput));

        let quantiles: [(&str, Quantile); 3] = [
            ("p50", |latencies| latencies.p50),
            ("p99", |latencies| latencies.p99),
            ("p99.9", |latencies| latencies.p99_9),
        ];
        for (name, quantile) in quantiles {
            let number = |system: &SystemReport| match system.writes.get(index) {
                Some(writing) if writing.operations > 0 => Some(quantile(&writing.latency_us)),
                _ => None,
            };
            table.add_row(self.row(&format!("{title}: {name}"), latency, number));
        }
    }

    /// Returns the title, each system's number, and the ratios of Cirrus, which is the first
    /// system, to each other one.
    fn row(
        &self,
        title: &str,
        show: fn(f64) -> String,
        number_of: impl Fn(&SystemReport) -> Option<f64>,
    ) -> Vec<String> {
        let numbers: Vec<Option<f64>> = self.systems.iter().map(number_of).collect();
        let dash = || "–".to_owned();

        let mut cells = vec![title.to_owned()];
        for number in &numbers {
            cells.push(number.map_or_else(dash, show));
        }
        if let Some((cirrus, peers)) = numbers.split_first() {
            for peer in peers {
                cells.push(match (*cirrus, *peer) {
                    (Some(cirrus), Some(peer)) if peer > 0.0 => ratio(cirrus / peer),
                    _ => dash(),
                });
            }
        }
        cells
    }
}

type FindReads = fn(&SystemReport) -> Option<&Reads>;
type Quantile = fn(&Latencies) -> f64;

impl fmt::Display for SqlReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let peers = self.systems.iter().skip(1);
        let ratios: Vec<String> = peers
            .map(|system| format!("cirrus to {}", system.system))
            .collect();
        let mut header = vec![""];
        header.extend(self.systems.iter().map(|system| system.system.as_str()));
        header.extend(ratios.iter().map(String::as_str));

        let mut table = table(&header, 1);
        self.add_rows(&mut table);
        writeln!(f, "{table}")?;

        self.write_setup(f)?;
        for system in &self.systems {
            system.write_details(f)?;
        }
        Ok(())
    }
}

impl SqlReport {
    /// Writes the line that describes the run.
    fn write_setup(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let writers = if self.clients == 1 {
            "1 client writes".to_owned()
        } else {
            format!("{} clients write", self.clients)
        };
        write!(
            f,
            "{} databases of {} contacts · {writers}, one reads · {} s each · {}, {}",
            thousands(self.databases.into()),
            self.rows,
            self.seconds,
            counted(self.nodes, "node"),
            counted(self.shards, "data shard"),
        )?;
        if self.restarted {
            write!(f, ", started again after the fill")?;
        }
        writeln!(f)
    }
}

impl IdleSize {
    /// Writes the line about the size of an idle database in the system `name`.
    fn write_line(&self, f: &mut fmt::Formatter<'_>, name: &str) -> fmt::Result {
        let bytes = thousands(self.disk_bytes);
        write!(
            f,
            "{name}: an idle database takes {bytes} bytes on each disk"
        )?;
        if let Some(bytes) = self.uncompressed_bytes {
            write!(f, ", its pages {} before compression", thousands(bytes))?;
        }
        if self.unflushed_memory_bytes >= 1.0 {
            let bytes = thousands(self.unflushed_memory_bytes);
            write!(f, "; {bytes} more are in memory and not flushed yet")?;
        }
        if let (Some(log_bytes), Some(snapshot_bytes)) = (self.log_bytes, self.snapshot_bytes) {
            write!(
                f,
                "; beside it, a node's log takes {:.0} MB, its snapshots {:.0} MB",
                log_bytes as f64 / 1e6,
                snapshot_bytes as f64 / 1e6
            )?;
        }
        writeln!(f)
    }
}

impl SystemReport {
    /// Writes what the table leaves out: sizes, settings, processor time and errors.
    fn write_details(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = &self.system;
        if let Some(idle) = &self.idle {
            idle.write_line(f, name)?;
        }
        if let Some(connections) = self.connections_max {
            writeln!(
                f,
                "{name}: synchronous=FULL, up to {} connections stay open",
                thousands(connections as f64)
            )?;
        }

        for writing in &self.writes {
            let Some(processors) = writing.generator_processors else {
                continue;
            };
            let active = thousands(writing.active.into());
            write!(
                f,
                "{name}, {active} active: this process used {processors:.2} processors"
            )?;
            if let Some(server) = writing.server_cpu_us {
                write!(f, ", the nodes {server:.1} us for a write")?;
            }
            writeln!(f)?;
        }

        for (kind, tally) in self.errors() {
            writeln!(
                f,
                "{name}: {} × {kind}: {}",
                thousands(tally.count as f64),
                tally.example
            )?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
