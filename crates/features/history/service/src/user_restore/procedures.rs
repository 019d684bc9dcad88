//! Finds out which procedures a search means: those of a library, or those of a release.

use cirrus_catalog::releases::{self, RELEASES_KEPT};
use cirrus_catalog::{Reads, libraries};
use cirrus_proto::internal::v1::CommandRecord;
use cirrus_proto::name::ProcedureName;
use cirrus_proto::v1::{
    DefinitionKind, Library, ListLibraryVersionsResponse, Release, ReleaseAction, ReleaseChange,
};
use cirrus_proto::{Failure, Reason, time_with_ms};

use super::dependants::{Dependants, Dependence};
use crate::changes::filter::ProcedurePattern;

/// The procedures whose changes are to be undone.
pub(super) struct Procedures {
    patterns: Vec<ProcedurePattern>,
    dependants: Dependants,
    /// When the first of their stored versions was uploaded; `None` if none is stored.
    pub(super) uploaded_at_ms: Option<u64>,
    /// Those of their versions that are active or a canary, as `LIBRARY@VERSION`.
    pub(super) running_versions: Vec<String>,
    /// The project of these versions; empty if there are none.
    pub(super) running_project: String,
}

/// Whether a command is among those to be undone.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Involvement {
    No,
    Yes,
    /// Says why not, and what to do, as the rest of a sentence about the called version.
    Unknown(&'static str),
}

impl Procedures {
    /// Reads `NAME@N` as release N of a project, and any other pattern as that of a library. If
    /// the library NAME has a version N that this release has not stored, it means that version.
    ///
    /// # Errors
    /// INVALID_FIELD if the release is no longer stored, has stored no library, or has only
    /// activated an earlier version.
    pub(super) fn resolve(
        pattern: ProcedurePattern,
        reads: &dyn Reads,
    ) -> Result<Procedures, Failure> {
        let (Some(number), None) = (pattern.version, &pattern.function) else {
            return Procedures::of(vec![pattern], reads);
        };
        let name = &pattern.library;
        let versions = listing_of(reads, name)?.versions;
        let is_version = versions.iter().any(|library| library.version == number);

        let kept = releases::list(reads, name)?.releases;
        let Some(release) = kept.iter().find(|release| number_of(release) == number) else {
            // Releases skip numbers, so a later release does not show that this one has existed.
            let is_too_old = kept.len() >= RELEASES_KEPT
                && kept.iter().all(|release| number_of(release) > number);
            // The history may have calls of a version that was deleted since.
            let may_be_deleted_version = versions.first().is_some_and(|old| old.version > number);
            if is_too_old && !is_version && !may_be_deleted_version {
                let problem = format!(
                    "release {number} of {name} is too old to look up, since only the last {} \
                     releases are stored. Pass LIBRARY@VERSION instead, which `cirrus history \
                     USER` shows for each change",
                    kept.len()
                );
                return Err(Failure::invalid_field("procedure", problem));
            }
            return Procedures::of(vec![pattern], reads);
        };

        let changes = release.plan.iter().flat_map(|plan| &plan.changes);
        let stored: Vec<ProcedurePattern> = changes.filter_map(stored_by).collect();
        if is_version && !stored.contains(&pattern) {
            return Procedures::of(vec![pattern], reads);
        }
        if stored.is_empty() {
            let problem = format!(
                "release {number} of {name} has added or changed no library, so no procedure calls \
                 can be selected by this release; see `cirrus releases {name}`"
            );
            return Err(Failure::invalid_field("procedure", problem));
        }

        let procedures = Procedures::of(stored, reads)?;
        if !is_version {
            procedures.check_are_new_in(release, name)?;
        }
        Ok(procedures)
    }

    /// Fails if a release has brought back an earlier version. The search would also find that
    /// version's calls under earlier releases, and take the users back much too far.
    fn check_are_new_in(&self, release: &Release, project: &str) -> Result<(), Failure> {
        let released_at_ms = release.created_at_ms;
        if self
            .uploaded_at_ms
            .is_none_or(|at_ms| at_ms >= released_at_ms)
        {
            return Ok(());
        }

        let versions: Vec<String> = self.patterns.iter().map(version_name).collect();
        let versions = versions.join(", ");
        let problem = format!(
            "cannot tell which changes release {} of {project} made: the release activated an \
             earlier version, which may also have run before. Specify {versions} instead, and add \
             --since {}",
            number_of(release),
            time_with_ms(released_at_ms)
        );
        Err(Failure::invalid_field("procedure", problem))
    }

    fn of(patterns: Vec<ProcedurePattern>, reads: &dyn Reads) -> Result<Procedures, Failure> {
        let mut procedures = Procedures {
            patterns: Vec::new(),
            dependants: Dependants::default(),
            uploaded_at_ms: None,
            running_versions: Vec::new(),
            running_project: String::new(),
        };

        let mut upload_times_ms = Vec::new();
        for pattern in &patterns {
            let listing = listing_of(reads, &pattern.library)?;
            upload_times_ms.extend(first_upload_ms(pattern, &listing.versions));
            procedures.note_if_running(pattern, listing);
        }
        procedures.uploaded_at_ms = upload_times_ms.into_iter().min();
        procedures.patterns = patterns;
        Ok(procedures)
    }

    /// Adds a pattern's version to the running ones, if it is active or the canary.
    fn note_if_running(
        &mut self,
        pattern: &ProcedurePattern,
        listing: ListLibraryVersionsResponse,
    ) {
        let activation = listing.activation.unwrap_or_default();
        let running = [activation.active_version, activation.canary_version];
        let is_running = pattern
            .version
            .is_some_and(|version| version != 0 && running.contains(&version));
        if !is_running {
            return;
        }

        self.running_versions.push(version_name(pattern));
        if self.running_project.is_empty() {
            self.running_project = listing.project;
        }
    }

    /// Makes the search heed the calls of the versions that require one of these libraries.
    pub(super) fn add_dependants(&mut self, reads: &dyn Reads) -> Result<(), Failure> {
        self.dependants = Dependants::find(&self.patterns, reads)?;

        // A version keeps what it has pinned, even after that was rolled back.
        if self.names_versions() {
            for pattern in self.included_dependants() {
                self.note_if_running(&pattern, listing_of(reads, &pattern.library)?);
            }
        }
        Ok(())
    }

    /// Returns the versions whose calls only match because of what they require.
    fn included_dependants(&self) -> Vec<ProcedurePattern> {
        let mut versions = self.dependants.versions();
        versions.retain(|version| !self.names_function() && !self.patterns.contains(version));
        versions
    }

    /// Returns those versions as `LIBRARY@VERSION`.
    pub(super) fn dependent_versions(&self) -> Vec<String> {
        self.included_dependants()
            .iter()
            .map(version_name)
            .collect()
    }

    /// Whether the procedures are those of certain versions, which no call can precede.
    pub(super) fn names_versions(&self) -> bool {
        self.patterns
            .iter()
            .all(|pattern| pattern.version.is_some())
    }

    fn names_function(&self) -> bool {
        self.patterns
            .iter()
            .any(|pattern| pattern.function.is_some())
    }

    /// Returns whether a command has run one of these procedures.
    pub(super) fn involvement_in(&self, record: &CommandRecord) -> Involvement {
        if self.patterns.iter().any(|pattern| pattern.matches(record)) {
            return Involvement::Yes;
        }
        let Ok(called) = ProcedureName::parse(&record.procedure) else {
            return Involvement::No;
        };
        match self
            .dependants
            .dependence_of(called.library, record.library_version)
        {
            Dependence::No => Involvement::No,
            Dependence::Yes if self.names_function() => Involvement::Unknown(
                "requires the searched library, and the history does not record which of that \
                 library's functions ran. Name the whole library to undo such calls too",
            ),
            Dependence::Yes => Involvement::Yes,
            Dependence::Unknown => Involvement::Unknown(
                "was deleted, and may have required the searched library. Search for that version \
                 separately if it did",
            ),
        }
    }

    /// Whether a command is a call of a function that was named.
    pub(super) fn names_function_of(&self, record: &CommandRecord) -> bool {
        let mut patterns = self.patterns.iter();
        patterns.any(|pattern| pattern.function.is_some() && pattern.matches(record))
    }
}

fn version_name(pattern: &ProcedurePattern) -> String {
    let version = pattern.version.unwrap_or_default();
    format!("{}@{version}", pattern.library)
}

/// Returns when the first of a library's versions that a pattern selects was uploaded.
fn first_upload_ms(pattern: &ProcedurePattern, versions: &[Library]) -> Option<u64> {
    let is_selected = |library: &&Library| match (pattern.version, &pattern.function) {
        (Some(version), _) => library.version == version,
        (None, Some(function)) => library.functions.contains(function),
        (None, None) => true,
    };
    let selected = versions.iter().filter(is_selected);
    selected.map(|library| library.uploaded_at_ms).min()
}

fn number_of(release: &Release) -> u64 {
    release.plan.as_ref().map_or(0, |plan| plan.release_after)
}

/// Returns the library version that a release's change has stored, if any.
fn stored_by(change: &ReleaseChange) -> Option<ProcedurePattern> {
    let is_library = change.kind() == DefinitionKind::Library;
    let is_new = matches!(
        change.action(),
        ReleaseAction::Added | ReleaseAction::Changed
    );
    (is_library && is_new).then(|| ProcedurePattern {
        library: change.name.clone(),
        version: Some(change.version_after),
        function: None,
    })
}

/// Returns a library's stored versions and its activation; none if there is no such library.
fn listing_of(reads: &dyn Reads, name: &str) -> Result<ListLibraryVersionsResponse, Failure> {
    match libraries::versions(reads, name) {
        Err(failure) if failure.reason == Reason::LibraryNotFound => {
            Ok(ListLibraryVersionsResponse::default())
        }
        outcome => outcome,
    }
}
