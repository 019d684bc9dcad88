//! Stores and activates the planned libraries. If a step fails, undoes the earlier ones.

use std::collections::BTreeMap;

use cirrus_client::v1::{
    ActivateLibraryRequest, Library, LibraryActivation, LibraryPin, ListLibraryVersionsResponse,
    RollbackLibraryRequest, UploadLibraryRequest, UploadLibraryResponse,
};
use cirrus_client::{Client, ClientError};

use super::plan::{Change, Planned};
use super::{active_version, pinned_version};
use crate::failure::CommandError;

/// The version that stands for all of a library's versions in a deletion.
const WHOLE_LIBRARY: u64 = 0;

/// The requests that a rollout sends to the cluster. Tests implement this trait with a fake
/// cluster.
pub(super) trait Registry {
    async fn upload(
        &self,
        request: UploadLibraryRequest,
    ) -> Result<UploadLibraryResponse, ClientError>;
    async fn activate(
        &self,
        request: ActivateLibraryRequest,
    ) -> Result<LibraryActivation, ClientError>;
    async fn rollback(
        &self,
        request: RollbackLibraryRequest,
    ) -> Result<LibraryActivation, ClientError>;
    async fn versions(&self, name: &str) -> Result<ListLibraryVersionsResponse, ClientError>;
    /// Deletes a version, or the whole library if `version` is 0.
    async fn delete(&self, name: &str, version: u64) -> Result<bool, ClientError>;
}

impl Registry for Client {
    async fn upload(
        &self,
        request: UploadLibraryRequest,
    ) -> Result<UploadLibraryResponse, ClientError> {
        self.admin().upload_library_with(request).await
    }

    async fn activate(
        &self,
        request: ActivateLibraryRequest,
    ) -> Result<LibraryActivation, ClientError> {
        let answer = self.admin().activate_library(request).await?;
        Ok(answer.activation.unwrap_or_default())
    }

    async fn rollback(
        &self,
        request: RollbackLibraryRequest,
    ) -> Result<LibraryActivation, ClientError> {
        let answer = self.admin().rollback_library(request).await?;
        Ok(answer.activation.unwrap_or_default())
    }

    async fn versions(&self, name: &str) -> Result<ListLibraryVersionsResponse, ClientError> {
        self.admin().list_library_versions(name).await
    }

    async fn delete(&self, name: &str, version: u64) -> Result<bool, ClientError> {
        self.admin().delete_library(name, version).await
    }
}

/// A library version that the rollout has stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Deployed {
    pub(super) name: String,
    /// The previously active version. `None`: the library is new, and its first version became
    /// active immediately.
    pub(super) previous_version: Option<u64>,
    pub(super) version: u64,
    pub(super) change: Change,
    /// The libraries that it requires without naming a version.
    pub(super) requires: Vec<String>,
}

impl Deployed {
    /// Whether the library had no version before this one.
    fn is_new(&self) -> bool {
        self.previous_version.is_none()
    }

    /// Returns NAME@VERSION.
    fn pinned(&self) -> String {
        format!("{}@{}", self.name, self.version)
    }
}

/// A rollout that failed.
#[derive(Debug)]
pub(super) struct Aborted {
    /// The failed step, such as "activating stock@3".
    step: String,
    error: CommandError,
    /// Descriptions of the steps that were undone.
    undone: Vec<String>,
    /// The steps that could not be undone, and how to undo them by hand.
    not_undone: Vec<String>,
}

impl From<Aborted> for CommandError {
    fn from(aborted: Aborted) -> Self {
        let Aborted {
            step,
            error,
            undone,
            not_undone,
        } = aborted;

        let mut details = String::new();
        for line in &undone {
            details += &format!("\n  undone: {line}");
        }
        for line in &not_undone {
            details += &format!("\n  not undone: {line}");
        }
        if details.is_empty() {
            details += "\n  nothing was changed";
        }

        error
            .map_message(|message| format!("{step}: {message}{details}"))
            .with("step", step)
            .with("undone", undone.join("; "))
            .with("not_undone", not_undone.join("; "))
    }
}

/// Stores the changed libraries, each after those that it requires, and then activates them.
pub(super) async fn roll_out(
    registry: &impl Registry,
    plan: &[Planned],
    active: &[Library],
    author: &str,
) -> Result<Vec<Deployed>, Aborted> {
    let mut stored: Vec<Deployed> = Vec::new();
    for library in plan.iter().filter(|library| library.change != Change::None) {
        if let Err(error) = store(registry, library, &mut stored, active, author).await {
            let name = &library.name;
            let mut not_undone = Vec::new();
            if error.is_outcome_unknown() {
                not_undone.push(format!(
                    "whether {name} was stored is not known: cirrus proc versions {name}"
                ));
            }
            let step = format!("storing {name}");
            return Err(abort(registry, &stored, step, error, not_undone, author).await);
        }
    }

    // The first version of a new library is active already.
    for deployed in stored.iter().filter(|deployed| !deployed.is_new()) {
        let request = ActivateLibraryRequest {
            name: deployed.name.clone(),
            version: deployed.version,
            activated_by: author.to_owned(),
            ..Default::default()
        };
        if let Err(error) = registry.activate(request).await {
            let step = format!("activating {}", deployed.pinned());
            return Err(abort(registry, &stored, step, error.into(), Vec::new(), author).await);
        }
    }
    Ok(stored)
}

/// Stores one version, and adds it to `stored`. Fails if the cluster did not pin the requested
/// versions, but adds it even then, so that the caller can remove it.
async fn store(
    registry: &impl Registry,
    library: &Planned,
    stored: &mut Vec<Deployed>,
    active: &[Library],
    author: &str,
) -> Result<(), CommandError> {
    let pins = choose_pins(library, stored, active);
    let request = UploadLibraryRequest {
        name: library.name.clone(),
        source: library.source.clone(),
        stage_only: true,
        uploaded_by: author.to_owned(),
        pins: pins.clone(),
        ..Default::default()
    };
    let answer = registry.upload(request).await?;

    // A library's first version becomes active immediately, so there is no previous one.
    let uploaded = answer.library.unwrap_or_default();
    let active_version = answer.activation.unwrap_or_default().active_version;
    let previous_version = if active_version == uploaded.version {
        None
    } else {
        Some(active_version)
    };
    stored.push(Deployed {
        name: library.name.clone(),
        previous_version,
        version: uploaded.version,
        change: library.change.clone(),
        requires: library.requires.clone(),
    });

    for LibraryPin { name, version } in pins {
        if pinned_version(&uploaded, &name) != Some(version) {
            return Err(CommandError::local(format!(
                "the cluster did not pin {name}@{version}: its nodes are of an earlier version"
            )));
        }
    }
    Ok(())
}

/// Pins each required library to the version that this rollout has stored, or else to its active
/// one. The pins are sorted by name.
fn choose_pins(library: &Planned, stored: &[Deployed], active: &[Library]) -> Vec<LibraryPin> {
    let mut versions = BTreeMap::new();
    for name in &library.requires {
        let version = match stored.iter().find(|deployed| deployed.name == *name) {
            Some(deployed) => Some(deployed.version),
            None => active_version(active, name),
        };
        if let Some(version) = version {
            versions.insert(name.clone(), version);
        }
    }

    versions
        .into_iter()
        .map(|(name, version)| LibraryPin { name, version })
        .collect()
}

/// Undoes the stored versions after `step` has failed. `not_undone` lists what is already known to
/// need an operator.
async fn abort(
    registry: &impl Registry,
    stored: &[Deployed],
    step: String,
    error: CommandError,
    mut not_undone: Vec<String>,
    author: &str,
) -> Aborted {
    let mut undone = Vec::new();
    // Remove each library before those that it requires, so that no library ever requires a removed
    // one.
    for deployed in stored.iter().rev() {
        match undo(registry, deployed, author).await {
            Ok(description) => undone.push(description),
            Err(remedy) => not_undone.push(remedy),
        }
    }

    Aborted {
        step,
        error,
        undone,
        not_undone,
    }
}

/// Restores the previously active version, and removes the new one. Returns a description of what
/// was undone or, as the error, of what remains to be done by hand.
async fn undo(
    registry: &impl Registry,
    deployed: &Deployed,
    author: &str,
) -> Result<String, String> {
    let name = &deployed.name;
    let pinned = deployed.pinned();
    let listing = registry.versions(name).await.map_err(|error| {
        let advice = format!("look at it with cirrus proc versions {name}");
        remedy(deployed, &error, &advice)
    })?;
    let Some(previous_version) = deployed.previous_version else {
        return remove_new_library(registry, deployed, &listing.versions).await;
    };

    let active_version = listing.activation.unwrap_or_default().active_version;
    let description = if active_version == deployed.version {
        let restored = roll_back(registry, deployed, author).await?;
        format!("{pinned} was rolled back and removed; calls run version {restored} again")
    } else if active_version == previous_version {
        format!("{pinned} was removed; calls run version {previous_version} as before")
    } else {
        format!("{pinned} was removed; calls run version {active_version}, by somebody else")
    };

    if let Err(error) = registry.delete(name, deployed.version).await {
        let advice = format!("cirrus proc delete {pinned}");
        return Err(remedy(deployed, &error, &advice));
    }
    Ok(description)
}

/// Removes a library that the rollout has created, unless it has further `versions` by now. Returns
/// the same as [`undo`].
async fn remove_new_library(
    registry: &impl Registry,
    deployed: &Deployed,
    versions: &[Library],
) -> Result<String, String> {
    let name = &deployed.name;
    let has_other_version = versions
        .iter()
        .any(|library| library.version != deployed.version);
    if has_other_version {
        return Err(format!(
            "{name} is new, and somebody else has stored a version of it since"
        ));
    }

    if let Err(error) = registry.delete(name, WHOLE_LIBRARY).await {
        let advice = format!("cirrus proc delete {name}");
        return Err(remedy(deployed, &error, &advice));
    }
    Ok(format!("{name}, which is new, was removed"))
}

/// Undoes a version's activation. Returns the version that is active afterwards or, as the error,
/// what remains to be done by hand.
async fn roll_back(
    registry: &impl Registry,
    deployed: &Deployed,
    author: &str,
) -> Result<u64, String> {
    let name = &deployed.name;
    let request = RollbackLibraryRequest {
        name: name.clone(),
        activated_by: author.to_owned(),
        request_id: None,
    };
    match registry.rollback(request).await {
        Ok(activation) => Ok(activation.active_version),
        Err(error) => {
            let pinned = deployed.pinned();
            let advice = format!("cirrus proc rollback {name}, then cirrus proc delete {pinned}");
            Err(remedy(deployed, &error, &advice))
        }
    }
}

/// Says why a version could not be undone, and what to do about it.
fn remedy(deployed: &Deployed, error: &ClientError, advice: &str) -> String {
    format!("{} ({}): {advice}", deployed.pinned(), error.message)
}

/// Returns the commands that undo a successful rollout, in the order in which to run them.
pub(super) fn commands_to_undo(deployed: &[Deployed]) -> Vec<String> {
    let is_new = |name: &String| {
        deployed
            .iter()
            .any(|other| other.name == *name && other.is_new())
    };

    let mut commands = Vec::new();
    for library in deployed.iter().rev() {
        if library.is_new() {
            commands.push(format!("cirrus proc delete {}", library.name));
            continue;
        }
        commands.push(format!("cirrus proc rollback {}", library.name));
        // This version requires new libraries. Delete it first, since a library that another one
        // requires cannot be deleted.
        if library.requires.iter().any(is_new) {
            commands.push(format!("cirrus proc delete {}", library.pinned()));
        }
    }
    commands
}

#[cfg(test)]
mod tests;
