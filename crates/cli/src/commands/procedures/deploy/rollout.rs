//! Stores the planned libraries and schemas, and activates the libraries. If a step fails, undoes
//! the earlier ones.

use std::collections::BTreeMap;

use cirrus_client::v1::{
    ActivateLibraryRequest, Library, LibraryActivation, LibraryPin, ListLibraryVersionsResponse,
    RollbackLibraryRequest, SqlPutSchemaRequest, SqlPutSchemaResponse, SqlWithdrawSchemaRequest,
    UploadLibraryRequest, UploadLibraryResponse,
};
use cirrus_client::{Client, ClientError};

use super::plan::{Change, Planned};
use super::{active_version, pinned_version};
use crate::commands::procedures::print_warning;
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
    async fn put_schema(
        &self,
        request: SqlPutSchemaRequest,
    ) -> Result<SqlPutSchemaResponse, ClientError>;
    async fn withdraw_schema(&self, dbname: &str, version: u64) -> Result<(), ClientError>;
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

    async fn put_schema(
        &self,
        request: SqlPutSchemaRequest,
    ) -> Result<SqlPutSchemaResponse, ClientError> {
        self.admin().put_schema(request).await
    }

    async fn withdraw_schema(&self, dbname: &str, version: u64) -> Result<(), ClientError> {
        let request = SqlWithdrawSchemaRequest {
            dbname: dbname.to_owned(),
            version,
            ..Default::default()
        };
        self.admin().withdraw_schema(request).await?;
        Ok(())
    }
}

/// What a rollout has stored, in that order.
#[derive(Debug, Default)]
pub(super) struct Changes {
    pub(super) libraries: Vec<Deployed>,
    pub(super) schemas: Vec<DeployedSchema>,
}

/// A schema version that the rollout has stored.
#[derive(Debug)]
pub(super) struct DeployedSchema {
    pub(super) dbname: String,
    pub(super) version: u64,
}

impl DeployedSchema {
    fn command_to_undo(&self) -> String {
        format!(
            "cirrus sql schema withdraw {} {}",
            self.dbname, self.version
        )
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
    /// The canary that the library had, and that the activation of this version ends.
    canary: Option<Canary>,
}

/// A version that runs for a share of the keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Canary {
    version: u64,
    percent: u32,
}

impl Canary {
    fn of(activation: &LibraryActivation) -> Option<Canary> {
        let canary = Canary {
            version: activation.canary_version,
            percent: activation.canary_percent,
        };
        (canary.version != 0).then_some(canary)
    }

    fn command_to_start(self, library: &str) -> String {
        let Canary { version, percent } = self;
        format!("cirrus proc activate {library}@{version} --canary {percent}")
    }
}

impl Deployed {
    /// Returns the commands that undo this version's activation.
    fn commands_to_roll_back(&self) -> Vec<String> {
        let mut commands = vec![format!("cirrus proc rollback {}", self.name)];
        if let Some(canary) = self.canary {
            commands.push(canary.command_to_start(&self.name));
        }
        commands
    }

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

/// Stores the changed libraries, each after those that it requires, then the schemas, and finally
/// activates the libraries.
///
/// A schema begins to migrate databases at once, which no withdrawal undoes. So it waits until the
/// cluster has accepted all libraries. It precedes their activation, since new versions may need
/// new columns, while old versions can ignore them.
pub(super) async fn roll_out(
    registry: &impl Registry,
    plan: &[Planned],
    schemas: &[SqlPutSchemaRequest],
    active: &[Library],
    author: &str,
) -> Result<Changes, Aborted> {
    let mut changes = Changes::default();
    for library in plan.iter().filter(|library| library.change != Change::None) {
        let stored = &mut changes.libraries;
        if let Err(error) = store(registry, library, stored, active, author).await {
            let name = &library.name;
            let mut not_undone = Vec::new();
            if error.is_outcome_unknown() {
                not_undone.push(format!(
                    "whether {name} was stored is not known: cirrus proc versions {name}"
                ));
            }
            let step = format!("storing {name}");
            return Err(abort(registry, &changes, step, error, not_undone, author).await);
        }
    }

    for schema in schemas {
        if let Err(error) = store_schema(registry, schema, &mut changes.schemas).await {
            let dbname = &schema.dbname;
            let mut not_undone = Vec::new();
            if error.is_outcome_unknown() {
                not_undone.push(format!(
                    "whether schema {dbname} was stored is not known: cirrus sql schema show \
                     {dbname}"
                ));
            }
            let step = format!("storing schema {dbname}");
            return Err(abort(registry, &changes, step, error, not_undone, author).await);
        }
    }

    // The first version of a new library is active already.
    for deployed in changes.libraries.iter().filter(|one| !one.is_new()) {
        let request = ActivateLibraryRequest {
            name: deployed.name.clone(),
            version: deployed.version,
            activated_by: author.to_owned(),
            ..Default::default()
        };
        if let Err(error) = registry.activate(request).await {
            let step = format!("activating {}", deployed.pinned());
            return Err(abort(registry, &changes, step, error.into(), Vec::new(), author).await);
        }
    }
    Ok(changes)
}

/// Stores a schema, and adds its version to `stored`, unless somebody else has stored the same one.
async fn store_schema(
    registry: &impl Registry,
    schema: &SqlPutSchemaRequest,
    stored: &mut Vec<DeployedSchema>,
) -> Result<(), CommandError> {
    let answer = registry.put_schema(schema.clone()).await?;
    if answer.changed {
        stored.push(DeployedSchema {
            dbname: schema.dbname.clone(),
            version: answer.version,
        });
    }
    Ok(())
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
    // The warnings about single lines come from lint, which has already run here.
    for warning in answer.warnings.iter().filter(|warning| warning.line == 0) {
        print_warning(&library.name, warning);
    }

    // A library's first version becomes active immediately, so there is no previous one.
    let uploaded = answer.library.unwrap_or_default();
    let activation = answer.activation.unwrap_or_default();
    let active_version = activation.active_version;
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
        canary: Canary::of(&activation),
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
    changes: &Changes,
    step: String,
    error: CommandError,
    mut not_undone: Vec<String>,
    author: &str,
) -> Aborted {
    let mut undone = Vec::new();
    // Remove each library before those that it requires, so that no library ever requires a removed
    // one.
    let mut has_new_code_left = false;
    for deployed in changes.libraries.iter().rev() {
        match undo(registry, deployed, author).await {
            Ok(description) => undone.push(description),
            Err(remedy) => {
                not_undone.push(remedy);
                has_new_code_left = true;
            }
        }
    }

    for schema in changes.schemas.iter().rev() {
        let DeployedSchema { dbname, version } = schema;
        let name = format!("schema {dbname} version {version}");
        let command = schema.command_to_undo();
        if has_new_code_left {
            not_undone.push(format!(
                "{name} is in force, since the libraries above may need it: {command}"
            ));
            continue;
        }

        match registry.withdraw_schema(dbname, *version).await {
            Ok(()) => undone.push(format!(
                "{name} was withdrawn; databases that have run it keep its changes, and `cirrus \
                 sql schema status {dbname}` names them"
            )),
            Err(error) => {
                not_undone.push(format!("{name} is in force ({}): {command}", error.message));
            }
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
        restart_canary(registry, deployed, author).await?;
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
            let commands = deployed.commands_to_roll_back().join(", then ");
            let advice = format!("{commands}, then cirrus proc delete {pinned}");
            Err(remedy(deployed, &error, &advice))
        }
    }
}

/// Starts the canary again that a version's activation has ended, since a rollback does not. The
/// error is what remains to be done by hand.
async fn restart_canary(
    registry: &impl Registry,
    deployed: &Deployed,
    author: &str,
) -> Result<(), String> {
    let Some(canary) = deployed.canary else {
        return Ok(());
    };
    let request = ActivateLibraryRequest {
        name: deployed.name.clone(),
        version: canary.version,
        canary_percent: canary.percent,
        activated_by: author.to_owned(),
        request_id: None,
    };
    if let Err(error) = registry.activate(request).await {
        let command = canary.command_to_start(&deployed.name);
        let advice = format!("{command}, then cirrus proc delete {}", deployed.pinned());
        return Err(remedy(deployed, &error, &advice));
    }
    Ok(())
}

/// Says why a version could not be undone, and what to do about it.
fn remedy(deployed: &Deployed, error: &ClientError, advice: &str) -> String {
    format!("{} ({}): {advice}", deployed.pinned(), error.message)
}

/// Returns the commands that undo a successful rollout, in the order in which to run them.
pub(super) fn commands_to_undo(changes: &Changes) -> Vec<String> {
    let deployed = &changes.libraries;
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
        commands.extend(library.commands_to_roll_back());
        // This version requires new libraries. Delete it first, since a library that another one
        // requires cannot be deleted.
        if library.requires.iter().any(is_new) {
            commands.push(format!("cirrus proc delete {}", library.pinned()));
        }
    }

    let schemas = changes.schemas.iter().rev();
    commands.extend(schemas.map(DeployedSchema::command_to_undo));
    commands
}

#[cfg(test)]
mod tests;
