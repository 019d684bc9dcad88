//! Reads the limits that a container or systemd has set for this process, from its control groups
//! (cgroups v1 and v2).
//!
//! The standard library already counts processors by these limits. For memory, the libraries that
//! we found either manage control groups, or miss the limit of a parent group, which is where
//! Kubernetes and systemd often set it.

use std::path::Path;

/// Version 1 has no word for "no limit", but a number near 2^63.
const UNLIMITED_BYTES: u64 = 1 << 62;

/// The limits of a process. The default has none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ResourceLimits {
    /// The memory above which the kernel slows the process down or kills it, in bytes.
    pub memory_bytes: Option<u64>,
    /// Whether the kernel pauses the process once it has used its share of the processors' time.
    pub has_cpu_quota: bool,
}

impl ResourceLimits {
    /// Returns the limits of this process. A file that cannot be read sets none, since most systems
    /// have only some of them.
    #[allow(clippy::disallowed_methods)]
    pub fn of_this_process() -> ResourceLimits {
        Self::from_files(|path| std::fs::read_to_string(path).ok())
    }

    fn from_files(read: impl Fn(&Path) -> Option<String>) -> ResourceLimits {
        let groups = read(Path::new("/proc/self/cgroup")).unwrap_or_default();
        // A line is "NUMBER:CONTROLLERS:PATH", and version 2 names no controllers.
        let numbers = |controller: &str, file: &str| -> Vec<u64> {
            let lines = groups
                .lines()
                .filter_map(|line| line.split_once(':')?.1.split_once(':'));
            let own = lines
                .filter(|(controllers, _)| controllers.split(',').any(|name| name == controller));
            // A container may see its own group at the root, and nothing at the path that the line
            // names.
            let ancestors =
                own.flat_map(|(_, path)| Path::new(path.trim_start_matches('/')).ancestors());
            let texts = ancestors.filter_map(|path| {
                read(
                    &Path::new("/sys/fs/cgroup")
                        .join(controller)
                        .join(path)
                        .join(file),
                )
            });
            texts
                .filter_map(|text| text.split_whitespace().next()?.parse().ok())
                .collect()
        };
        let memory = [
            numbers("", "memory.max"),
            numbers("", "memory.high"),
            numbers("memory", "memory.limit_in_bytes"),
        ];
        ResourceLimits {
            memory_bytes: memory
                .concat()
                .into_iter()
                .min()
                .filter(|bytes| *bytes < UNLIMITED_BYTES),
            has_cpu_quota: !numbers("", "cpu.max").is_empty()
                || !numbers("cpu", "cpu.cfs_quota_us").is_empty(),
        }
    }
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
