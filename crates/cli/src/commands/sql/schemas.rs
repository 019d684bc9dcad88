//! The `cirrus sql schema` commands.

use std::ffi::OsStr;
use std::path::Path;
use std::process::ExitCode;

use cirrus_client::v1::{
    SqlMigrateDatabasesRequest, SqlMigration, SqlPutSchemaRequest, SqlTrySchemaRequest,
};
use cirrus_client::{ClientError, Failure};
use cirrus_proto::counted;
use cirrus_sql::SphivedbConfig;
use serde_json::{Value, json};

use super::{databases, input, rollouts};
use crate::arguments::{Format, Global, SchemaCommand, SetSchemaArguments};
use crate::failure::{CommandError, Outcome};
use crate::output::{self, cell, time};
use crate::schema_directory::{migrations_folder, number, text};

pub(super) async fn run(global: &Global, command: SchemaCommand) -> Outcome {
    match command {
        SchemaCommand::Set(arguments) => set(global, arguments).await,
        SchemaCommand::Rollout {
            action,
            dbname,
            options,
        } => rollouts::run(global, action, dbname, options).await,
        SchemaCommand::Show { dbname } => show(global, dbname).await,
        SchemaCommand::List => list(global).await,
        SchemaCommand::Import { file } => import(global, &file).await,
        SchemaCommand::Status { dbname } => status(global, dbname).await,
        SchemaCommand::Migrate { dbname, rate } => migrate(global, dbname, rate).await,
    }
}

async fn set(global: &Global, arguments: SetSchemaArguments) -> Outcome {
    let SetSchemaArguments {
        dbname,
        ddl,
        options,
        ..
    } = &arguments;
    let mut request = match Path::new(ddl) {
        folder if folder.is_dir() => migrations_folder(folder)?,
        _ => SqlPutSchemaRequest {
            ddl: ddl_text(ddl)?,
            ..Default::default()
        },
    };
    for (paths, on_new) in [
        (&arguments.migrations, false),
        (&arguments.migrations_on_new, true),
    ] {
        for path in paths {
            request.migrations.push(SqlMigration {
                number: number(path)?,
                sql: text(path)?,
                on_new,
                ..Default::default()
            });
        }
    }
    if request.migrations.is_empty() && Path::new(ddl).is_dir() {
        return Err(CommandError::local(output::at(
            Path::new(ddl),
            "the folder has no migrations",
        )));
    }
    request.migrations.sort_by_key(|migration| migration.number);
    let request = SqlPutSchemaRequest {
        dbname: dbname.clone(),
        foreign_keys: arguments.foreign_keys.or(request.foreign_keys),
        amend: arguments.amend,
        rollout: (arguments.rollout || *options != Default::default())
            .then(|| rollouts::options(*options)),
        ..request
    };
    if arguments.dry_run {
        return rollouts::dry_run(
            global,
            SqlTrySchemaRequest {
                schema: Some(request),
                sample: arguments.sample,
            },
        )
        .await;
    }
    let client = global.client().await?;
    let answer = client.admin().put_schema(request).await?;
    if global.output == Format::Table {
        output::line(set_line(dbname, answer.version, answer.changed))?;
    }
    let rollout = rollouts::watch(&client, dbname, options.no_wait).await?;
    let version = answer.version;
    let changed = answer.changed;
    match (global.output, &rollout) {
        (Format::Json, None) => output::json(&json!({ "version": version, "changed": changed }))?,
        (Format::Json, Some(one)) => output::json(
            &json!({ "version": version, "changed": changed, "rollout": rollouts::object(one) }),
        )?,
        (Format::Table, _) => rollout
            .iter()
            .try_for_each(|one| rollouts::print(dbname, one))?,
    }
    Ok(rollout
        .as_ref()
        .map_or(ExitCode::SUCCESS, rollouts::exit_code))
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
            "{shown}: {error}. Give a file, or DDL, which begins with CREATE"
        ))
    })
}

async fn show(global: &Global, dbname: String) -> Outcome {
    let schema = global.client().await?.admin().get_schema(dbname).await?;
    match global.output {
        Format::Json => {
            let migrations = schema
                .migrations
                .iter()
                .map(|one| json!({ "number": one.number, "sql": one.sql, "on_new": one.on_new }));
            output::json(&json!({
                "dbname": schema.dbname,
                "version": schema.version,
                "created_at_ms": schema.created_at_ms,
                "ddl": schema.ddl,
                "foreign_keys": schema.foreign_keys,
                "migrations": migrations.collect::<Vec<Value>>(),
            }))?;
        }
        Format::Table => {
            output::line(format!(
                "-- {} version {}, {}",
                schema.dbname,
                schema.version,
                time(schema.created_at_ms)
            ))?;
            if schema.foreign_keys {
                output::line("-- foreign keys are enforced")?;
            }
            output::line(schema.ddl.trim_end())?;
            for one in &schema.migrations {
                let also = if one.on_new {
                    ", on new databases as well"
                } else {
                    ""
                };
                output::line(format!(
                    "-- migration {}{also}\n{}",
                    one.number,
                    one.sql.trim_end()
                ))?;
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

async fn list(global: &Global) -> Outcome {
    let schemas = global.client().await?.admin().list_schemas().await?;
    match global.output {
        Format::Json => {
            let schemas = schemas
                .iter()
                .map(|one| json!({ "dbname": one.dbname, "version": one.version, "created_at_ms": one.created_at_ms }));
            output::json(&json!({ "schemas": schemas.collect::<Vec<Value>>() }))?;
        }
        Format::Table => {
            let mut table = output::table(["DBNAME", "VERSION", "SINCE"]);
            for one in schemas {
                table.add_row([one.dbname, one.version.to_string(), time(one.created_at_ms)]);
            }
            output::print_table(&table)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

async fn import(global: &Global, path: &Path) -> Outcome {
    let refused = |failure: Failure| CommandError::from(ClientError::from(failure));
    let config = SphivedbConfig::parse(&text(path)?).map_err(refused)?;
    let client = global.client().await?;
    let mut imported = Vec::new();
    for (dbname, ddl) in config.ddl {
        let request = SqlPutSchemaRequest {
            dbname: dbname.clone(),
            ddl,
            ..Default::default()
        };
        imported.push((dbname, client.admin().put_schema(request).await?));
    }
    // Store these settings last, since they make POST /sphivedb serve databases. By then, every
    // dbname should have its schema.
    client
        .admin()
        .put_sphivedb_settings(*config.dbfiles.start(), *config.dbfiles.end())
        .await?;
    match global.output {
        Format::Json => {
            let schemas = imported.iter().map(
                |(dbname, answer)| json!({ "dbname": dbname, "version": answer.version, "changed": answer.changed }),
            );
            output::json(&json!({
                "first_dbfile": config.dbfiles.start(),
                "last_dbfile": config.dbfiles.end(),
                "schemas": schemas.collect::<Vec<Value>>(),
            }))?;
        }
        Format::Table => {
            for (dbname, answer) in &imported {
                output::line(set_line(dbname, answer.version, answer.changed))?;
            }
            output::line(format!(
                "dbfiles {} to {}",
                config.dbfiles.start(),
                config.dbfiles.end()
            ))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

async fn status(global: &Global, dbname: String) -> Outcome {
    let status = global
        .client()
        .await?
        .admin()
        .schema_status(dbname.clone())
        .await?;
    match global.output {
        Format::Json => {
            let versions = status
                .versions
                .iter()
                .map(|one| json!({ "version": one.version, "databases": one.databases }));
            let failures = status
                .failures
                .iter()
                .map(|info| Value::from(databases::object(info)));
            output::json(&json!({
                "current_version": status.current_version,
                "versions": versions.collect::<Vec<Value>>(),
                "failed": status.failed,
                "rollout": status.rollout.as_ref().map(rollouts::object),
                "failures": failures.collect::<Vec<Value>>(),
            }))?;
        }
        Format::Table => {
            let mut table = output::table(["VERSION", "DATABASES", ""]);
            for one in &status.versions {
                let note = if one.version == status.current_version {
                    "current"
                } else {
                    "behind"
                };
                table.add_row([
                    one.version.to_string(),
                    one.databases.to_string(),
                    note.to_owned(),
                ]);
            }
            output::print_table(&table)?;
            status
                .rollout
                .iter()
                .try_for_each(|rollout| output::line(rollouts::line(rollout)))?;
            if status.failed > 0 {
                let mut table = output::table(["FAILED", "DBFILE", "STEP", "MESSAGE"]);
                for info in status.failures {
                    let database = info.database.unwrap_or_default();
                    let failure = info.upgrade_failure.unwrap_or_default();
                    table.add_row([
                        cell(&database.user),
                        database.dbfile.to_string(),
                        failure.step,
                        cell(failure.message.as_bytes()),
                    ]);
                }
                output::print_table(&table)?;
                output::explain(format!(
                    "{} could not be upgraded",
                    counted(status.failed, "database")
                ));
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Upgrades databases. The exit status is 1 if an upgrade failed.
async fn migrate(global: &Global, dbname: String, rate: u32) -> Outcome {
    let request = SqlMigrateDatabasesRequest {
        dbname,
        databases_per_second: rate,
    };
    let made = global
        .client()
        .await?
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
    let examined = made.examined;
    let upgraded = made.upgraded;
    let failed = made.failed;
    match global.output {
        Format::Json => {
            output::json(&json!({ "examined": examined, "upgraded": upgraded, "failed": failed }))?
        }
        Format::Table => output::line(format!(
            "{examined} looked at, {upgraded} upgraded, {failed} failed"
        ))?,
    }
    Ok(if failed == 0 {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_migrations_number_begins_its_files_name() {
        assert_eq!(number(Path::new("a/3-split-names.sql")).unwrap(), 3);
        assert_eq!(number(Path::new("0012.sql")).unwrap(), 12);
        for name in ["split.sql", "-3.sql", ""] {
            assert!(number(Path::new(name)).is_err(), "{name:?}");
        }
    }
}
