//! `cirrus role` and `cirrus account`.

use std::io::{self, IsTerminal as _};

use cirrus_client::v1::change_access_request::Change;
use cirrus_client::v1::{GetAccessRequest, LibraryRoles, Role, SetAccount};
use cirrus_proto::json_object;

use super::change;
use crate::arguments::{AccountCommand, Global, RoleCommand};
use crate::failure::{CommandError, Outcome};
use crate::output;

pub(super) async fn role(global: &Global, command: RoleCommand) -> Outcome {
    match command {
        RoleCommand::Set { name, rules } => {
            let confirmation = format!("Set the role {name}.");
            change(global, Change::SetRole(Role { name, rules }), &confirmation).await
        }
        RoleCommand::Delete { name } => {
            let confirmation = format!("Deleted the role {name}.");
            change(global, Change::DeleteRole(name), &confirmation).await
        }
        RoleCommand::Library { library, roles } => set_library_roles(global, library, roles).await,
        RoleCommand::List => list_roles(global).await,
    }
}

async fn set_library_roles(global: &Global, library: String, roles: Vec<String>) -> Outcome {
    // A library without roles has the built-in role `procedure`.
    let names = if roles.is_empty() {
        "procedure".to_owned()
    } else {
        roles.join(", ")
    };
    let confirmation = format!("The library {library} runs with the roles: {names}.");

    let library_roles = LibraryRoles { library, roles };
    change(global, Change::SetLibrary(library_roles), &confirmation).await
}

async fn list_roles(global: &Global) -> Outcome {
    let client = global.client().await?;
    let access = client.admin().get_access(GetAccessRequest {}).await?;

    let mut role_table = output::table(["ROLE", "RULE"]);
    for role in &access.roles {
        for rule in &role.rules {
            role_table.add_row([role.name.clone(), rule.clone()]);
        }
    }

    let mut library_table = output::table(["LIBRARY", "ROLES"]);
    for LibraryRoles { library, roles } in &access.libraries {
        library_table.add_row([library.clone(), roles.join(",")]);
    }

    let mut text = output::table_text(&role_table);
    if !access.libraries.is_empty() {
        text += "\n\n";
        text += &output::table_text(&library_table);
    }
    let object = json_object!(access { roles, libraries });
    output::conclude(global.output, &text, &object)
}

fn read_password() -> Result<String, CommandError> {
    if io::stdin().is_terminal() {
        return Err(CommandError::local(
            "the password would be visible in the terminal; pipe it in, for example with `read -s \
             P; echo \"$P\" | cirrus …`",
        ));
    }
    Ok(io::read_to_string(io::stdin())?
        .trim_end_matches(['\r', '\n'])
        .to_owned())
}

pub(super) async fn account(global: &Global, command: AccountCommand) -> Outcome {
    match command {
        AccountCommand::Set {
            name,
            roles,
            password_stdin,
        } => {
            let password = if password_stdin {
                Some(read_password()?)
            } else {
                None
            };
            set_account(global, name, roles, password).await
        }
        AccountCommand::Delete { name } => {
            let confirmation = format!("Deleted the account {name}.");
            change(global, Change::DeleteAccount(name), &confirmation).await
        }
        AccountCommand::Revoke { name } => {
            let confirmation = format!(
                "Revoked the tokens of {name}, and the certificates that this cluster has issued \
                 for it."
            );
            change(global, Change::RevokeAccount(name), &confirmation).await
        }
        AccountCommand::List => list_accounts(global).await,
    }
}

/// Creates or changes an account. What is `None` stays as it is.
async fn set_account(
    global: &Global,
    name: String,
    new_roles: Option<Vec<String>>,
    password: Option<String>,
) -> Outcome {
    let keep_roles = new_roles.is_none();
    let mut roles = new_roles.unwrap_or_default();
    // `--roles ''` removes all roles, and arrives as one empty name.
    roles.retain(|role| !role.is_empty());

    let confirmation = format!("Set the account {name}.");
    let account = SetAccount {
        name,
        roles,
        keep_roles,
        password,
    };
    change(global, Change::SetAccount(account), &confirmation).await
}

async fn list_accounts(global: &Global) -> Outcome {
    let client = global.client().await?;
    let access = client.admin().get_access(GetAccessRequest {}).await?;

    let mut table = output::table(["ACCOUNT", "ROLES", "PASSWORD"]);
    for account in &access.accounts {
        let has_password = if account.has_password { "yes" } else { "no" };
        table.add_row([
            account.name.clone(),
            account.roles.join(","),
            has_password.to_owned(),
        ]);
    }

    let object = json_object!(access { accounts, enforced });
    output::conclude(global.output, &output::table_text(&table), &object)
}
