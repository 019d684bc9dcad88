//! Describes projects and the plans of their releases.

use std::fmt;

use crate::internal::v1::ChangeRelease;
use crate::v1::{
    DefinitionKind, ReleaseAction, ReleaseChange, ReleasePlan, Shadow, ShadowFunctionReport,
};

/// The project of the libraries that are deployed without one. Nothing belongs to it, so its
/// releases never remove what they do not list.
pub const DEFAULT_PROJECT: &str = "default";

impl ChangeRelease {
    /// Returns what identifies its code for the quarantine, whoever sends it and however often.
    pub fn code(&self) -> Vec<u8> {
        let mut encoded = Vec::new();
        if let Some(change) = &self.change {
            change.encode(&mut encoded);
        }
        encoded
    }
}

impl ReleasePlan {
    /// Whether the cluster already has all that the project defines.
    pub fn changes_nothing(&self) -> bool {
        self.release_before == self.release_after
    }

    /// Returns the entries of one kind, including those that stay as they are.
    pub fn of_kind(&self, kind: DefinitionKind) -> impl Iterator<Item = &ReleaseChange> {
        self.changes
            .iter()
            .filter(move |change| change.kind() == kind)
    }

    /// Returns the libraries whose calls a shadow of it compares.
    pub fn shadowed_libraries(&self) -> impl Iterator<Item = &ReleaseChange> {
        // A new schema or role can also break a library that stays as it is.
        let kinds = [
            DefinitionKind::Schema,
            DefinitionKind::Role,
            DefinitionKind::LibraryRoles,
        ];
        let concerns_all = kinds
            .into_iter()
            .any(|kind| self.altered(kind).next().is_some());
        self.of_kind(DefinitionKind::Library)
            .filter(move |change| concerns_all || change.action() != ReleaseAction::Unchanged)
    }

    /// Whether it makes calls run this version of a library.
    pub fn sets_version(&self, library: &str, version: u64) -> bool {
        let mut changes = self.altered(DefinitionKind::Library);
        changes.any(|change| change.name == library && change.version_after == version)
    }

    /// Returns the entries of one kind that are added, changed or removed.
    pub fn altered(&self, kind: DefinitionKind) -> impl Iterator<Item = &ReleaseChange> {
        self.of_kind(kind).filter(|change| {
            !matches!(
                change.action(),
                ReleaseAction::Unchanged | ReleaseAction::Reassigned
            )
        })
    }
}

impl Shadow {
    /// Whether it compares calls at this time.
    pub fn runs_at(&self, now_ms: u64) -> bool {
        self.running && now_ms < self.ends_at_ms
    }
}

impl ShadowFunctionReport {
    /// Returns the number of calls that both versions have run.
    pub fn compared(&self) -> u64 {
        self.equal + self.different + self.failed
    }
}

/// For example "library desk changed".
impl fmt::Display for ReleaseChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} {} {}",
            self.kind().name(),
            self.name,
            self.action().name()
        )
    }
}

impl DefinitionKind {
    /// Returns the words that come before a definition's name in messages.
    pub fn name(self) -> &'static str {
        match self {
            DefinitionKind::Unspecified => "definition",
            DefinitionKind::Library => "library",
            DefinitionKind::Schema => "schema",
            DefinitionKind::Role => "role",
            DefinitionKind::LibraryRoles => "library roles",
            DefinitionKind::Schedule => "schedule",
        }
    }

    /// Whether such a definition decides who may do what.
    pub fn is_about_rights(self) -> bool {
        matches!(self, DefinitionKind::Role | DefinitionKind::LibraryRoles)
    }
}
