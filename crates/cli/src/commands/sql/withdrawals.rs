//! `cirrus sql schema withdraw`, and what `status` says about withdrawn versions.

use std::io;
use std::path::PathBuf;
use std::process::ExitCode;

use cirrus_client::v1::{SqlSchemaStatusResponse, SqlWithdrawSchemaRequest, SqlWithdrawnVersion};
use cirrus_proto::{counted, json_object};

use crate::arguments::{Format, Global};
use crate::failure::{CommandError, Outcome};
use crate::output::{self, cell};
use crate::schema_directory::text;

pub(super) async fn withdraw(
    global: &Global,
    dbname: String,
    version: u64,
    undo_file: Option<PathBuf>,
) -> Outcome {
    let mut request = SqlWithdrawSchemaRequest {
        dbname: dbname.clone(),
        version,
        ..Default::default()
    };
    if let Some(path) = &undo_file {
        request.undo = text(path)?;
        if request.undo.is_empty() {
            let problem = "the undo file is empty; to keep the withdrawn version's changes, put \
                           SELECT 1 in the file";
            return Err(CommandError::local(output::at(path, problem)));
        }
    }

    let client = global.client().await?;
    let answer = client.admin().withdraw_schema(request).await?;
    let current_version = answer.current_version;
    if global.output == Format::Json {
        output::json(&json_object!(answer {
            current_version,
            withdrawn_versions
        }))?;
        return Ok(ExitCode::SUCCESS);
    }

    if answer.withdrawn_versions.is_empty() {
        output::line(format!("{dbname} version {version} was withdrawn before"))?;
    } else {
        print_withdrawn(&dbname, &answer.withdrawn_versions)?;
    }
    if current_version == 0 {
        output::line(format!("{dbname} has no schema"))?;
    } else if undo_file.is_some() {
        output::line(format!(
            "{dbname} version {current_version} is current, with the undo"
        ))?;
    } else {
        output::line(format!("{dbname} version {current_version} is current"))?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Says that versions have just been withdrawn.
pub(super) fn print_withdrawn(dbname: &str, versions: &[u64]) -> io::Result<()> {
    for version in versions {
        output::line(format!("{dbname} version {version} is withdrawn"))?;
    }
    output::line(format!(
        "`cirrus sql schema status {dbname}` names the databases that have run it"
    ))
}

/// Names the databases that have a withdrawn version, and says what becomes of them.
pub(super) fn print_databases(dbname: &str, status: &SqlSchemaStatusResponse) -> io::Result<()> {
    if status.withdrawn_databases.is_empty() {
        return Ok(());
    }

    let mut table = output::table(["WITHDRAWN", "DBFILE", "VERSION"]);
    for info in &status.withdrawn_databases {
        let database = info.database.clone().unwrap_or_default();
        table.add_row([
            cell(&database.user),
            database.dbfile.to_string(),
            info.schema_version.to_string(),
        ]);
    }
    output::print_table(&table)?;

    for withdrawn in &status.withdrawn_versions {
        let version = withdrawn.version;
        let Some(count) = status
            .versions
            .iter()
            .find(|count| count.version == version)
        else {
            continue;
        };
        let databases = counted(count.databases, "database");
        let outlook = outlook(dbname, withdrawn, status.current_version);
        output::explain(format!(
            "{databases} at the withdrawn version {version}: {outlook}"
        ));
    }
    Ok(())
}

/// Says what becomes of the databases that have a withdrawn version.
fn outlook(dbname: &str, withdrawn: &SqlWithdrawnVersion, current_version: u64) -> String {
    let version = withdrawn.version;
    if withdrawn.rejoins_at_version > 0 {
        return format!("the next upgrade leads on to version {current_version}");
    }

    let state = if current_version > version {
        format!("the upgrade to version {current_version} fails")
    } else {
        "the tables and rows stay as it has left them".to_owned()
    };
    format!(
        "{state}. To go back, use `cirrus sql schema restore {dbname} {version}`, or `cirrus sql \
         schema withdraw {dbname} {version} --undo FILE`"
    )
}
