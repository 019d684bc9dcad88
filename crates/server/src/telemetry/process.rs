//! The metrics that Prometheus' own libraries report for every process. They are read for each
//! scrape, and bypass the recorder, whose counters cannot hold fractions of a second.
//!
//! A figure that the system does not provide is left out.

// A simulated node has no page of metrics.
#![allow(clippy::disallowed_methods)]

use std::fs;
use std::sync::LazyLock;

use cirrus_platform::cpu_clock;
use nix::sys::resource::{Resource, getrlimit};

/// The unit of times in `/proc`, which Linux calls `USER_HZ`.
const TICKS_PER_SECOND: f64 = 100.0;
/// The index of `starttime` among the fields of `/proc/self/stat` after the program's name.
const START_TIME_FIELD: usize = 19;
const DESCRIPTORS: &str = "/proc/self/fd";

/// Read only once, since a step of the system's clock would otherwise look like a restart.
static START_TIME: LazyLock<Option<f64>> = LazyLock::new(start_time);

/// Appends the metrics to a page in Prometheus' text format.
pub(crate) fn render(page: &mut String) {
    let mut add = |name: &str, help: &str, value: Option<f64>| {
        let Some(value) = value else { return };
        let kind = if name.ends_with("_total") {
            "counter"
        } else {
            "gauge"
        };
        page.push_str(&format!(
            "# HELP {name} {help}\n# TYPE {name} {kind}\n{name} {value}\n\n"
        ));
    };
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let bytes = |label: &str| figure(&status, label).map(|kibibytes| kibibytes * 1024.0);

    add(
        "process_cpu_seconds_total",
        "CPU time that the process has used, in user and system mode.",
        Some(cpu_clock::process_time().as_secs_f64()),
    );
    add(
        "process_resident_memory_bytes",
        "Resident memory (RSS) of the process.",
        bytes("VmRSS:"),
    );
    add(
        "process_resident_memory_anon_bytes",
        "Resident memory of the heap and the stacks, without the program's code.",
        bytes("RssAnon:"),
    );
    add(
        "process_resident_memory_peak_bytes",
        "Highest resident memory since the process started.",
        bytes("VmHWM:"),
    );
    add(
        "process_virtual_memory_bytes",
        "Reserved address space, most of which is never used.",
        bytes("VmSize:"),
    );
    add(
        "process_threads",
        "Number of threads in the process.",
        figure(&status, "Threads:"),
    );
    add(
        "process_open_fds",
        "Number of open file descriptors.",
        open_descriptors(),
    );
    add(
        "process_max_fds",
        "Limit on the number of open file descriptors.",
        descriptors_max(),
    );
    add(
        "process_start_time_seconds",
        "Unix time at which the process started.",
        *START_TIME,
    );
}

/// Returns the number after the label with which a line begins.
fn figure(text: &str, label: &str) -> Option<f64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(label))?;
    rest.split_whitespace().next()?.parse().ok()
}

fn open_descriptors() -> Option<f64> {
    // Since Linux 6.2, the directory's size is their number, which saves listing thousands.
    match fs::metadata(DESCRIPTORS).ok()?.len() {
        0 => Some(fs::read_dir(DESCRIPTORS).ok()?.count() as f64),
        count => Some(count as f64),
    }
}

fn descriptors_max() -> Option<f64> {
    let (soft, _hard) = getrlimit(Resource::RLIMIT_NOFILE).ok()?;
    Some(soft as f64)
}

fn start_time() -> Option<f64> {
    let boot_time = figure(&fs::read_to_string("/proc/stat").ok()?, "btime ")?;
    let stat = fs::read_to_string("/proc/self/stat").ok()?;
    // The program's name is in parentheses, and may itself contain spaces and parentheses.
    let (_, fields) = stat.rsplit_once(')')?;
    let ticks: f64 = fields
        .split_whitespace()
        .nth(START_TIME_FIELD)?
        .parse()
        .ok()?;
    Some(boot_time + ticks / TICKS_PER_SECOND)
}
