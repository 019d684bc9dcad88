//! Finds out which procedures a search means: those of a library, or those of a release.

use cirrus_catalog::releases::{self, RELEASES_KEPT};
use cirrus_catalog::{Reads, libraries};
use cirrus_proto::internal::v1::CommandRecord;
use cirrus_proto::v1::{
    DefinitionKind, ListLibraryVersionsResponse, Release, ReleaseAction, ReleaseChange,
};
use cirrus_proto::{Failure, Reason, time_with_ms};

use crate::changes::filter::ProcedurePattern;

/// The procedures whose changes are to be undone.
pub(super) struct Procedures {
    patterns: Vec<ProcedurePattern>,
    /// When the first of their versions was stored; `None` if that is not known.
    pub(super) uploaded_at_ms: Option<u64>,
    /// Those of their versions that are active or a canary, as `LIBRARY@VERSION`.
    pub(super) running_versions: Vec<String>,
    /// The project of these versions; empty if there are none.
    pub(super) running_project: String,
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

        let mut versions = Vec::new();
        for pattern in &self.patterns {
            let version = pattern.version.unwrap_or_default();
            versions.push(format!("{}@{version}", pattern.library));
        }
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
        let mut upload_times_ms = Vec::new();
        let mut running_versions = Vec::new();
        let mut running_project = String::new();
        for pattern in &patterns {
            let listing = listing_of(reads, &pattern.library)?;
            let mut versions = listing.versions.iter();
            let Some(library) = versions.find(|one| pattern.version == Some(one.version)) else {
                continue;
            };
            upload_times_ms.push(library.uploaded_at_ms);

            let activation = listing.activation.unwrap_or_default();
            if [activation.active_version, activation.canary_version].contains(&library.version) {
                running_versions.push(format!("{}@{}", pattern.library, library.version));
                running_project = listing.project;
            }
        }
        Ok(Procedures {
            patterns,
            uploaded_at_ms: upload_times_ms.into_iter().min(),
            running_versions,
            running_project,
        })
    }

    /// Whether a command is a call of one of these procedures.
    pub(super) fn matches(&self, record: &CommandRecord) -> bool {
        self.patterns.iter().any(|pattern| pattern.matches(record))
    }

    /// Like [`Self::matches`], but only if the command's function was named.
    pub(super) fn names_function_of(&self, record: &CommandRecord) -> bool {
        let mut patterns = self.patterns.iter();
        patterns.any(|pattern| pattern.function.is_some() && pattern.matches(record))
    }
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
