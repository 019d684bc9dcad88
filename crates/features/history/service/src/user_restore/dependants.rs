//! Finds the library versions that run other libraries' code through `require`.
//!
//! The history only records the procedure that was called. But a version's requirements never
//! change, so the catalog tells which code such a call could run.

use std::collections::{BTreeMap, BTreeSet};

use cirrus_catalog::{Reads, libraries};
use cirrus_proto::Failure;
use cirrus_proto::v1::Library;

use crate::changes::filter::ProcedurePattern;

/// The libraries of which some stored version requires some version of a searched library.
#[derive(Default)]
pub(super) struct Dependants {
    /// For each of their stored versions, whether it requires one of the searched versions.
    libraries: BTreeMap<String, BTreeMap<u64, bool>>,
}

/// Whether a version requires a searched one, directly or through other libraries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Dependence {
    No,
    Yes,
    /// The version was deleted, and others of its library require a searched library.
    Unknown,
}

impl Dependants {
    /// Reads all stored versions of all libraries.
    pub(super) fn find(
        patterns: &[ProcedurePattern],
        reads: &dyn Reads,
    ) -> Result<Dependants, Failure> {
        let mut stored = Vec::new();
        for library in libraries::libraries(reads)?.libraries {
            stored.extend(libraries::versions(reads, &library.name)?.versions);
        }
        Ok(Dependants::among(&stored, patterns))
    }

    fn among(stored: &[Library], patterns: &[ProcedurePattern]) -> Dependants {
        let related = requiring(stored, |name, _| {
            patterns.iter().any(|pattern| pattern.library == name)
        });
        let dependent = requiring(stored, |name, version| {
            let mut named = patterns.iter().filter(|pattern| pattern.library == name);
            named.any(|pattern| pattern.version.is_none_or(|wanted| wanted == version))
        });
        let related_names: BTreeSet<&str> = related.iter().map(|(name, _)| *name).collect();

        let mut dependants = Dependants::default();
        for Library { name, version, .. } in stored {
            if related_names.contains(name.as_str()) {
                let versions = dependants.libraries.entry(name.clone()).or_default();
                versions.insert(*version, dependent.contains(&(name.as_str(), *version)));
            }
        }
        dependants
    }

    pub(super) fn dependence_of(&self, library: &str, version: u64) -> Dependence {
        let Some(versions) = self.libraries.get(library) else {
            return Dependence::No;
        };
        match versions.get(&version) {
            Some(true) => Dependence::Yes,
            Some(false) => Dependence::No,
            None => Dependence::Unknown,
        }
    }

    /// Returns the versions that are known to require a searched one.
    pub(super) fn versions(&self) -> Vec<ProcedurePattern> {
        let mut patterns = Vec::new();
        for (library, versions) in &self.libraries {
            for (version, _) in versions.iter().filter(|(_, is_dependent)| **is_dependent) {
                patterns.push(ProcedurePattern {
                    library: library.clone(),
                    version: Some(*version),
                    function: None,
                });
            }
        }
        patterns
    }
}

/// Returns the names and numbers of the versions that require a wanted one, directly or indirectly.
fn requiring(stored: &[Library], is_wanted: impl Fn(&str, u64) -> bool) -> BTreeSet<(&str, u64)> {
    let mut found = BTreeSet::new();
    loop {
        let count_before = found.len();
        for library in stored {
            let is_dependent = library.requires.iter().any(|pin| {
                is_wanted(&pin.name, pin.version)
                    || found.contains(&(pin.name.as_str(), pin.version))
            });
            if is_dependent {
                found.insert((library.name.as_str(), library.version));
            }
        }
        if found.len() == count_before {
            return found;
        }
    }
}

#[cfg(test)]
mod tests {
    use cirrus_proto::v1::LibraryRequirement;

    use super::*;

    fn requires(name: &str, version: u64, required: &str, pinned: u64) -> Library {
        let pin = LibraryRequirement {
            name: required.to_owned(),
            version: pinned,
            ..LibraryRequirement::default()
        };
        Library {
            name: name.to_owned(),
            version,
            requires: vec![pin],
            ..Library::default()
        }
    }

    #[test]
    fn a_version_depends_on_all_that_its_pins_reach() -> Result<(), Failure> {
        let stored = [
            requires("app", 1, "shop", 1),
            requires("app", 2, "shop", 2),
            requires("blog", 1, "text", 1),
            requires("shop", 1, "money", 1),
            requires("shop", 2, "money", 2),
        ];
        let dependants = Dependants::among(&stored, &[ProcedurePattern::parse("money@2")?]);
        for (library, version, expected) in [
            ("shop", 1, Dependence::No),
            ("shop", 2, Dependence::Yes),
            ("app", 1, Dependence::No),
            ("app", 2, Dependence::Yes),
            ("app", 3, Dependence::Unknown),
            ("blog", 1, Dependence::No),
            ("blog", 2, Dependence::No),
        ] {
            let actual = dependants.dependence_of(library, version);
            assert_eq!(actual, expected, "{library}@{version}");
        }
        Ok(())
    }
}
