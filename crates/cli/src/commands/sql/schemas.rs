//! The `cirrus sql schema` commands.

use std::ffi::OsStr;
use std::io;
use std::ops::RangeInclusive;
use std::path::Path;
use std::process::ExitCode;

use cirrus_client::v1::{
    SqlDatabaseInfo, SqlMigrateDatabasesRequest, SqlMigration, SqlPutSchemaRequest,
    SqlPutSchemaResponse, SqlSchema, SqlSchemaStatusResponse, SqlTrySchemaRequest,
};
use cirrus_client::{Client, ClientError};
use cirrus_proto::json::array;
use cirrus_proto::{counted, json_object};
use cirrus_sql::{FolderRole, SphivedbConfig};
use serde_json::{Value, json};

use super::{databases, input, rollouts, withdrawals};
use crate::arguments::{Format, Global, RolloutArguments, SchemaCommand, SetSchemaArguments};
use crate::commands::history::withdrawn_databases;
use crate::failure::{CommandError, Outcome, success_if};
use crate::output::{self, cell, time};
use crate::schema_directory::{migration_file, migrations_folder, text};

pub(super) async fn run(global: &Global, command: SchemaCommand) -> Outcome {
    match command {
        SchemaCommand::Set(arguments) => set(global, arguments).await,
        SchemaCommand::Rollout {
            action,
            dbname,
            options,
        } => rollouts::run(global, action, dbname, options).await,
        SchemaCommand::Withdraw {
            dbname,
            version,
            undo,
        } => withdrawals::withdraw(global, dbname, version, undo).await,
        SchemaCommand::Restore {
            dbname,
            version,
            dry_run,
        } => withdrawn_databases::restore(global, &dbname, version, dry_run).await,
        SchemaCommand::Show { dbname } => show(global, dbname).await,
        SchemaCommand::List => list(global).await,
        SchemaCommand::Import { file } => import(global, &file).await,
        SchemaCommand::Status { dbname } => status(global, dbname).await,
        SchemaCommand::Migrate { dbname, rate } => migrate(global, dbname, rate).await,
    }
}

async fn set(global: &Global, arguments: SetSchemaArguments) -> Outcome {
    let request = put_request(&arguments)?;
    if arguments.dry_run {
        let trial = SqlTrySchemaRequest {
            schema: Some(request),
            sample: arguments.sample,
        };
        return rollouts::dry_run(global, trial).await;
    }

    let dbname = &arguments.dbname;
    let client = global.client().await?;
    let answer = client.admin().put_schema(request).await?;
    // People see the new version at once, since its rollout may take long.
    if global.output == Format::Table {
        print_stored(dbname, &answer)?;
    }

    let mut object = json_object!(answer { version, changed });
    if answer.withdrawn_version > 0 {
        object["withdrawn_version"] = answer.withdrawn_version.into();
    }
    add_correction(&answer, &mut object);
    let mut exit_code = ExitCode::SUCCESS;
    if let Some(rollout) = rollouts::watch(&client, dbname, arguments.options.no_wait).await? {
        exit_code = rollouts::exit_code(&rollout);
        match global.output {
            Format::Json => object["rollout"] = rollouts::object(&rollout),
            Format::Table => rollouts::print(dbname, &rollout)?,
        }
    }
    if global.output == Format::Json {
        output::json(&object)?;
    }
    Ok(exit_code)
}

/// Reads the DDL and the migrations that the arguments name.
fn put_request(arguments: &SetSchemaArguments) -> Result<SqlPutSchemaRequest, CommandError> {
    let ddl_path = Path::new(&arguments.ddl);
    let is_folder = ddl_path.is_dir();
    let mut request = if is_folder {
        migrations_folder(ddl_path, FolderRole::WholeSchema)?
    } else {
        SqlPutSchemaRequest {
            ddl: ddl_text(&arguments.ddl)?,
            ..Default::default()
        }
    };

    for path in &arguments.migrations {
        request.migrations.push(SqlMigration {
            on_new: false,
            ..migration_file(path)?
        });
    }
    for path in &arguments.migrations_on_new {
        request.migrations.push(SqlMigration {
            on_new: true,
            ..migration_file(path)?
        });
    }
    if is_folder && request.migrations.is_empty() {
        let problem = output::at(
            ddl_path,
            "the folder has no migrations; pass the folder that contains the migration files",
        );
        return Err(CommandError::local(problem));
    }
    request.migrations.sort_by_key(|migration| migration.number);

    // Each option of a rollout implies --rollout.
    let wants_rollout = arguments.rollout || arguments.options != RolloutArguments::default();
    if wants_rollout {
        request.rollout = Some(rollouts::options(arguments.options));
    }
    Ok(SqlPutSchemaRequest {
        dbname: arguments.dbname.clone(),
        foreign_keys: arguments.foreign_keys.or(request.foreign_keys),
        amend: arguments.amend,
        ..request
    })
}

/// Says which versions a request has withdrawn, and which one is current now.
fn print_stored(dbname: &str, answer: &SqlPutSchemaResponse) -> io::Result<()> {
    for version in &answer.replaced_versions {
        output::line(format!("{dbname} version {version} is withdrawn"))?;
    }
    if answer.replaced_versions.is_empty() && answer.withdrawn_version > 0 {
        withdrawals::print_withdrawn(dbname, &[answer.withdrawn_version])?;
    }
    if !answer.warning.is_empty() {
        output::explain(format!("warning: {}", answer.warning));
    }
    output::line(set_line(dbname, answer.version, answer.changed))
}

/// Adds to a JSON object what a request has replaced, if anything.
fn add_correction(answer: &SqlPutSchemaResponse, object: &mut Value) {
    if !answer.replaced_versions.is_empty() {
        object["replaced_versions"] = json!(answer.replaced_versions);
    }
    if !answer.warning.is_empty() {
        object["warning"] = json!(answer.warning);
    }
}

fn set_line(dbname: &str, version: u64, changed: bool) -> String {
    let how = if changed {
        "is stored"
    } else {
        "says the same already"
    };
    format!("{dbname} version {version} {how}")
}

/// Returns the argument if it is DDL, and otherwise the contents of the file that it names.
fn ddl_text(argument: &OsStr) -> Result<String, CommandError> {
    if let Some(ddl) = argument.to_str().filter(|text| input::creates(text)) {
        return Ok(ddl.to_owned());
    }
    std::fs::read_to_string(argument).map_err(|error| {
        let shown = cell(argument.as_encoded_bytes());
        CommandError::local(format!(
            "{shown}: {error}. Pass a schema file, or DDL that begins with CREATE"
        ))
    })
}

async fn show(global: &Global, dbname: String) -> Outcome {
    let schema = global.client().await?.admin().get_schema(dbname).await?;
    output::conclude(
        global.output,
        &schema_text(&schema),
        &schema_object(&schema),
    )
}

fn schema_object(schema: &SqlSchema) -> Value {
    let mut migrations = Vec::new();
    for migration in &schema.migrations {
        let mut object = json_object!(migration {
            number,
            sql,
            on_new
        });
        if !migration.name.is_empty() {
            object["name"] = json!(migration.name);
            object["format"] = json!(migration.format().name());
        }
        migrations.push(object);
    }

    json_object!(schema {
        dbname,
        version,
        created_at_ms,
        ddl,
        foreign_keys,
        migrations: migrations
    })
}

fn schema_text(schema: &SqlSchema) -> String {
    let created = time(schema.created_at_ms);
    let mut text = format!(
        "-- {} version {}, {created}\n",
        schema.dbname, schema.version
    );
    if schema.foreign_keys {
        text += "-- foreign keys are enforced\n";
    }
    text += schema.ddl.trim_end();

    for migration in &schema.migrations {
        text += &format!("\n-- migration {}", migration.number);
        if !migration.name.is_empty() {
            text += &format!(", {} ({})", migration.name, migration.format().name());
        }
        if migration.on_new {
            text += ", on new databases as well";
        }
        text += &format!("\n{}", migration.sql.trim_end());
    }
    text
}

async fn list(global: &Global) -> Outcome {
    let schemas = global.client().await?.admin().list_schemas().await?;
    let mut table = output::table(["DBNAME", "VERSION", "SINCE"]);
    let mut objects = Vec::new();
    for schema in schemas {
        objects.push(json_object!(schema {
            dbname,
            version,
            created_at_ms
        }));
        let since = time(schema.created_at_ms);
        table.add_row([schema.dbname, schema.version.to_string(), since]);
    }

    let text = output::table_text(&table);
    output::conclude(global.output, &text, &json!({ "schemas": objects }))
}

/// Stores the schemas and the range of dbfiles from SPHiveDB's configuration.
async fn import(global: &Global, path: &Path) -> Outcome {
    let config = SphivedbConfig::parse(&text(path)?)?;
    let client = global.client().await?;
    let dbfiles = match &config.dbfiles {
        Some(dbfiles) => dbfiles.clone(),
        None => current_or_default_dbfiles(&client).await?,
    };

    let mut imported = Vec::new();
    for request in config.schema_requests() {
        let dbname = request.dbname.clone();
        let outcome = client.admin().put_schema(request).await;
        let answer = outcome.map_err(|error| import_stopped(error, &imported))?;
        imported.push((dbname, answer));
    }

    // Store these settings last, since they make POST /sphivedb serve databases. By then, every
    // dbname should have its schema.
    let first_dbfile = *dbfiles.start();
    let last_dbfile = *dbfiles.end();
    client
        .admin()
        .put_sphivedb_settings(first_dbfile, last_dbfile)
        .await
        .map_err(|error| import_stopped(error, &imported))?;

    match global.output {
        Format::Json => {
            let schemas = imported.iter().map(|(dbname, answer)| {
                let mut object = json_object!(answer {
                    dbname: dbname,
                    version,
                    changed
                });
                add_correction(answer, &mut object);
                object
            });
            output::json(&json!({
                "first_dbfile": first_dbfile,
                "last_dbfile": last_dbfile,
                "schemas": schemas.collect::<Vec<Value>>(),
            }))?;
        }
        Format::Table => {
            for (dbname, answer) in &imported {
                print_stored(dbname, answer)?;
            }
            output::line(format!("dbfiles {first_dbfile} to {last_dbfile}"))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the range for a file that names none. Such a file must not lock out the clients of an
/// earlier import.
async fn current_or_default_dbfiles(client: &Client) -> Result<RangeInclusive<u32>, ClientError> {
    let listing = client.admin().list_schemas_with_dbfiles().await?;
    Ok(match listing.sphivedb_dbfiles {
        Some(range) => range.first..=range.last,
        None => SphivedbConfig::DEFAULT_DBFILES,
    })
}

/// Adds the schemas that an import has changed before it failed to its error.
fn import_stopped(error: ClientError, imported: &[(String, SqlPutSchemaResponse)]) -> CommandError {
    let mut details = String::new();
    for (dbname, answer) in imported.iter().filter(|(_, answer)| answer.changed) {
        details += &format!("\n  {}", set_line(dbname, answer.version, answer.changed));
    }
    CommandError::from(error).map_message(|message| {
        format!("{message}. The import is incomplete, and can be repeated{details}")
    })
}

async fn status(global: &Global, dbname: String) -> Outcome {
    let status = global
        .client()
        .await?
        .admin()
        .schema_status(&dbname)
        .await?;
    match global.output {
        Format::Json => output::json(&status_object(&status))?,
        Format::Table => print_status(&dbname, status)?,
    }
    Ok(ExitCode::SUCCESS)
}

fn status_object(status: &SqlSchemaStatusResponse) -> Value {
    json_object!(status {
        current_version,
        versions,
        failed,
        rollout: status.rollout.as_ref().map(rollouts::object),
        failures: array(&status.failures, databases::object),
        withdrawn_versions,
        withdrawn_databases: array(&status.withdrawn_databases, databases::object)
    })
}

fn print_status(dbname: &str, status: SqlSchemaStatusResponse) -> io::Result<()> {
    let mut versions = output::table(["VERSION", "DATABASES", ""]);
    for count in &status.versions {
        let mut withdrawn = status.withdrawn_versions.iter();
        let note = if count.version == status.current_version {
            "current"
        } else if withdrawn.any(|summary| summary.version == count.version) {
            "withdrawn"
        } else {
            "behind"
        };
        versions.add_row([
            count.version.to_string(),
            count.databases.to_string(),
            note.to_owned(),
        ]);
    }
    output::print_table(&versions)?;

    if let Some(rollout) = &status.rollout {
        output::line(rollouts::line(rollout))?;
    }

    withdrawals::print_databases(dbname, &status)?;

    if status.failed > 0 {
        let listed = status.failures.len() as u64;
        let rows = status.failures.into_iter().map(failure_row);
        output::line(output::rows_text(
            ["FAILED", "DBFILE", "STEP", "MESSAGE"],
            rows,
        ))?;
        let databases = counted(status.failed, "database");
        output::explain(format!("{databases} could not be upgraded"));
        if listed < status.failed {
            output::explain(format!(
                "only the first {listed} are shown; `cirrus sql list` shows all"
            ));
        }
    }
    Ok(())
}

fn failure_row(info: SqlDatabaseInfo) -> [String; 4] {
    let database = info.database.unwrap_or_default();
    let failure = info.upgrade_failure.unwrap_or_default();
    [
        cell(&database.user),
        database.dbfile.to_string(),
        failure.step,
        cell(failure.message.as_bytes()),
    ]
}

/// Upgrades databases. The exit status is 1 if an upgrade failed.
async fn migrate(global: &Global, dbname: String, rate: u32) -> Outcome {
    let request = SqlMigrateDatabasesRequest {
        dbname,
        databases_per_second: rate,
    };
    let client = global.client().await?;
    let totals = client
        .admin()
        .migrate_databases(request, |so_far| {
            if global.output == Format::Table && !so_far.done {
                output::explain(format!(
                    "{} looked at, {} upgraded",
                    so_far.examined, so_far.upgraded
                ));
            }
        })
        .await?;

    let text = format!(
        "{} looked at, {} upgraded, {} failed",
        totals.examined, totals.upgraded, totals.failed
    );
    let object = json_object!(totals {
        examined,
        upgraded,
        failed
    });
    output::text_or_json(global.output, &text, &object)?;
    Ok(success_if(totals.failed == 0))
}
