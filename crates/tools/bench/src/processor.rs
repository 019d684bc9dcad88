//! Measures the processor time that the load generator itself uses.

use std::time::Duration;

/// Linux counts process times in hundredths of a second in /proc, whatever tick rate the kernel
/// itself uses.
const TICKS_PER_SECOND: u64 = 100;

/// Returns the user and system time of this process so far, or `None` if the system does not report
/// it.
pub(crate) fn time_used() -> Option<Duration> {
    parse(&std::fs::read_to_string("/proc/self/stat").ok()?)
}

/// Parses fields 14 and 15 of proc(5)'s stat: utime and stime. Field 2, the program's name, may
/// contain spaces.
fn parse(stat: &str) -> Option<Duration> {
    let (_, after_name) = stat.rsplit_once(')')?;
    let mut times = after_name
        .split_ascii_whitespace()
        .skip(11)
        .map(|field| field.parse::<u64>().ok());
    let ticks = times.next()?? + times.next()??;
    Some(Duration::from_millis(ticks * (1000 / TICKS_PER_SECOND)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_times_are_found_behind_an_awkward_program_name() {
        let stat = "42 (a b) c) S 1 2 3 4 5 6 7 8 9 10 150 50 0 0 20 0 1 0 100 1 1";
        assert_eq!(parse(stat), Some(Duration::from_secs(2)));
        assert_eq!(parse("nonsense"), None);
    }
}
