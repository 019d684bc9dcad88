//! Finds how much of its machine this process may use. A container or systemd limits that through
//! control groups (cgroups v1 and v2).
//!
//! The standard library already counts processors by these limits. For memory, the libraries that
//! we found either manage control groups, or miss the limit of a parent group, which is where
//! Kubernetes and systemd often set it.

use std::path::Path;

/// Version 1 has no word for "no limit", but a number near 2^63.
const UNLIMITED_BYTES: u64 = 1 << 62;

/// Version 2 has one hierarchy for all controllers, and names none of them.
const VERSION_2: &str = "";

/// Returns the number of processors on which this process may run; 1 if the system does not say.
pub fn processors() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// The limits of a process. The default has none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ResourceLimits {
    /// The memory above which the kernel slows the process down or kills it, in bytes. That is the
    /// machine's, unless a control group has less.
    pub memory_bytes: Option<u64>,
    /// The number of processors on which the process may run; 0 if that is not known.
    pub processors: usize,
    /// Whether the kernel pauses the process once it has used its share of the processors' time.
    pub has_cpu_quota: bool,
}

impl ResourceLimits {
    /// Returns the limits of this process. A file that cannot be read sets none, since most systems
    /// have only some of them.
    #[allow(clippy::disallowed_methods)]
    pub fn of_this_process() -> ResourceLimits {
        ResourceLimits {
            processors: processors(),
            ..Self::from_files(|path| std::fs::read_to_string(path).ok())
        }
    }

    fn from_files(read: impl Fn(&Path) -> Option<String>) -> ResourceLimits {
        let groups = ControlGroups {
            memberships: read(Path::new("/proc/self/cgroup")).unwrap_or_default(),
            read: &read,
        };

        let memory_limits = [
            groups.limits(VERSION_2, "memory.max"),
            groups.limits(VERSION_2, "memory.high"),
            groups.limits("memory", "memory.limit_in_bytes"),
            Vec::from_iter(
                read(Path::new("/proc/meminfo")).and_then(|text| bytes_in_line(&text, "MemTotal:")),
            ),
        ];
        let lowest_memory_limit = memory_limits.into_iter().flatten().min();

        let has_cpu_quota = !groups.limits(VERSION_2, "cpu.max").is_empty()
            || !groups.limits("cpu", "cpu.cfs_quota_us").is_empty();
        ResourceLimits {
            memory_bytes: lowest_memory_limit.filter(|bytes| *bytes < UNLIMITED_BYTES),
            processors: 0,
            has_cpu_quota,
        }
    }
}

/// Returns the memory that this process uses; `None` in a simulation, or without Linux's `/proc`.
pub fn resident_bytes() -> Option<u64> {
    if crate::threads::are_simulated() {
        return None;
    }

    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    bytes_in_line(&status, "VmRSS:")
}

/// Finds the line with this label in a file of `/proc`, and returns its size, whose "kB" are KiB.
fn bytes_in_line(text: &str, label: &str) -> Option<u64> {
    let size = text.lines().find_map(|line| line.strip_prefix(label))?;
    let kib: u64 = size.strip_suffix("kB")?.trim().parse().ok()?;
    kib.checked_mul(1024)
}

/// The control groups to which this process belongs.
struct ControlGroups<'a> {
    /// The text of `/proc/self/cgroup`. Each line is "NUMBER:CONTROLLERS:PATH".
    memberships: String,
    read: &'a dyn Fn(&Path) -> Option<String>,
}

impl ControlGroups<'_> {
    /// Returns the limits that a controller's file sets, in this process's group and its parents.
    fn limits(&self, controller: &str, file: &str) -> Vec<u64> {
        let root = Path::new("/sys/fs/cgroup").join(controller);

        let mut limits = Vec::new();
        for line in self.memberships.lines() {
            let Some(group) = group_of(line, controller) else {
                continue;
            };
            // The ancestors include the root. A container may see its own group there, and nothing
            // at the path that the line names.
            for ancestor in group.ancestors() {
                if let Some(limit) = self.read_limit(&root.join(ancestor).join(file)) {
                    limits.push(limit);
                }
            }
        }
        limits
    }

    /// Returns the number with which a file begins. Both "max" and "-1" mean that there is none.
    fn read_limit(&self, path: &Path) -> Option<u64> {
        let text = (self.read)(path)?;
        let first_word = text.split_whitespace().next()?;
        first_word.parse().ok()
    }
}

/// Returns the relative path of the group in a line of `/proc/self/cgroup`, if the line is about
/// this controller.
fn group_of<'a>(line: &'a str, controller: &str) -> Option<&'a Path> {
    let (_number, controllers_and_path) = line.split_once(':')?;
    let (controllers, path) = controllers_and_path.split_once(':')?;
    if !controllers.split(',').any(|name| name == controller) {
        return None;
    }
    Some(Path::new(path.trim_start_matches('/')))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limits(groups: &str, files: &[(&str, &str)]) -> (Option<u64>, bool) {
        let found = ResourceLimits::from_files(|path| match path.strip_prefix("/sys/fs/cgroup") {
            Ok(path) => files
                .iter()
                .find(|(name, _)| Path::new(name) == path)
                .map(|(_, text)| format!("{text}\n")),
            Err(_) => Some(groups.to_owned()),
        });
        (found.memory_bytes, found.has_cpu_quota)
    }

    #[test]
    fn the_lowest_limit_of_all_parent_groups_counts() {
        let files = [
            ("a/b/memory.max", "max"),
            ("a/memory.max", "700"),
            ("a/b/memory.high", "900"),
            ("a/cpu.max", "5 10"),
        ];
        assert_eq!(limits("0::/a/b", &files), (Some(700), true));
        assert_eq!(
            limits("0::/", &[("memory.max", "512"), ("cpu.max", "max 100000")]),
            (Some(512), false)
        );
    }

    #[test]
    fn the_machines_memory_counts_unless_a_group_has_less() {
        let memory_bytes = |group_limit: &str| {
            let read = |path: &Path| match path.to_str() {
                Some("/proc/meminfo") => Some("MemTotal:    4 kB\nMemFree: 1 kB\n".to_owned()),
                Some("/proc/self/cgroup") => Some("0::/".to_owned()),
                Some("/sys/fs/cgroup/memory.max") => Some(group_limit.to_owned()),
                _ => None,
            };
            ResourceLimits::from_files(read).memory_bytes
        };
        assert_eq!(memory_bytes("max"), Some(4096));
        assert_eq!(memory_bytes("9000"), Some(4096));
        assert_eq!(memory_bytes("1000"), Some(1000));
    }

    #[test]
    fn a_container_with_version_1_finds_its_limits_at_the_root() {
        let groups = "4:memory:/docker/1f\n3:cpu,cpuacct:/docker/1f\n0::/";
        let files = |memory, cpu| {
            [
                ("memory/memory.limit_in_bytes", memory),
                ("cpu/cpu.cfs_quota_us", cpu),
            ]
        };
        assert_eq!(limits(groups, &files("512", "50000")), (Some(512), true));
        assert_eq!(
            limits(groups, &files("9223372036854771712", "-1")),
            (None, false)
        );
    }
}
