//! `cirrus key` and `cirrus erase-user`.

use std::ffi::OsString;
use std::io::{self, IsTerminal as _};

use cirrus_client::v1::{
    AbandonedKey, Backup, EraseUsersRequest, ForgetClusterKeyRequest, GetSecurityStatusRequest,
    NodeSecurity, RotateClusterKeysRequest,
};
use cirrus_proto::counted;
use serde_json::{Value, json};

use super::conclude;
use crate::arguments::{Global, KeyCommand};
use crate::failure::{CommandError, Outcome};
use crate::output::{self, argument_bytes, cell, on_one_line, time};

const COPY_AGAIN: &str = "\n\n\
                          Backups need the new key ring: copy a node's KEYRING and its cluster \
                          key again, and destroy earlier copies.";

/// Returns the text and the JSON that ask an operator to destroy keys.
fn describe_abandoned(keys: &[AbandonedKey]) -> (String, Value) {
    let line = |AbandonedKey {
                    cluster_key_id: id,
                    node_id,
                }: &AbandonedKey| {
        let origin = match node_id {
            0 => "The cluster from whose backup this one was restored has it, and needs it as \
                  long as it runs"
                .to_owned(),
            _ => format!(
                "Node {node_id} had it, and no node can reach it. That node may be gone, or its \
                 disk for keys not mounted"
            ),
        };
        format!(
            "\n\n\
             THE CLUSTER KEY {id} STILL OPENS AN OLDER KEY RING. {origin}. Destroy it, and run \
             `cirrus key forget {id}`."
        )
    };
    let object = |key: &AbandonedKey| json!({ "cluster_key_id": key.cluster_key_id, "node_id": key.node_id });
    (
        keys.iter().map(line).collect(),
        keys.iter().map(object).collect(),
    )
}

fn node_object(node: &NodeSecurity) -> Value {
    json!({
        "node_id": node.node_id, "key_ring_id": node.key_ring_id, "version": node.key_ring_version,
        "cluster_key_id": node.cluster_key_id, "problem": node.problem, "warning": node.warning,
    })
}

pub(super) async fn key(global: &Global, command: KeyCommand) -> Outcome {
    let advice = if matches!(command, KeyCommand::Rotate) {
        COPY_AGAIN
    } else {
        ""
    };
    let status = match command {
        KeyCommand::Status => {
            global
                .client()
                .await?
                .admin()
                .get_security_status(GetSecurityStatusRequest {})
                .await?
        }
        KeyCommand::Rotate => {
            global
                .patient_client()
                .await?
                .admin()
                .rotate_cluster_keys(RotateClusterKeysRequest {})
                .await?
        }
        KeyCommand::Forget { id } => {
            // The cluster accepts an unknown id, so that a request can be repeated. Here it is
            // probably a typing mistake.
            let client = global.client().await?;
            let listed = client
                .admin()
                .get_security_status(GetSecurityStatusRequest {})
                .await?
                .abandoned_keys;
            if listed.iter().all(|key| key.cluster_key_id != id) {
                return Err(CommandError::local(format!(
                    "{id} is not abandoned: `cirrus key status` names the keys that are"
                )));
            }
            client
                .admin()
                .forget_cluster_key(ForgetClusterKeyRequest { cluster_key_id: id })
                .await?
        }
    };
    let (abandoned, abandoned_keys) = describe_abandoned(&status.abandoned_keys);
    let row = |node: &NodeSecurity| {
        let NodeSecurity {
            node_id,
            key_ring_id,
            key_ring_version,
            cluster_key_id,
            problem,
            warning,
            ..
        } = node;
        [
            node_id.to_string(),
            key_ring_id.clone(),
            key_ring_version.to_string(),
            cluster_key_id.clone(),
            on_one_line(if problem.is_empty() { warning } else { problem }),
        ]
    };
    let table = output::table_text(
        output::table(["NODE", "KEY RING", "VERSION", "CLUSTER KEY", "PROBLEM"])
            .add_rows(status.nodes.iter().map(row)),
    );
    let text = match status.key_ring_version {
        0 => format!(
            "{table}\n\nThe cluster does not encrypt, or not every node has its key ring yet."
        ),
        version => format!(
            "{table}\n\nThe current version is {version}, with {}.{advice}{abandoned}",
            counted(status.erased_users, "erased user")
        ),
    };
    let nodes: Value = status.nodes.iter().map(node_object).collect();
    let object = json!({
        "version": status.key_ring_version, "erased_users": status.erased_users, "nodes": nodes, "abandoned_keys": abandoned_keys,
    });
    let is_current = |node: &NodeSecurity| {
        node.key_ring_version == status.key_ring_version
            && node.problem.is_empty()
            && node.warning.is_empty()
    };
    conclude(
        global,
        &text,
        &object,
        !status.nodes.is_empty() && status.nodes.iter().all(is_current) && abandoned.is_empty(),
    )
}

pub(super) async fn erase(global: &Global, users: Vec<OsString>, yes: bool) -> Outcome {
    let client = global.patient_client().await?;
    let users = Vec::from_iter(users.into_iter().map(argument_bytes));
    let names = users
        .iter()
        .map(|user| cell(user))
        .collect::<Vec<_>>()
        .join(", ");
    if !yes && !io::stdin().is_terminal() {
        return Err(CommandError::local(format!(
            "this destroys all data of {names}, and cannot be undone: confirm with --yes"
        )));
    }
    if !yes {
        output::explain(format!(
            "This destroys all data of {names}, also in every backup, and cannot be undone. Type \
             yes to go on."
        ));
        if io::stdin()
            .lines()
            .next()
            .transpose()?
            .is_none_or(|line| line.trim() != "yes")
        {
            return Err(CommandError::local("nothing was erased"));
        }
    }
    let erased = client
        .admin()
        .erase_users(EraseUsersRequest { users })
        .await?;
    let mut text = format!(
        "Erased {names}: {} and {}.",
        counted(erased.keys, "key"),
        counted(erased.databases, "database")
    );
    let backups = client
        .admin()
        .backup_status()
        .await
        .map(|status| status.recent)
        .unwrap_or_else(|error| {
            output::explain(format!("The backups cannot be listed: {}", error.message));
            Vec::new()
        });
    if !backups.is_empty() {
        let rows = backups.iter().map(|backup| {
            [
                backup.number.to_string(),
                time(backup.at_ms),
                on_one_line(&backup.url),
            ]
        });
        let table = output::table_text(output::table(["BACKUP", "AS OF", "URL"]).add_rows(rows));
        text += &format!(
            "\n\n\
             What these backups, all earlier ones and their logs hold of that data can no longer \
             be read:\n\
             {table}"
        );
    }
    if erased.keys + erased.databases == 0 {
        text += "\n\n\
                 THERE WAS NO PRESENT DATA: check the spelling. A user owns the keys with the \
                 hash tag {NAME}, and the databases NAME/….";
    }
    text += COPY_AGAIN;
    for node in &erased.pending_nodes {
        text += &format!(
            "\n\nNode {} STILL HAS THE KEYS, and destroys them when it can: {}",
            node.node_id,
            on_one_line(&node.problem)
        );
    }
    let (abandoned, abandoned_keys) = describe_abandoned(&erased.abandoned_keys);
    text += &abandoned;
    let backup = |backup: &Backup| json!({ "url": backup.url, "number": backup.number, "at_ms": backup.at_ms });
    let object = json!({
        "keys": erased.keys, "databases": erased.databases, "backups": backups.iter().map(backup).collect::<Value>(),
        "pending_nodes": erased.pending_nodes.iter().map(node_object).collect::<Value>(), "abandoned_keys": abandoned_keys,
    });
    conclude(
        global,
        &text,
        &object,
        erased.pending_nodes.is_empty() && abandoned.is_empty(),
    )
}
