//! Commands for whole databases: list, describe, remove, export and import.

use std::fs::{File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::ExitCode;

use cirrus_client::v1::{
    ReadConsistency, SqlDatabase, SqlDatabaseInfo, SqlExportRequest, SqlListRequest,
    SqlSchemaObject,
};
use cirrus_proto::json::{ToJson, array, joined};
use cirrus_proto::json_object;
use serde_json::{Value, json};

use crate::arguments::{Consistency, Format, Global};
use crate::exported_database::ExportedDatabase;
use crate::failure::Outcome;
use crate::output::{self, cell, time};
use crate::sqlite_file;

/// Maximum size of a file to import, in bytes. The cluster has its own limit. SQLite cannot hold a
/// much larger file in memory.
const FILE_BYTES_MAX: u64 = 2_000_000_000;
/// The permissions of any new file, before the umask applies.
const NEW_FILE_MODE: u32 = 0o666;

pub(super) async fn list(
    global: &Global,
    dbfile: Option<u32>,
    user_prefix: String,
    dbname: Option<String>,
    limit: Option<u64>,
) -> Outcome {
    let client = global.client().await?;
    let mut request = SqlListRequest {
        dbfile,
        user_prefix: user_prefix.into(),
        dbname,
        ..Default::default()
    };
    let count_max = usize::try_from(limit.unwrap_or(u64::MAX)).unwrap_or(usize::MAX);

    let mut databases: Vec<SqlDatabaseInfo> = Vec::new();
    loop {
        let page = client.admin().list_databases(request.clone()).await?;
        databases.extend(page.databases);
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() || databases.len() >= count_max {
            break;
        }
    }
    databases.truncate(count_max);

    let header = [
        "USER", "DBNAME", "DBFILE", "BYTES", "STORED", "SCHEMA", "CHANGED", "STATE",
    ];
    match global.output {
        Format::Json => output::json(&json!({ "databases": array(&databases, object) }))?,
        Format::Table => output::line(output::rows_text(header, databases.iter().map(row)))?,
    }
    Ok(ExitCode::SUCCESS)
}

fn row(info: &SqlDatabaseInfo) -> [String; 8] {
    let database = info.database.clone().unwrap_or_default();
    let state = if info.busy {
        "busy".to_owned()
    } else if let Some(failure) = &info.upgrade_failure {
        cell(format!("failed: {}", failure.step).as_bytes())
    } else {
        "ok".to_owned()
    };
    [
        cell(&database.user),
        database.dbname,
        database.dbfile.to_string(),
        info.size_bytes.to_string(),
        info.stored_bytes.to_string(),
        info.schema_version.to_string(),
        time(info.changed_at_ms),
        state,
    ]
}

pub(super) fn object(info: &SqlDatabaseInfo) -> Value {
    let mut fields = json_object!(info {
        size_bytes,
        stored_bytes,
        created_at_ms,
        changed_at_ms,
        schema_version,
        busy
    });
    if let Some(failure) = &info.upgrade_failure {
        fields["upgrade_failure"] = failure.to_json();
    }

    let database = info.database.clone().unwrap_or_default();
    joined(database.to_json(), fields)
}

pub(super) async fn describe(global: &Global, database: SqlDatabase) -> Outcome {
    let client = global.client().await?;
    let answer = client.admin().describe_database(database).await?;
    let info = answer.info.unwrap_or_default();

    match global.output {
        Format::Json => {
            output::json(&joined(object(&info), json_object!(answer { objects })))?;
        }
        Format::Table => {
            print_properties(&info)?;
            for object in &answer.objects {
                output::line(schema_line(object))?;
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn print_properties(info: &SqlDatabaseInfo) -> io::Result<()> {
    let mut table = output::table([]);
    table.add_row(["size".to_owned(), format!("{} bytes", info.size_bytes)]);
    table.add_row(["stored".to_owned(), format!("{} bytes", info.stored_bytes)]);
    table.add_row(["created".to_owned(), time(info.created_at_ms)]);
    table.add_row(["changed".to_owned(), time(info.changed_at_ms)]);
    table.add_row([
        "schema".to_owned(),
        format!("version {}", info.schema_version),
    ]);
    if let Some(failure) = &info.upgrade_failure {
        let text = format!(
            "to version {}: {}: {}",
            failure.schema_version, failure.step, failure.message
        );
        table.add_row(["failed".to_owned(), cell(text.as_bytes())]);
    }
    output::print_table(&table)
}

/// Returns an object's statement. An index that a constraint creates has none, and gets a comment.
fn schema_line(object: &SqlSchemaObject) -> String {
    if object.sql.is_empty() {
        format!("-- {} {} of {}", object.kind, object.name, object.table)
    } else {
        format!("{};", object.sql)
    }
}

pub(super) async fn remove(global: &Global, database: SqlDatabase) -> Outcome {
    let name = format!("{}/{}", cell(&database.user), database.dbname);
    global
        .client()
        .await?
        .database(database.user, database.dbname)
        .in_dbfile(database.dbfile)
        .remove()
        .await?;
    let text = format!("removed {name}");
    output::conclude(global.output, &text, &json!({ "removed": true }))
}

pub(super) async fn export(
    global: &Global,
    database: SqlDatabase,
    path: &Path,
    consistency: Consistency,
) -> Outcome {
    let client = global.client().await?;
    let consistency = ReadConsistency::from(consistency);
    let (file, last_migration) = match consistency {
        ReadConsistency::Linearizable => {
            let exported = ExportedDatabase::fetch(&client, &database).await?;
            // The number of a withdrawn migration may stand for another one by now.
            let is_withdrawn = exported.warn_if_withdrawn(&client).await.is_some();
            let last_migration = (!is_withdrawn).then_some(exported.migration);
            (exported.file, last_migration)
        }
        // Only the leader knows the number of the last migration, and a weaker read must work
        // without the leader.
        _ => {
            let request = SqlExportRequest {
                database: Some(database),
                consistency: consistency.into(),
            };
            (client.admin().export_database(request).await?, None)
        }
    };

    sqlite_file::check_no_log(path)?;
    write_new_file(path, &file).map_err(|error| output::at(path, error))?;

    let text = format!("{} bytes in {}", file.len(), path.display());
    let object = json!({
        "file": path.to_string_lossy(),
        "size_bytes": file.len(),
        "last_migration": last_migration,
    });
    output::conclude(global.output, &text, &object)
}

/// Writes a file durably. It gets its name only once it is complete, so a full disk leaves no half
/// of a database. Never overwrites a file, since it may be somebody's database.
fn write_new_file(path: &Path, contents: &[u8]) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    let directory = path.parent().unwrap_or(&path);
    let mut file = tempfile::Builder::new()
        .permissions(Permissions::from_mode(NEW_FILE_MODE))
        .tempfile_in(directory)?;
    file.write_all(contents)?;
    file.as_file().sync_all()?;

    file.persist_noclobber(&path)?;
    File::open(directory)?.sync_all()
}

pub(super) async fn import(
    global: &Global,
    database: SqlDatabase,
    path: &Path,
    last_migration: Option<u64>,
) -> Outcome {
    let file = sqlite_file::read(path, FILE_BYTES_MAX)?;
    let client = global.client().await?;
    let admin = client.admin();
    let answer = match last_migration {
        Some(number) => {
            admin
                .import_migrated_database(database, file, number)
                .await?
        }
        None => admin.import_database(database, file).await?,
    };
    let text = format!("{} bytes stored", answer.size_bytes);
    output::conclude(
        global.output,
        &text,
        &json!({ "size_bytes": answer.size_bytes }),
    )
}
