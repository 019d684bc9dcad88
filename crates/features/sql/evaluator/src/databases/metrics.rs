//! Records the cost of requests to databases by kind, as metrics.
//!
//! Users and dbnames are not labels, since clients can invent any number of them.

use std::time::Duration;

use cirrus_proto::Failure;
use cirrus_sql::{Databases, PoolUsage, Statistics};
use metrics::{Counter, Gauge, Histogram, Unit};

/// Kinds of requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum RequestKind {
    #[default]
    Execute,
    /// The statements in a batch for one database.
    Batch,
    /// `sql.exec` and `sql.query` in a procedure.
    Call,
    Remove,
    Import,
    Upgrade,
    Query,
    Stream,
    Describe,
    List,
    /// The commit of a private copy.
    Commit,
    /// A page of a query over all users.
    Fleet,
    /// A connection's transaction that has arrived whole.
    OneShot,
}

impl RequestKind {
    const ALL: [RequestKind; 13] = [
        RequestKind::Execute,
        RequestKind::Batch,
        RequestKind::Call,
        RequestKind::Remove,
        RequestKind::Import,
        RequestKind::Upgrade,
        RequestKind::Query,
        RequestKind::Stream,
        RequestKind::Describe,
        RequestKind::List,
        RequestKind::Commit,
        RequestKind::Fleet,
        RequestKind::OneShot,
    ];

    fn name(self) -> &'static str {
        match self {
            RequestKind::Execute => "execute",
            RequestKind::Batch => "batch",
            RequestKind::Call => "call",
            RequestKind::Remove => "remove",
            RequestKind::Import => "import",
            RequestKind::Upgrade => "upgrade",
            RequestKind::Query => "query",
            RequestKind::Stream => "stream",
            RequestKind::Describe => "describe",
            RequestKind::List => "list",
            RequestKind::Commit => "commit",
            RequestKind::Fleet => "fleet",
            RequestKind::OneShot => "one_shot",
        }
    }
}

/// Registers descriptions of this module's metrics.
pub(crate) fn describe() {
    metrics::describe_counter!(
        "cirrus_sql_requests_total",
        "SQL requests, by kind. For example, `batch` counts SQL in batches, and `call` counts \
         `sql.exec` and `sql.query` in procedures. Label: `request`."
    );
    metrics::describe_counter!(
        "cirrus_sql_failures_total",
        "SQL requests that failed. Labels: `request`, `reason`."
    );
    metrics::describe_histogram!(
        "cirrus_sql_seconds",
        Unit::Seconds,
        "Time that a SQL request took to run. For the kind `stream`, only CPU time counts. Label: \
         `request`."
    );
    metrics::describe_counter!(
        "cirrus_sql_write_bytes_total",
        Unit::Bytes,
        "Size of the data that SQL requests have written. Label: `request`."
    );
    metrics::describe_counter!(
        "cirrus_sql_pages_written_total",
        "Database pages that SQL statements have written or removed."
    );
    metrics::describe_counter!(
        "cirrus_sql_opens_total",
        "SQL requests whose database had to be `opened`, was `found_open`, or was `reassigned` an \
         open connection. If many are `opened`, raise `sql.open_bytes`. Label: `database`."
    );
    metrics::describe_counter!(
        "cirrus_sql_upgrades_total",
        "Migrations of a database to another schema version. The outcome is `upgraded` or \
         `failed`. Label: `outcome`."
    );
    metrics::describe_gauge!(
        "cirrus_sql_open_databases",
        "Databases that stay open between requests."
    );
    metrics::describe_gauge!(
        "cirrus_sql_open_bytes",
        Unit::Bytes,
        "Memory of the databases that stay open between requests."
    );
}

struct RequestMeters {
    requests: Counter,
    seconds: Histogram,
    write_bytes: Counter,
}

impl RequestMeters {
    fn new(kind: RequestKind) -> Self {
        let name = kind.name();
        RequestMeters {
            requests: metrics::counter!("cirrus_sql_requests_total", "request" => name),
            seconds: metrics::histogram!("cirrus_sql_seconds", "request" => name),
            write_bytes: metrics::counter!("cirrus_sql_write_bytes_total", "request" => name),
        }
    }
}

/// The metrics of the node's pool of connections.
pub(crate) struct PoolMeters {
    pub(crate) opened: Counter,
    pub(crate) found_open: Counter,
    pub(crate) reassigned: Counter,
    open: Gauge,
    open_bytes: Gauge,
}

impl PoolMeters {
    pub(crate) fn new() -> Self {
        PoolMeters {
            opened: metrics::counter!("cirrus_sql_opens_total", "database" => "opened"),
            found_open: metrics::counter!("cirrus_sql_opens_total", "database" => "found_open"),
            reassigned: metrics::counter!("cirrus_sql_opens_total", "database" => "reassigned"),
            open: metrics::gauge!("cirrus_sql_open_databases"),
            open_bytes: metrics::gauge!("cirrus_sql_open_bytes"),
        }
    }

    pub(crate) fn report(&self, usage: PoolUsage) {
        self.open.set(usage.connections as f64);
        self.open_bytes.set(usage.bytes as f64);
    }
}

/// The metrics for the requests of one executor or reader.
pub(crate) struct SqlMeters {
    by_kind: [RequestMeters; RequestKind::ALL.len()],
    pool: PoolMeters,
    pages_written: Counter,
    upgrades: Counter,
    failed_upgrades: Counter,
    /// The statistics that were last reported.
    reported: Statistics,
}

impl SqlMeters {
    pub(crate) fn new() -> Self {
        SqlMeters {
            by_kind: RequestKind::ALL.map(RequestMeters::new),
            pool: PoolMeters::new(),
            pages_written: metrics::counter!("cirrus_sql_pages_written_total"),
            upgrades: metrics::counter!("cirrus_sql_upgrades_total", "outcome" => "upgraded"),
            failed_upgrades: metrics::counter!("cirrus_sql_upgrades_total", "outcome" => "failed"),
            reported: Statistics::default(),
        }
    }

    /// Records a request that was evaluated.
    pub(crate) fn record<T>(
        &mut self,
        kind: RequestKind,
        took: Duration,
        outcome: &Result<T, Failure>,
        write_bytes: usize,
    ) {
        let meters = &self.by_kind[kind as usize];
        meters.requests.increment(1);
        meters.seconds.record(took);
        match outcome {
            Ok(_) => meters.write_bytes.increment(write_bytes as u64),
            Err(failure) => {
                let labels = [
                    ("request", kind.name()),
                    ("reason", failure.reason.as_str()),
                ];
                metrics::counter!("cirrus_sql_failures_total", &labels).increment(1);
            }
        }
    }

    /// Stops counting the databases that were followed so far. New ones count from zero.
    pub(crate) fn forget_databases(&mut self) {
        self.reported = Statistics::default();
    }

    /// Adds the changes since the last report to the metrics.
    pub(crate) fn follow(&mut self, databases: &Databases) {
        let now = databases.statistics();
        let before = std::mem::replace(&mut self.reported, now);
        self.pool
            .reassigned
            .increment(now.reassigned - before.reassigned);
        self.pool.opened.increment(now.opened - before.opened);
        self.pool
            .found_open
            .increment(now.found_open - before.found_open);
        self.pages_written
            .increment(now.pages_written - before.pages_written);
        self.upgrades.increment(now.upgrades - before.upgrades);
        self.failed_upgrades
            .increment(now.failed_upgrades - before.failed_upgrades);

        self.pool.report(PoolUsage {
            connections: now.open,
            bytes: now.open_bytes,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_has_meters_of_its_own() {
        for (place, kind) in RequestKind::ALL.into_iter().enumerate() {
            assert_eq!(kind as usize, place, "{}", kind.name());
        }
    }
}
