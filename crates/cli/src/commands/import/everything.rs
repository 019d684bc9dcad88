//! Stores the lines of an export in their order: definitions, keys, databases and timers.

use std::cell::RefCell;
use std::collections::HashMap;

use bytes::Bytes;
use cirrus_client::json::from_json;
use cirrus_client::v1::{
    LibraryActivation, LibraryPin, ListLibraryVersionsResponse, MissedTicks,
    ScheduleProcedureRequest, SetLibraryLimitsRequest, SqlMigration, SqlPutSchemaRequest, Timer,
    UploadLibraryRequest,
};
use cirrus_client::{Client, ClientError, Failure};

use super::collections::{Collection, Collections};
use super::databases::{DatabaseFile, Databases};
use super::keys::{Keys, Pair, is_refused};
use super::source::{Content, Effect, Sink, Stored};
use super::timers::Timers;
use crate::export_format::{Line, Migration, Module, Pin, Text};
use crate::output::{explain, on_one_line};

/// The name under which an import activates libraries and sets their limits.
const AUTHOR: &str = "cirrus import";
/// The canary's percentage with which a version is activated for all calls.
const NO_CANARY: u32 = 0;

/// An entry of any kind.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Item {
    Key(Pair),
    Collection(Collection),
    Database(DatabaseFile),
    /// A timer or a message.
    Timer(Box<Timer>),
    /// A schema, a library, a schedule, or SPHiveDB's settings.
    Definition(Line),
}

/// Consecutive items of the same kind form a run, which is stored together.
#[derive(Clone, Copy, PartialEq)]
enum RunKind {
    /// Strings and collections alternate all the time, so they share a run.
    Keys,
    Databases,
    Timers,
    Definitions,
}

impl Item {
    fn run_kind(&self) -> RunKind {
        match self {
            Item::Key(_) | Item::Collection(_) => RunKind::Keys,
            Item::Database(_) => RunKind::Databases,
            Item::Timer(_) => RunKind::Timers,
            Item::Definition(_) => RunKind::Definitions,
        }
    }
}

impl Content for Item {
    fn bytes(&self) -> usize {
        match self {
            Item::Key(pair) => pair.bytes(),
            Item::Collection(collection) => collection.bytes(),
            Item::Database(database) => database.bytes(),
            Item::Timer(timer) => timer.bytes(),
            Item::Definition(line) => serde_json::to_string(line).map_or(0, |text| text.len()),
        }
    }

    fn name(&self) -> String {
        match self {
            Item::Key(pair) => pair.name(),
            Item::Collection(collection) => collection.name(),
            Item::Database(database) => database.name(),
            Item::Timer(timer) => timer.name(),
            Item::Definition(line) => on_one_line(&definition_name(line)),
        }
    }
}

fn definition_name(line: &Line) -> String {
    match line {
        Line::Schema { dbname, .. } => format!("schema {dbname}"),
        Line::LibraryVersion { name, version, .. } => format!("library {name}@{version}"),
        Line::Library { name, .. } => format!("library {name}"),
        Line::Schedule { name, .. } => format!("schedule {name}"),
        _ => "SPHiveDB's settings".to_owned(),
    }
}

/// Passes each run of lines of one kind to that kind's sink.
struct Everything {
    keys: Keys,
    databases: Databases,
    definitions: Definitions,
    collections: Collections,
    timers: Timers,
}

/// Returns the sink that stores items in a cluster.
pub(super) fn cluster_sink(client: Client, if_absent: bool) -> impl Sink<Item> {
    Everything {
        keys: Keys::new(client.clone(), if_absent),
        databases: Databases::new(client.clone()),
        definitions: Definitions {
            client: client.clone(),
            if_absent,
            libraries: RefCell::default(),
        },
        timers: Timers::new(client.clone(), if_absent),
        collections: Collections { client, if_absent },
    }
}

impl Sink<Item> for Everything {
    async fn store(&self, entries: Vec<(u64, Item)>) -> Result<Stored, ClientError> {
        let mut stored = Stored::default();
        // Runs keep the order of the lines, since a line may depend on earlier ones.
        for run in split_into_runs(entries) {
            stored.add(self.keys.store(run.keys).await?);
            stored.add(self.databases.store(run.databases).await?);
            stored.add(self.definitions.store(run.definitions).await?);
            stored.add(self.collections.store(run.collections).await?);
            stored.add(self.timers.store(run.timers).await?);
        }
        Ok(stored)
    }
}

/// The numbered items of a run, for each sink. The lists of the other kinds are empty.
#[derive(Default)]
struct Run {
    keys: Vec<(u64, Pair)>,
    databases: Vec<(u64, DatabaseFile)>,
    definitions: Vec<(u64, Line)>,
    collections: Vec<(u64, Collection)>,
    timers: Vec<(u64, Timer)>,
}

impl Run {
    fn push(&mut self, number: u64, item: Item) {
        match item {
            Item::Key(pair) => self.keys.push((number, pair)),
            Item::Collection(collection) => self.collections.push((number, collection)),
            Item::Database(database) => self.databases.push((number, database)),
            Item::Timer(timer) => self.timers.push((number, *timer)),
            Item::Definition(line) => self.definitions.push((number, line)),
        }
    }
}

fn split_into_runs(entries: Vec<(u64, Item)>) -> Vec<Run> {
    let mut runs = Vec::new();
    let mut entries = entries.into_iter().peekable();
    while let Some((_, first_item)) = entries.peek() {
        let kind = first_item.run_kind();
        let mut run = Run::default();
        while let Some((number, item)) = entries.next_if(|(_, item)| item.run_kind() == kind) {
            run.push(number, item);
        }
        runs.push(run);
    }
    runs
}

/// Stores definitions in a cluster.
struct Definitions {
    client: Client,
    if_absent: bool,
    /// The libraries of which a line was seen, by name.
    libraries: RefCell<HashMap<String, LibraryState>>,
}

/// What the import has found out about a library.
#[derive(Clone, Copy)]
enum LibraryState {
    Imported,
    /// It stays as it is, because of `--if-absent`.
    Present,
    /// It is present, but perhaps as the rest of an import that was interrupted: nobody has
    /// activated a version. That is certain once the export has shown the same code for all its
    /// versions. This many are left.
    PerhapsUnfinished {
        unmatched_count: usize,
    },
    /// One of its versions was refused, so that number may name other code in this cluster.
    Refused,
}

impl Sink<Line> for Definitions {
    async fn store(&self, lines: Vec<(u64, Line)>) -> Result<Stored, ClientError> {
        let mut stored = Stored::default();
        for (number, line) in lines {
            let outcome = self.store_line(&line).await;
            stored.record(number, &Item::Definition(line), outcome)?;
        }
        Ok(stored)
    }
}

impl Definitions {
    async fn store_line(&self, line: &Line) -> Result<Effect, ClientError> {
        if let Line::LibraryVersion { name, .. } | Line::Library { name, .. } = line {
            return self.store_library_line(name, line).await;
        }
        if self.if_absent && is_present(&self.client, line).await? {
            return Ok(Effect::Existing);
        }
        define(&self.client, line.clone()).await
    }

    /// Stores one of the lines of a library. After one of them has failed, refuses the others.
    async fn store_library_line(&self, name: &str, line: &Line) -> Result<Effect, ClientError> {
        match self.library_state(name).await? {
            LibraryState::Imported => {
                let outcome = define(&self.client, line.clone()).await;
                if outcome.is_err() {
                    self.set_library_state(name, LibraryState::Refused);
                }
                outcome
            }
            LibraryState::Present => self.leave_library(name, line).await,
            LibraryState::PerhapsUnfinished { unmatched_count } => {
                let state = if !has_version(&self.client, line).await? {
                    LibraryState::Present
                } else if unmatched_count > 1 {
                    LibraryState::PerhapsUnfinished {
                        unmatched_count: unmatched_count - 1,
                    }
                } else {
                    LibraryState::Imported
                };
                self.set_library_state(name, state);
                self.leave_library(name, line).await
            }
            LibraryState::Refused => {
                let problem = "skipped, because an earlier version of this library was refused; \
                               fix that version, and repeat the import";
                Err(Failure::invalid_field("name", problem).into())
            }
        }
    }

    /// Passes over a line of a library, and warns if calls run another version than the export's.
    async fn leave_library(&self, name: &str, line: &Line) -> Result<Effect, ClientError> {
        let Line::Library { active_version, .. } = line else {
            return Ok(Effect::Existing);
        };

        let listing = self.client.admin().list_library_versions(name).await?;
        let present_version = listing.activation.unwrap_or_default().active_version;
        if present_version != *active_version {
            explain(format!(
                "warning: library {name} stays at version {present_version} because of \
                 --if-absent, although version {active_version} is active in the export"
            ));
        }
        Ok(Effect::Existing)
    }

    /// Returns a library's state. Only its first line asks the cluster, since the later ones would
    /// find the versions that this import has uploaded.
    async fn library_state(&self, name: &str) -> Result<LibraryState, ClientError> {
        let known_state = self.libraries.borrow().get(name).copied();
        if let Some(state) = known_state {
            return Ok(state);
        }

        let state = if self.if_absent && has_library(&self.client, name).await? {
            let listing = self.client.admin().list_library_versions(name).await?;
            state_of_present(&listing)
        } else {
            LibraryState::Imported
        };
        self.set_library_state(name, state);
        Ok(state)
    }

    fn set_library_state(&self, name: &str, state: LibraryState) {
        self.libraries.borrow_mut().insert(name.to_owned(), state);
    }
}

/// Returns the state of a library that the cluster had before this import. A complete import ends
/// with an activation, whereas the first version is active from the moment of its upload.
fn state_of_present(listing: &ListLibraryVersionsResponse) -> LibraryState {
    let (Some(first), Some(activation)) = (listing.versions.first(), &listing.activation) else {
        return LibraryState::Present;
    };
    let was_activated =
        !listing.previous.is_empty() || activation.activated_at_ms != first.uploaded_at_ms;
    if was_activated || listing.limits.is_some() {
        return LibraryState::Present;
    }
    LibraryState::PerhapsUnfinished {
        unmatched_count: listing.versions.len(),
    }
}

/// Returns whether a line has a version of a library that the cluster has with the same source.
async fn has_version(client: &Client, line: &Line) -> Result<bool, ClientError> {
    let Line::LibraryVersion {
        name,
        version,
        source: Text(source),
        modules,
        ..
    } = line
    else {
        return Ok(false);
    };

    match client.admin().get_library(name, u64::from(*version)).await {
        Ok(found) => {
            let stored: Vec<Module> = found.modules.into_iter().map(Module::from).collect();
            Ok(found.source == *source && stored == *modules)
        }
        // The cluster has no such version.
        Err(error) if is_refused(&error) => Ok(false),
        Err(error) => Err(error),
    }
}

async fn has_library(client: &Client, name: &str) -> Result<bool, ClientError> {
    let libraries = client.admin().list_libraries().await?;
    Ok(libraries.iter().any(|library| library.name == name))
}

/// Returns whether the cluster already has the schema, schedule or SPHiveDB settings that a line
/// defines. Other lines are never passed here. For libraries, see [`has_library`].
async fn is_present(client: &Client, line: &Line) -> Result<bool, ClientError> {
    match line {
        Line::Schema { dbname, .. } => {
            let schemas = client.admin().list_schemas().await?;
            Ok(schemas.iter().any(|schema| schema.dbname == *dbname))
        }
        Line::Schedule { name, .. } => {
            let statuses = client.admin().list_schedules().await?.schedules;
            let mut schedules = statuses.into_iter().filter_map(|status| status.schedule);
            Ok(schedules.any(|schedule| schedule.name == *name))
        }
        Line::Sphivedb { .. } => {
            let answer = client.admin().list_schemas_with_dbfiles().await?;
            Ok(answer.sphivedb_dbfiles.is_some())
        }
        Line::LibraryVersion { .. }
        | Line::Library { .. }
        | Line::Begin { .. }
        | Line::Collection { .. }
        | Line::Database { .. }
        | Line::Timer(_)
        | Line::Message(_)
        | Line::End { .. } => Err(Failure::bug(
            "the import cannot check whether this line's item already exists",
        )
        .into()),
    }
}

/// Turns a line into the requests that define the same thing in the cluster, and sends them.
async fn define(client: &Client, line: Line) -> Result<Effect, ClientError> {
    match line {
        Line::Schema {
            dbname,
            ddl,
            migrations,
            foreign_keys,
            strict_quotes,
            last_migration_with_strings,
        } => {
            let request = SqlPutSchemaRequest {
                dbname,
                ddl,
                migrations: migrations.into_iter().map(sql_migration).collect(),
                foreign_keys: Some(foreign_keys),
                double_quoted_strings: !strict_quotes,
                last_migration_with_strings,
                ..Default::default()
            };
            put_schema(client, request).await
        }
        Line::Sphivedb {
            first_dbfile,
            last_dbfile,
        } => {
            client
                .admin()
                .put_sphivedb_settings(first_dbfile, last_dbfile)
                .await?;
            Ok(Effect::Written)
        }
        Line::LibraryVersion {
            name,
            version,
            source: Text(source),
            uploaded_by,
            pins,
            modules,
            strict_quotes,
            declared_only,
            strict_returns,
        } => {
            let request = UploadLibraryRequest {
                name,
                source,
                // The library's own line says which version is active.
                stage_only: true,
                is_import: true,
                canary_percent: 0,
                uploaded_by,
                pins: pins.into_iter().map(library_pin).collect(),
                modules: modules.into_iter().map(Into::into).collect(),
                version,
                double_quoted_strings: !strict_quotes,
                allow_undeclared: !declared_only,
                allow_extra_returns: !strict_returns,
                request_id: None,
            };
            upload_version(client, request).await
        }
        Line::Library {
            name,
            active_version,
            canary_version,
            canary_percent,
            concurrency,
            cpu_percent,
        } => {
            // In this line, 0 means that there is no canary, or no limit.
            let wanted = LibraryActivation {
                active_version,
                canary_version,
                canary_percent,
                ..LibraryActivation::default()
            };
            restore_activation(client, &name, &wanted).await?;
            if concurrency != 0 || cpu_percent != 0 {
                set_limits(client, name, concurrency, cpu_percent).await?;
            }
            Ok(Effect::Written)
        }
        Line::Schedule {
            name,
            procedure,
            keys,
            args,
            values,
            every_ms,
            catch_up,
            created_by,
        } => {
            let values: Result<_, String> = values.iter().map(from_json).collect();
            let values = values.map_err(|problem| Failure::invalid_field("values", problem))?;
            let missed_ticks = if catch_up {
                MissedTicks::CatchUp
            } else {
                MissedTicks::Skip
            };
            let mut keys = keys.into_iter().map(text_bytes);
            let first_key = keys.next().unwrap_or_default();

            let request = ScheduleProcedureRequest {
                name,
                procedure,
                key: first_key,
                more_keys: keys.collect(),
                args: args.into_iter().map(text_bytes).collect(),
                values,
                every_ms,
                missed_ticks: missed_ticks.into(),
                created_by,
                request_id: None,
            };
            put_schedule(client, request).await
        }
        Line::Begin { .. }
        | Line::Collection { .. }
        | Line::Database { .. }
        | Line::Timer(_)
        | Line::Message(_)
        | Line::End { .. } => {
            Err(Failure::bug("the import mistook this line for a definition").into())
        }
    }
}

async fn put_schema(client: &Client, request: SqlPutSchemaRequest) -> Result<Effect, ClientError> {
    let dbname = on_one_line(&request.dbname);
    let answer = client.admin().put_schema(request).await?;

    for version in &answer.replaced_versions {
        explain(format!(
            "warning: version {version} of schema {dbname} is withdrawn, because it conflicts \
             with the exported schema, and no database had applied it"
        ));
    }
    if !answer.warning.is_empty() {
        explain(format!("warning: {}", answer.warning));
    }

    if answer.changed || !answer.replaced_versions.is_empty() {
        Ok(Effect::Written)
    } else {
        Ok(Effect::Existing)
    }
}

/// Uploads a version of a library under the number that it has in the export, unless the cluster
/// has it already.
async fn upload_version(
    client: &Client,
    request: UploadLibraryRequest,
) -> Result<Effect, ClientError> {
    let name = request.name.clone();
    let version = u64::from(request.version);
    match client.admin().get_library(name, version).await {
        Ok(found) if found.source == request.source && found.modules == request.modules => {
            return Ok(Effect::Existing);
        }
        // The cluster has a different source under this version number. Go on, so that the upload
        // fails and reports the conflict.
        Ok(_) => {}
        // The cluster has no such version.
        Err(error) if is_refused(&error) => {}
        Err(error) => return Err(error),
    }

    client.admin().upload_library_with(request).await?;
    Ok(Effect::Written)
}

/// Makes a library's calls run the versions that they have run in the export.
async fn restore_activation(
    client: &Client,
    name: &str,
    wanted: &LibraryActivation,
) -> Result<(), ClientError> {
    let listing = client.admin().list_library_versions(name).await?;
    let present = listing.activation.unwrap_or_default();
    let is_as_wanted = present.active_version == wanted.active_version
        && present.canary_version == wanted.canary_version
        && present.canary_percent == wanted.canary_percent;

    // A deployed project refuses even an activation that changes nothing. Such an activation is
    // only needed for a new library, where it shows that the import is complete.
    let is_new = !listing.is_deployed && listing.previous.is_empty();
    if is_as_wanted && !is_new {
        return Ok(());
    }

    activate(client, name, wanted.active_version, NO_CANARY).await?;
    if wanted.canary_version != 0 {
        activate(client, name, wanted.canary_version, wanted.canary_percent).await?;
    }
    Ok(())
}

/// Makes a version the canary for a percentage of the calls or, with [`NO_CANARY`], the active one.
async fn activate(
    client: &Client,
    name: &str,
    version: u64,
    canary_percent: u32,
) -> Result<(), ClientError> {
    let Some(number) = u32::try_from(version).ok().filter(|number| *number > 0) else {
        let problem = format!("must be 1 to {}, not {version}", u32::MAX);
        return Err(Failure::invalid_field("active_version", problem).into());
    };
    client
        .admin()
        .release_stored_version(name, number, canary_percent, AUTHOR)
        .await?;
    Ok(())
}

async fn set_limits(
    client: &Client,
    name: String,
    concurrency: u32,
    cpu_percent: u32,
) -> Result<(), ClientError> {
    let request = SetLibraryLimitsRequest {
        name,
        concurrency: Some(concurrency),
        cpu_percent: Some(cpu_percent),
        set_by: AUTHOR.to_owned(),
        request_id: None,
    };
    client.admin().set_library_limits(request).await?;
    Ok(())
}

async fn put_schedule(
    client: &Client,
    request: ScheduleProcedureRequest,
) -> Result<Effect, ClientError> {
    let answer = client.admin().schedule_procedure(request).await?;
    if answer.created {
        Ok(Effect::Written)
    } else {
        Ok(Effect::Existing)
    }
}

fn sql_migration(migration: Migration) -> SqlMigration {
    SqlMigration {
        number: migration.number,
        sql: migration.sql,
        on_new: migration.on_new,
        name: migration.name,
        generated_at_ms: migration.generated_at_ms.unwrap_or(0),
        format: migration.format.0.into(),
        format_is_guessed: migration.format_is_guessed,
        in_transaction: migration.in_transaction,
        foreign_keys: migration.foreign_keys,
    }
}

fn library_pin(pin: Pin) -> LibraryPin {
    LibraryPin {
        name: pin.name,
        version: pin.version,
    }
}

pub(super) fn text_bytes(Text(bytes): Text) -> Bytes {
    bytes
}
