//! `cirrus restore-user` and `cirrus fork-user`.

use std::collections::BTreeSet;
use std::process::ExitCode;

use bytes::Bytes;
use cirrus_client::Client;
use cirrus_client::v1::{
    DatabaseDifference, KeyDifference, Moment, RestoreUsersRequest, RestoreUsersResponse,
    UserDifference, UserToRestore,
};
use cirrus_proto::counted;
use serde_json::{Map, Value, json};

use super::first_changes::find_moments;
use super::{WHAT_A_USER_IS, database_name, partners, shell_words};
use crate::arguments::{CopyOptions, ForkUserArgs, Format, Global, RestoreUserArgs};
use crate::failure::{CommandError, Outcome};
use crate::moments::now_ms;
use crate::output::{self, argument_bytes, cell, insert_bytes, shell_cell, time_with_ms};

pub(crate) async fn fork(global: &Global, args: ForkUserArgs) -> Outcome {
    let user = argument_bytes(args.user);
    let as_user = argument_bytes(args.new_user);
    let user = UserToRestore {
        as_user: name_of_copy(&user, as_user)?,
        user,
        moment: args.at.map(Moment::at),
    };
    run(
        global,
        &global.client().await?,
        vec![user],
        args.options,
        false,
    )
    .await
}

pub(crate) async fn restore(global: &Global, args: RestoreUserArgs) -> Outcome {
    let client = global.client().await?;
    let named = args
        .users
        .iter()
        .cloned()
        .map(argument_bytes)
        .collect::<BTreeSet<_>>();
    let moments = match args.at {
        Some(at_ms) => named
            .into_iter()
            .map(|user| (user, Moment::at(at_ms)))
            .collect(),
        None => find_moments(&client, &named, &args).await?,
    };
    if moments.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    let as_user = match (args.as_user, &moments[..]) {
        (None, _) => Bytes::new(),
        (Some(name), [(user, _)]) => name_of_copy(user, argument_bytes(name))?,
        (Some(_), _) => {
            return Err(CommandError::local(format!(
                "--as needs one user, not {}",
                moments.len()
            )));
        }
    };
    let users = moments.into_iter().map(|(user, moment)| UserToRestore {
        user,
        moment: Some(moment),
        as_user: as_user.clone(),
    });
    run(
        global,
        &client,
        users.collect(),
        args.options,
        args.with_partners,
    )
    .await
}

/// An empty name or the user's own would change the user, although a copy was asked for.
fn name_of_copy(user: &Bytes, name: Bytes) -> Result<Bytes, CommandError> {
    match name.is_empty() || name == user {
        true => Err(CommandError::local("the copy needs a name of its own")),
        false => Ok(name),
    }
}

async fn run(
    global: &Global,
    client: &Client,
    users: Vec<UserToRestore>,
    options: CopyOptions,
    with_partners: bool,
) -> Outcome {
    let CopyOptions { dry_run, replace } = options;
    let total = users.len();
    let began_ms = now_ms();
    let is_copy = users.iter().any(|user| !user.as_user.is_empty());
    let mut finished = 0;
    let mut changed = BTreeSet::new();
    let mut printed = Ok(());
    let mut has_partners = false;
    let report = |message: RestoreUsersResponse| {
        // A closed pipe must not stop the restore halfway.
        if let Some(found) = message.partners {
            has_partners = true;
            printed = partners::print(global.output, &found, with_partners);
        }
        let Some(difference) = message.finished else {
            return;
        };
        finished += 1;
        changed.extend(
            (difference.key_count > 0 || !difference.databases.is_empty())
                .then(|| difference.user.clone()),
        );
        if printed.is_ok() {
            printed = match global.output {
                Format::Json => output::json(&object(&difference, dry_run)),
                Format::Table => output::line(text(&difference, dry_run)),
            };
        }
    };
    let request = RestoreUsersRequest {
        users,
        dry_run,
        replace,
        with_partners,
    };
    if let Err(error) = client.admin().restore_users(request, report).await {
        let how_far = match finished > 0 && !dry_run {
            true if with_partners => format!(". Users who are done: {finished}"),
            true => format!(". {finished} of {total} users are done"),
            false => String::new(),
        };
        return Err(CommandError::from(error).map_message(|message| message + &how_far));
    }
    printed?;
    if with_partners && !has_partners {
        return Err(CommandError::local(
            "the node has not looked for partners: that needs version 0.3",
        ));
    }
    let users = counted(changed.len(), "user");
    match global.output {
        Format::Json => {}
        Format::Table if dry_run => output::line(format!(
            "This was a dry run: nothing has changed. {users} would change."
        ))?,
        Format::Table if is_copy => output::line("The copy is complete.")?,
        Format::Table if changed.is_empty() => {
            output::line(format!("Nothing had to change. {WHAT_A_USER_IS}"))?
        }
        Format::Table => output::line(format!(
            "Restored {users}. To undo this: cirrus restore-user --at {} {}",
            time_with_ms(began_ms),
            shell_words(&changed)
        ))?,
    }
    Ok(ExitCode::SUCCESS)
}

fn text(difference: &UserDifference, with_details: bool) -> String {
    let UserDifference {
        user,
        key_count,
        keys,
        databases,
    } = difference;
    let mut lines = vec![format!(
        "{}: {}, {}",
        cell(user),
        counted(*key_count, "key"),
        counted(databases.len(), "database")
    )];
    if with_details {
        let value = |value: &Option<Bytes>| {
            value
                .as_deref()
                .map_or_else(|| "(none)".to_owned(), shell_cell)
        };
        lines.extend(keys.iter().map(|key| {
            format!(
                "  {}: {} → {}",
                shell_cell(&key.key),
                value(&key.present),
                value(&key.restored)
            )
        }));
        lines.extend(
            (*key_count > keys.len() as u64)
                .then(|| format!("  and {} more keys", key_count - keys.len() as u64)),
        );
        lines.extend(databases.iter().map(|one| {
            format!(
                "  {}: {}",
                database_name(one.database.as_ref()),
                database_text(one)
            )
        }));
    }
    lines.join("\n")
}

fn database_text(database: &DatabaseDifference) -> String {
    let mut parts: Vec<String> = Vec::new();
    parts.extend((!database.is_present).then(|| "is created".to_owned()));
    parts.extend((!database.is_restored).then(|| "is removed".to_owned()));
    for table in &database.tables {
        parts.push(format!(
            "table {} loses {} and gets {}",
            table.table,
            counted(table.rows_going, "row"),
            table.rows_returning
        ));
    }
    parts.extend(
        (!database.problem.is_empty())
            .then(|| format!("the rows were not compared: {}", database.problem)),
    );
    if parts.is_empty() {
        "has the same rows in other pages".to_owned()
    } else {
        output::on_one_line(&parts.join("; "))
    }
}

fn object(difference: &UserDifference, dry_run: bool) -> Value {
    let key = |key: &KeyDifference| {
        let mut object = Map::new();
        insert_bytes(&mut object, "key", &key.key);
        key.present
            .iter()
            .for_each(|value| insert_bytes(&mut object, "present", value));
        key.restored
            .iter()
            .for_each(|value| insert_bytes(&mut object, "restored", value));
        object
    };
    let database = |one: &DatabaseDifference| {
        let tables = one.tables.iter().map(|table| {
            json!({ "table": table.table, "rows_going": table.rows_going, "rows_returning": table.rows_returning })
        });
        let name = one.database.clone().unwrap_or_default();
        json!({
            "dbname": name.dbname,
            "dbfile": name.dbfile,
            "is_present": one.is_present,
            "is_restored": one.is_restored,
            "tables": tables.collect::<Value>(),
            "problem": (!one.problem.is_empty()).then_some(&one.problem),
        })
    };
    let mut object = Map::new();
    insert_bytes(&mut object, "user", &difference.user);
    object.insert("key_count".to_owned(), difference.key_count.into());
    object.insert("keys".to_owned(), difference.keys.iter().map(key).collect());
    object.insert(
        "databases".to_owned(),
        difference.databases.iter().map(database).collect(),
    );
    object.insert("dry_run".to_owned(), dry_run.into());
    object.into()
}
