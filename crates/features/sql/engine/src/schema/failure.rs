//! The record of a failed upgrade in a database's entry.

use cirrus_proto::internal::v1::{StoredDatabase, StoredSchemaFailure};
use cirrus_proto::{Failure, Reason};

use crate::sqlite::authorizer::REFUSED_IN_QUERY;

/// Maximum length of the stored message, in characters.
const MESSAGE_CHARACTERS: usize = 300;
/// A failure may have had a passing cause, such as a busy disk, so the upgrade is tried again after
/// this time.
const RETRY_AFTER_MS: u64 = 60_000;

/// Returns the failure of an upgrade whose step has failed. An internal error or a deferral stays
/// as it is, since it is not the step's fault.
pub(crate) fn of_step(version: u64, step: &str, cause: Failure) -> Failure {
    if matches!(cause.reason, Reason::Internal | Reason::Deferred) {
        return cause;
    }

    let message = format!(
        "{step} of schema version {version} failed: {}",
        cause.message
    );
    let reason = cause.reason;
    let failure = Failure {
        reason: Reason::SchemaUpgradeFailed,
        message,
        ..cause
    };
    failure
        .with("schema_version", version)
        .with("step", step)
        .with("cause", reason.as_str())
}

/// Returns the failure of an upgrade to `version`, for a database whose own version is withdrawn
/// and has no way back.
pub(crate) fn of_withdrawn(version: u64, dbname: &str, withdrawn: u64) -> Failure {
    let message = format!(
        "the database is at the withdrawn version {withdrawn} of its schema, and cannot be \
         upgraded to version {version}; run `cirrus sql schema status {dbname}` for the next steps"
    );
    Failure::new(Reason::SchemaUpgradeFailed, message)
        .with("schema_version", version)
        .with("step", format!("withdrawn version {withdrawn}"))
}

/// Converts a failure from [`of_step`] to the record for the database's entry.
pub(crate) fn record(failure: &Failure, generation: u64, now_ms: u64) -> StoredSchemaFailure {
    let metadata = |name: &str| failure.metadata.get(name).cloned().unwrap_or_default();
    StoredSchemaFailure {
        schema_version: metadata("schema_version").parse().unwrap_or(0),
        step: metadata("step"),
        message: failure.message.chars().take(MESSAGE_CHARACTERS).collect(),
        failed_at_ms: now_ms,
        generation,
    }
}

/// Returns the recorded failure of the database's upgrade to this version. Returns `None` if there
/// is none, or if the upgrade should be tried again.
pub(crate) fn recent(entry: &StoredDatabase, version: u64, now_ms: u64) -> Option<Failure> {
    let stored = entry.schema_failure.as_ref()?;

    // Another version may succeed, and so may the same one on other pages.
    let is_same_upgrade = stored.schema_version == version && stored.generation == entry.generation;
    if !is_same_upgrade || now_ms >= stored.failed_at_ms + RETRY_AFTER_MS {
        return None;
    }

    let failure = Failure::new(Reason::SchemaUpgradeFailed, &stored.message)
        .with("schema_version", version)
        .with("step", &stored.step);
    Some(failure)
}

/// Chooses which error to report if an upgrade has failed, and a statement has then failed on the
/// old schema version: the upgrade's, if the statement may have failed for lack of the upgrade, and
/// otherwise the statement's own.
pub fn blame_upgrade(upgrade: Failure, statement: Failure) -> Failure {
    let lacks_object =
        statement.reason == Reason::SqlInvalid && !statement.message.contains("syntax error");
    let writes =
        statement.reason == Reason::SqlReadOnly || statement.message.ends_with(REFUSED_IN_QUERY);
    if writes || lacks_object {
        upgrade
    } else {
        statement
    }
}
