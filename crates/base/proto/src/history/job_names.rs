//! The names by which `cirrus jobs` knows restores: a prefix, and the id in hexadecimal.

/// The names of one kind of job.
pub(super) struct JobNames {
    prefix: &'static str,
}

pub(super) const RESTORES: JobNames = JobNames { prefix: "restore-" };
pub(super) const USER_RESTORES: JobNames = JobNames {
    prefix: "restore-user-",
};

impl JobNames {
    pub(super) fn name_of(&self, id: u64) -> String {
        format!("{}{id:016x}", self.prefix)
    }

    /// The reverse of [`Self::name_of`]. Returns `None` for the name of any other job.
    pub(super) fn id_of(&self, name: &str) -> Option<u64> {
        let digits = name.strip_prefix(self.prefix)?;
        u64::from_str_radix(digits, 16).ok().filter(|id| *id != 0)
    }
}
