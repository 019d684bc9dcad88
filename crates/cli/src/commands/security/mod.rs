//! The commands for certificates, roles, tokens, quotas, keys and the audit log.

mod audit;
pub(crate) mod certificates;
mod keys;
mod quotas;
mod roles;
mod tokens;

use cirrus_client::v1::ChangeAccessRequest;
use cirrus_client::v1::change_access_request::Change;
use serde_json::json;

use crate::arguments::{AuditCommand, Global, NodeCommand, SecurityCommand};
use crate::failure::Outcome;
use crate::output;

pub(crate) async fn run(global: &Global, command: SecurityCommand) -> Outcome {
    match command {
        SecurityCommand::Cert(command) => certificates::run(global, command).await,
        SecurityCommand::Node(NodeCommand::Invite { node_id, ttl }) => {
            certificates::invite(global, node_id, ttl).await
        }
        SecurityCommand::Role(command) => roles::role(global, command).await,
        SecurityCommand::Account(command) => roles::account(global, command).await,
        SecurityCommand::Token(command) => tokens::token(global, command).await,
        SecurityCommand::Auth(command) => tokens::auth(global, command).await,
        SecurityCommand::Audit(AuditCommand::Follow {
            denied,
            since,
            until_now,
        }) => audit::follow(global, denied, since, until_now).await,
        SecurityCommand::Quota(command) => quotas::quota(global, command).await,
        SecurityCommand::Usage { user } => quotas::usage(global, user).await,
        SecurityCommand::Key(command) => keys::key(global, command).await,
        SecurityCommand::EraseUser { users, yes } => keys::erase(global, users, yes).await,
    }
}

/// Makes a change, and prints `confirmation` once it is in force.
async fn change(global: &Global, change: Change, confirmation: &str) -> Outcome {
    let concerns_rights = !matches!(change, Change::SetQuota(_));
    let request = ChangeAccessRequest {
        change: Some(change),
    };
    let client = global.client().await?;
    let enforced = client.admin().change_access(request).await?.enforced;

    let mut text = confirmation.to_owned();
    if concerns_rights && !enforced {
        text += " No permissions are checked until an account has the role admin.";
    }
    output::conclude(global.output, &text, &json!({ "enforced": enforced }))
}
