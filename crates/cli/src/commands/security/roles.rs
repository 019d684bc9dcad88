//! `cirrus role` and `cirrus account`.

use std::io::{self, IsTerminal as _};

use cirrus_client::v1::change_access_request::Change;
use cirrus_client::v1::{Account, GetAccessRequest, LibraryRoles, Role, SetAccount};
use serde_json::{Value, json};

use super::{change, conclude};
use crate::arguments::{AccountCommand, Global, RoleCommand};
use crate::failure::{CommandError, Outcome};
use crate::output;

pub(super) async fn role(global: &Global, command: RoleCommand) -> Outcome {
    match command {
        RoleCommand::Set { name, rules } => {
            change(
                global,
                Change::SetRole(Role {
                    name: name.clone(),
                    rules,
                }),
                &format!("Set the role {name}."),
            )
            .await
        }
        RoleCommand::Delete { name } => {
            change(
                global,
                Change::DeleteRole(name.clone()),
                &format!("Deleted the role {name}."),
            )
            .await
        }
        RoleCommand::Library { library, roles } => {
            let named = if roles.is_empty() {
                "procedure".to_owned()
            } else {
                roles.join(", ")
            };
            let done = format!("The library {library} runs with the roles: {named}.");
            change(
                global,
                Change::SetLibrary(LibraryRoles { library, roles }),
                &done,
            )
            .await
        }
        RoleCommand::List => {
            let access = global
                .client()
                .await?
                .admin()
                .get_access(GetAccessRequest {})
                .await?;
            let rules = access.roles.iter().flat_map(|role| {
                role.rules
                    .iter()
                    .map(|rule| [role.name.clone(), rule.clone()])
            });
            let mut text = output::table_text(output::table(["ROLE", "RULE"]).add_rows(rules));
            if !access.libraries.is_empty() {
                let rows = access
                    .libraries
                    .iter()
                    .map(|library| [library.library.clone(), library.roles.join(",")]);
                text += &format!(
                    "\n\n{}",
                    output::table_text(output::table(["LIBRARY", "ROLES"]).add_rows(rows))
                );
            }
            let object = json!({
                "roles": access.roles.iter().map(|role| json!({ "name": role.name, "rules": role.rules })).collect::<Value>(),
                "libraries": access.libraries.iter().map(|one| json!({ "library": one.library, "roles": one.roles })).collect::<Value>(),
            });
            conclude(global, &text, &object, true)
        }
    }
}

fn read_password() -> Result<String, CommandError> {
    if io::stdin().is_terminal() {
        return Err(CommandError::local(
            "a terminal would show the password: pipe it in, for example with `read -s P; echo \
             \"$P\" | cirrus …`",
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
            let keep_roles = roles.is_none();
            let done = format!("Set the account {name}.");
            let roles = roles
                .into_iter()
                .flatten()
                .filter(|role| !role.is_empty())
                .collect();
            let password = password_stdin.then(read_password).transpose()?;
            change(
                global,
                Change::SetAccount(SetAccount {
                    name,
                    roles,
                    keep_roles,
                    password,
                }),
                &done,
            )
            .await
        }
        AccountCommand::Delete { name } => {
            change(
                global,
                Change::DeleteAccount(name.clone()),
                &format!("Deleted the account {name}."),
            )
            .await
        }
        AccountCommand::Revoke { name } => {
            change(
                global,
                Change::RevokeAccount(name.clone()),
                &format!(
                    "Revoked the tokens of {name}, and the certificates that this cluster has \
                     issued for it."
                ),
            )
            .await
        }
        AccountCommand::List => {
            let access = global
                .client()
                .await?
                .admin()
                .get_access(GetAccessRequest {})
                .await?;
            let row = |one: &Account| {
                [
                    one.name.clone(),
                    one.roles.join(","),
                    if one.has_password { "yes" } else { "no" }.to_owned(),
                ]
            };
            let text = output::table_text(
                output::table(["ACCOUNT", "ROLES", "PASSWORD"])
                    .add_rows(access.accounts.iter().map(row)),
            );
            let object = |one: &Account| json!({ "name": one.name, "roles": one.roles, "has_password": one.has_password });
            conclude(
                global,
                &text,
                &json!({ "accounts": access.accounts.iter().map(object).collect::<Value>(), "enforced": access.enforced }),
                true,
            )
        }
    }
}
