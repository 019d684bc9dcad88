//! Observes the nodes: writes the trace, and counts what happens on rare paths of the code.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use cirrus_client::ClientError;
use cirrus_storage::StorageError;
use metrics::{
    Counter, CounterFn, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit,
};
use parking_lot::Mutex;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};
use tracing_subscriber::registry::LookupSpan;

use crate::disk::DISK_ERROR;
use crate::time;

/// The host that runs now, for the trace. 0 stands for the clients and the world itself.
static HOST: AtomicUsize = AtomicUsize::new(0);
/// Whether a process is being killed. What it counts while its tasks are dropped would not happen
/// in a real process.
static IS_DYING: AtomicBool = AtomicBool::new(false);
/// The first failure inside a node, such as a panic, or a Raft group that failed although its disk
/// worked. Nodes recover from most of these failures, so that nothing else reveals them.
static FAILURE: Mutex<Option<String>> = Mutex::new(None);

/// Everything that was observed. Clones refer to the same data.
#[derive(Clone, Default)]
pub(crate) struct Observer(Arc<Seen>);

#[derive(Default)]
struct Seen {
    prints: bool,
    sees_raft: bool,
    hash: AtomicU64,
    counters: Mutex<BTreeMap<String, Arc<AtomicU64>>>,
    group_failures: Mutex<GroupFailures>,
}

/// Tells the failures of Raft groups that a fault explains from those that are defects.
#[derive(Default)]
struct GroupFailures {
    /// The hosts on which a fault has ended a state machine, whose group has not failed yet. If
    /// openraft's core finds the state machine gone before it receives its error, the group fails
    /// without naming the cause.
    hosts_with_ended_state_machine: BTreeSet<usize>,
    /// In other runs, the disks' reserve must keep every write from finding a disk full.
    may_disks_be_full: bool,
}

impl GroupFailures {
    /// Takes note of a line of a host's log. Returns false if it reports a failure of a group that
    /// no fault explains.
    fn accept(&mut self, host: usize, line: &str) -> bool {
        let names_full_disk = self.may_disks_be_full && StorageError::is_full_disk_in(line);
        let names_fault =
            names_full_disk || line.contains(DISK_ERROR) || StorageError::is_damage_in(line);
        if names_fault && line.starts_with("ERROR state machine worker failed") {
            self.hosts_with_ended_state_machine.insert(host);
        }
        if !line.starts_with("ERROR the shard's Raft group failed") {
            return true;
        }

        let follows_fault = self.hosts_with_ended_state_machine.remove(&host);
        let has_lost_cause = follows_fault && line.contains("its state machine ended");
        // After a panic, the panic itself says more.
        names_fault || has_lost_cause || line.contains("failure=\"panicked\"")
    }

    /// Forgets a host's faults, which cannot explain a failure in its next process.
    fn forget(&mut self, host: usize) {
        self.hosts_with_ended_state_machine.remove(&host);
    }
}

impl Observer {
    /// From now on, a full disk explains the failure of a group.
    pub(crate) fn expect_full_disks(&self) {
        self.0.group_failures.lock().may_disks_be_full = true;
    }

    /// Starts to observe all code in the process. If `prints` is set, the trace goes to standard
    /// output. `sees_raft` adds all messages of openraft, which make the trace long.
    pub(crate) fn install(prints: bool, sees_raft: bool) -> anyhow::Result<Observer> {
        std::panic::set_hook(Box::new(|panic| fail(panic.to_string())));
        let observer = Observer(Arc::new(Seen {
            prints,
            sees_raft,
            ..Seen::default()
        }));
        metrics::set_global_recorder(observer.clone())?;
        tracing::subscriber::set_global_default(
            tracing_subscriber::registry().with(observer.clone()),
        )?;
        Ok(observer)
    }

    pub(crate) fn run_as(&self, host: usize) {
        HOST.store(host, Ordering::Relaxed);
    }

    /// Takes note that a host's process has ended.
    pub(crate) fn process_ended(&self, host: usize) {
        self.0.group_failures.lock().forget(host);
    }

    /// Adds a line to the trace.
    pub(crate) fn line(&self, text: &str) {
        let at = time::now();
        let host = match HOST.load(Ordering::Relaxed) {
            0 => "world ".to_owned(),
            host => format!("node {host}"),
        };
        let line = format!(
            "{:>4}.{:06} {host}  {text}",
            at.as_secs(),
            at.subsec_micros()
        );
        // FNV-1a. The order of the lines matters.
        let hash = line.bytes().fold(
            self.0.hash.load(Ordering::Relaxed) ^ 0xcbf2_9ce4_8422_2325,
            |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3),
        );
        self.0.hash.store(hash, Ordering::Relaxed);
        if self.0.prints {
            crate::output::line(&line);
        }
    }

    /// Returns a hash of the trace. Two runs with the same hash wrote the same trace.
    pub(crate) fn hash(&self) -> u64 {
        self.0.hash.load(Ordering::Relaxed)
    }

    /// Returns the value of a metric's counter.
    pub(crate) fn counter(&self, name: &str) -> u64 {
        self.0
            .counters
            .lock()
            .get(name)
            .map_or(0, |value| value.load(Ordering::Relaxed))
    }

    /// Returns the values of the counters, by the names of their metrics.
    pub(crate) fn counters(&self) -> BTreeMap<String, u64> {
        let counters = self.0.counters.lock();
        counters
            .iter()
            .map(|(name, value)| (name.clone(), value.load(Ordering::Relaxed)))
            .collect()
    }
}

/// Makes the run fail.
pub(crate) fn fail(problem: String) {
    FAILURE.lock().get_or_insert(problem);
}

/// Returns the first failure that must not happen, whatever the faults are.
pub(crate) fn failure() -> Option<String> {
    FAILURE.lock().clone()
}

/// Sets whether a process is being killed.
pub(crate) fn set_dying(is_dying: bool) {
    IS_DYING.store(is_dying, Ordering::Relaxed);
}

/// Counts the reason for which a request failed.
pub(crate) fn count_refusal(error: &ClientError) {
    metrics::counter!(format!("refused_{}", error.reason_name())).increment(1);
}

struct Count(Arc<AtomicU64>);

impl CounterFn for Count {
    fn increment(&self, value: u64) {
        if !IS_DYING.load(Ordering::Relaxed) {
            self.0.fetch_add(value, Ordering::Relaxed);
        }
    }

    fn absolute(&self, value: u64) {
        self.0.fetch_max(value, Ordering::Relaxed);
    }
}

impl Recorder for Observer {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        let value = self
            .0
            .counters
            .lock()
            .entry(key.name().to_owned())
            .or_default()
            .clone();
        Counter::from_arc(Arc::new(Count(value)))
    }

    fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::noop()
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }
}

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for Observer {
    fn enabled(&self, metadata: &tracing::Metadata<'_>, _: Context<'_, S>) -> bool {
        let has_all = self.0.sees_raft || metadata.target().starts_with("cirrus");
        *metadata.level() <= if has_all { Level::INFO } else { Level::ERROR }
    }

    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut text = Text(event.metadata().level().to_string());
        event.record(&mut text);

        let host = HOST.load(Ordering::Relaxed);
        let is_accepted = self.0.group_failures.lock().accept(host, &text.0);
        if !is_accepted {
            fail(text.0.clone());
        }
        self.line(&text.0);
    }
}

struct Text(String);

impl Visit for Text {
    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        // Writing to a string cannot fail.
        let _ = match field.name() {
            "message" => write!(self.0, " {value:?}"),
            name => write!(self.0, " {name}={value:?}"),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_may_fail_without_a_cause_only_after_a_fault_has_ended_its_state_machine() {
        let group_failed =
            "ERROR the shard's Raft group failed shard=1 failure=\"its state machine ended\"";
        let by_defect = "ERROR state machine worker failed error=a defect";
        let by_fault = format!("ERROR state machine worker failed error={DISK_ERROR}");
        let mut failures = GroupFailures::default();

        failures.accept(1, by_defect);
        assert!(!failures.accept(1, group_failed));

        failures.accept(1, &by_fault);
        assert!(!failures.accept(2, group_failed), "on another host");
        assert!(failures.accept(1, group_failed));
        assert!(!failures.accept(1, group_failed), "for a second time");

        failures.accept(1, &by_fault);
        failures.forget(1);
        assert!(!failures.accept(1, group_failed), "in the next process");
    }
}
