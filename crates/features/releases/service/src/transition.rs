//! The catalog before and after a release, as the checks see it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};

use cirrus_catalog::releases::Budget;
use cirrus_catalog::{Reads, libraries, library_modules};
use cirrus_lua::ModuleFields;
use cirrus_lua_extensions::EXTENSIONS;
use cirrus_lua_lint::{Constants, constants};
use cirrus_proto::limits::{Limits, SqlLimits};
use cirrus_proto::v1::{DefinitionKind, Library, LuaModule, ReleasePlan};
use cirrus_proto::{Failure, Reason};

pub(crate) struct Transition<'a> {
    pub(crate) before: &'a dyn Reads,
    pub(crate) after: &'a dyn Reads,
    pub(crate) plan: &'a ReleasePlan,
    pub(crate) limits: &'a Limits,
    pub(crate) budget: Budget,
    pub(crate) sql_limits: &'a SqlLimits,
    /// Set once nobody waits for the checks any more.
    pub(crate) cancelled: &'a AtomicBool,
}

/// A file that calls run after the release: a version of a library, or one of its modules.
pub(crate) struct RunningCode {
    /// The library's name, or the module's path.
    pub(crate) path: String,
    /// That of the library.
    pub(crate) header: Library,
    pub(crate) constants: Constants,
    /// Whether the release activates it, or a version that requires it.
    pub(crate) is_activated: bool,
    /// Whether a file of its version has one of the words that were searched for.
    pub(crate) has_word: bool,
}

impl Transition<'_> {
    /// Visits the versions that the release activates, with all that they require. Of the other
    /// active versions, canaries and their requirements, visits those whose sources have one of the
    /// words.
    pub(crate) fn visit_running_code(
        &self,
        words: &[&str],
        visit: &mut dyn FnMut(RunningCode) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let mut seen = BTreeSet::new();
        // Several libraries may carry the same module.
        let mut seen_modules = BTreeSet::new();
        let mut unvisited = self.running_versions(!words.is_empty())?;
        while let Some(version) = unvisited.pop() {
            self.check_may_continue()?;
            let is_first_visit = seen.insert((version.library.clone(), version.number));
            if !is_first_visit {
                continue;
            }

            let stored = libraries::version(self.after, &version.library, version.number)?;
            let is_activated = version.is_activated;
            unvisited.extend(stored.header.requires.iter().map(|pin| RunningVersion {
                library: pin.name.clone(),
                number: pin.version,
                is_activated,
            }));

            // One file may use a word that another one has as a constant.
            let modules = library_modules::read(self.after, &stored.header)?;
            let has_word = has_any(&stored.source, words)
                || modules.iter().any(|module| has_any(&module.source, words));
            if !is_activated && !has_word {
                continue;
            }

            let module_fields = self.module_fields(&stored.header)?;
            let mut visit_file = |path: &str, source: &[u8]| -> Result<(), Failure> {
                visit(RunningCode {
                    path: path.to_owned(),
                    header: stored.header.clone(),
                    constants: constants(path, source, &module_fields)?,
                    has_word,
                    is_activated,
                })
            };
            visit_file(&stored.header.name, &stored.source)?;
            for LuaModule { path, source } in modules {
                self.check_may_continue()?;
                if seen_modules.insert((path.clone(), source.clone())) {
                    visit_file(&path, &source)?;
                }
            }
        }
        Ok(())
    }

    /// Loads a version, and returns what its modules hold.
    fn module_fields(&self, header: &Library) -> Result<BTreeMap<String, ModuleFields>, Failure> {
        if header.modules.is_empty() {
            return Ok(BTreeMap::new());
        }
        match libraries::inspect_version(
            self.after,
            &header.name,
            header.version,
            self.limits,
            EXTENSIONS,
        ) {
            Ok(inspected) => Ok(inspected.module_fields),
            // A stored version that no longer loads must not stop the releases of other projects.
            Err(failure) if failure.reason == Reason::LibraryInvalid => Ok(BTreeMap::new()),
            Err(failure) => Err(failure),
        }
    }

    /// Returns the versions that calls can get. Those that the release activates come last.
    fn running_versions(&self, with_unchanged: bool) -> Result<Vec<RunningVersion>, Failure> {
        let mut versions = Vec::new();
        if with_unchanged {
            for header in libraries::libraries(self.after)?.libraries {
                let activation = libraries::active(self.after, &header.name)?.activation;
                for number in [activation.active_version, activation.canary_version] {
                    versions.push(RunningVersion {
                        library: header.name.clone(),
                        number,
                        is_activated: false,
                    });
                }
            }
        }

        let altered = self.plan.altered(DefinitionKind::Library);
        versions.extend(altered.map(|change| RunningVersion {
            library: change.name.clone(),
            number: change.version_after,
            is_activated: true,
        }));
        versions.retain(|version| version.number != 0);
        Ok(versions)
    }

    /// Must be called before each step of a check. Fails if the checks must end.
    pub(crate) fn check_may_continue(&self) -> Result<(), Failure> {
        if self.cancelled.load(Ordering::Relaxed) {
            return Err(Failure::new(
                Reason::DeadlineExceeded,
                "the release's checks were cancelled, because the request timed out or the client \
                 disconnected; retry with a longer timeout",
            ));
        }
        self.budget.check()
    }
}

fn has_any(source: &[u8], words: &[&str]) -> bool {
    let text = String::from_utf8_lossy(source);
    words.iter().any(|word| text.contains(word))
}

struct RunningVersion {
    library: String,
    number: u64,
    is_activated: bool,
}
