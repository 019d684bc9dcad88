//! Stores the lines of an export in their order: definitions, keys and databases.

use std::cell::RefCell;
use std::collections::HashMap;

use cirrus_client::json::from_json;
use cirrus_client::v1::{
    ActivateLibraryRequest, LibraryPin, MissedTicks, ScheduleProcedureRequest,
    SetLibraryLimitsRequest, SqlMigration, SqlPutSchemaRequest, UploadLibraryRequest,
};
use cirrus_client::{Client, ClientError, Failure, Reason};

use super::checks::Checks;
use super::collections::{Collection, Collections};
use super::databases::{DatabaseFile, Databases};
use super::keys::{Keys, Pair, is_refused};
use super::source::{Content, Sink, Stored};
use crate::export_format::Line;
use crate::output::on_one_line;

/// The name under which an import activates libraries and sets their limits.
const AUTHOR: &str = "cirrus import";

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Item {
    Key(Pair),
    Collection(Collection),
    Database(DatabaseFile),
    Definition(Line),
}

impl Content for Item {
    fn bytes(&self) -> usize {
        match self {
            Item::Key(pair) => pair.bytes(),
            Item::Collection(collection) => collection.bytes(),
            Item::Database(database) => database.bytes(),
            Item::Definition(line) => serde_json::to_string(line).map_or(0, |text| text.len()),
        }
    }

    fn name(&self) -> String {
        match self {
            Item::Key(pair) => pair.name(),
            Item::Collection(collection) => collection.name(),
            Item::Database(database) => database.name(),
            Item::Definition(line) => on_one_line(&match line {
                Line::Schema { dbname, .. } => format!("schema {dbname}"),
                Line::LibraryVersion { name, version, .. } => format!("library {name}@{version}"),
                Line::Library { name, .. } => format!("library {name}"),
                Line::Schedule { name, .. } => format!("schedule {name}"),
                _ => "SPHiveDB's settings".to_owned(),
            }),
        }
    }
}

/// Passes each run of lines of one kind to that kind's sink.
pub(super) struct Everything<K, D, L, C>(K, D, L, C);

pub(super) fn in_cluster(client: Client, if_absent: bool) -> impl Sink<Item> {
    Everything(
        Keys::new(client.clone(), if_absent),
        Databases::new(client.clone()),
        Definitions {
            client: client.clone(),
            if_absent,
            libraries: RefCell::default(),
        },
        Collections { client, if_absent },
    )
}

pub(super) fn checked() -> impl Sink<Item> {
    Everything(Checks, Checks, Checks, Checks)
}

impl<K: Sink<Pair>, D: Sink<DatabaseFile>, L: Sink<Line>, C: Sink<Collection>> Sink<Item>
    for Everything<K, D, L, C>
{
    async fn store(&self, entries: Vec<(u64, Item)>) -> Result<Stored, ClientError> {
        let mut stored = Stored::default();
        let mut entries = entries.into_iter().peekable();
        // Strings and collections alternate all the time, so they share a run.
        let run_of = |item: &Item| {
            (
                matches!(item, Item::Database(_)),
                matches!(item, Item::Definition(_)),
            )
        };
        while let Some(kind) = entries.peek().map(|(_, item)| run_of(item)) {
            let mut keys = Vec::new();
            let mut databases = Vec::new();
            let mut definitions = Vec::new();
            let mut collections = Vec::new();
            while let Some((number, item)) = entries.next_if(|(_, item)| run_of(item) == kind) {
                match item {
                    Item::Key(pair) => keys.push((number, pair)),
                    Item::Collection(collection) => collections.push((number, collection)),
                    Item::Database(database) => databases.push((number, database)),
                    Item::Definition(line) => definitions.push((number, line)),
                }
            }
            stored.add(self.0.store(keys).await?);
            stored.add(self.1.store(databases).await?);
            stored.add(self.2.store(definitions).await?);
            stored.add(self.3.store(collections).await?);
        }
        Ok(stored)
    }
}

/// Only a cluster can check definitions, since they depend on each other. A dry run has checked
/// their fields.
impl Sink<Line> for Checks {
    async fn store(&self, lines: Vec<(u64, Line)>) -> Result<Stored, ClientError> {
        Ok(Stored {
            stored: lines.len() as u64,
            ..Stored::default()
        })
    }
}

struct Definitions {
    client: Client,
    if_absent: bool,
    libraries: RefCell<HashMap<String, Library>>,
}

/// What the import has found out about a library.
#[derive(Clone, Copy, PartialEq)]
enum Library {
    Imported,
    /// It stays as it is, because of `--if-absent`.
    Present,
    /// One of its versions was refused, so that number may name other code in this cluster.
    Refused,
}

impl Definitions {
    /// Returns false if the cluster had the definition already.
    async fn store_line(&self, line: &Line) -> Result<bool, ClientError> {
        let (Line::LibraryVersion { name, .. } | Line::Library { name, .. }) = line else {
            return Ok(!(self.if_absent && is_present(&self.client, line).await?)
                && define(&self.client, line.clone()).await?);
        };
        let known = self.libraries.borrow().get(name).copied();
        let mut library = match known {
            Some(library) => library,
            None if self.if_absent && is_present(&self.client, line).await? => Library::Present,
            None => Library::Imported,
        };
        let outcome = match library {
            Library::Imported => define(&self.client, line.clone())
                .await
                .inspect_err(|_| library = Library::Refused),
            Library::Present => Ok(false),
            Library::Refused => Err(Failure::invalid_field(
                "name",
                "an earlier version of this library was refused",
            )
            .into()),
        };
        self.libraries.borrow_mut().insert(name.clone(), library);
        outcome
    }
}

async fn is_present(client: &Client, line: &Line) -> Result<bool, ClientError> {
    Ok(match line {
        Line::Schema { dbname, .. } => client
            .admin()
            .list_schemas()
            .await?
            .iter()
            .any(|schema| schema.dbname == *dbname),
        Line::LibraryVersion { name, .. } | Line::Library { name, .. } => client
            .admin()
            .list_libraries()
            .await?
            .iter()
            .any(|library| library.name == *name),
        Line::Schedule { name, .. } => client
            .admin()
            .list_schedules()
            .await?
            .schedules
            .iter()
            .flat_map(|status| &status.schedule)
            .any(|one| one.name == *name),
        _ => client
            .admin()
            .list_schemas_with_dbfiles()
            .await?
            .sphivedb_dbfiles
            .is_some(),
    })
}

impl Sink<Line> for Definitions {
    async fn store(&self, lines: Vec<(u64, Line)>) -> Result<Stored, ClientError> {
        let mut stored = Stored::default();
        for (number, line) in lines {
            match self.store_line(&line).await {
                Ok(true) => stored.stored += 1,
                Ok(false) => stored.existing += 1,
                Err(error) if is_refused(&error) => {
                    stored.refuse(number, &Item::Definition(line), error)
                }
                Err(error) => return Err(error),
            }
        }
        Ok(stored)
    }
}

/// Returns false if the cluster had the definition already.
async fn define(client: &Client, line: Line) -> Result<bool, ClientError> {
    match line {
        Line::Schema {
            dbname,
            ddl,
            migrations,
            foreign_keys,
        } => {
            let migrations = migrations.into_iter().map(|one| SqlMigration {
                number: one.number,
                sql: one.sql,
                on_new: one.on_new,
                name: one.name,
                generated_at_ms: one.generated_at_ms.unwrap_or(0),
            });
            Ok(client
                .admin()
                .put_schema(SqlPutSchemaRequest {
                    dbname,
                    ddl,
                    migrations: migrations.collect(),
                    foreign_keys: Some(foreign_keys),
                    ..Default::default()
                })
                .await?
                .changed)
        }
        Line::Sphivedb {
            first_dbfile,
            last_dbfile,
        } => client
            .admin()
            .put_sphivedb_settings(first_dbfile, last_dbfile)
            .await
            .map(|()| true),
        Line::LibraryVersion {
            name,
            version,
            source,
            uploaded_by,
            pins,
        } => {
            match client
                .admin()
                .get_library(name.clone(), version.into())
                .await
            {
                Ok(found) if found.source == source.0 => return Ok(false),
                Err(error) if !is_refused(&error) => return Err(error),
                _ => {}
            }
            let pins = pins
                .into_iter()
                .map(|pin| LibraryPin {
                    name: pin.name,
                    version: pin.version,
                })
                .collect();
            let request = UploadLibraryRequest {
                name,
                source: source.0,
                stage_only: true,
                uploaded_by,
                pins,
                version,
                request_id: None,
            };
            match client.admin().upload_library_with(request).await?.library {
                Some(library) if library.version == u64::from(version) => Ok(true),
                _ => Err(Failure::new(
                    Reason::ChangeRefused,
                    "the cluster chose another number: upgrade all its nodes",
                )
                .into()),
            }
        }
        Line::Library {
            name,
            active_version,
            canary_version,
            canary_percent,
            concurrency,
            cpu_percent,
        } => {
            let canary = (canary_version != 0).then_some((canary_version, canary_percent));
            for (version, canary_percent) in [(active_version, 0)].into_iter().chain(canary) {
                let name = name.clone();
                let activated_by = AUTHOR.to_owned();
                client
                    .admin()
                    .activate_library(ActivateLibraryRequest {
                        name,
                        version,
                        canary_percent,
                        activated_by,
                        request_id: None,
                    })
                    .await?;
            }
            if (concurrency, cpu_percent) != (0, 0) {
                let concurrency = Some(concurrency);
                let cpu_percent = Some(cpu_percent);
                let set_by = AUTHOR.to_owned();
                client
                    .admin()
                    .set_library_limits(SetLibraryLimitsRequest {
                        name,
                        concurrency,
                        cpu_percent,
                        set_by,
                        request_id: None,
                    })
                    .await?;
            }
            Ok(true)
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
            let mut keys = keys.into_iter().map(|key| key.0);
            let values = values.iter().map(from_json);
            let request = ScheduleProcedureRequest {
                name,
                procedure,
                key: keys.next().unwrap_or_default(),
                more_keys: keys.collect(),
                args: args.into_iter().map(|argument| argument.0).collect(),
                values: values
                    .collect::<Result<_, _>>()
                    .map_err(|problem| Failure::invalid_field("values", problem))?,
                every_ms,
                missed_ticks: if catch_up {
                    MissedTicks::CatchUp
                } else {
                    MissedTicks::Skip
                }
                .into(),
                created_by,
                request_id: None,
            };
            Ok(client.admin().schedule_procedure(request).await?.created)
        }
        Line::Begin { .. } | Line::Collection { .. } | Line::Database { .. } | Line::End { .. } => {
            Err(Failure::internal("this line is no definition").into())
        }
    }
}
