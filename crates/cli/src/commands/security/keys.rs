//! `cirrus key` and `cirrus erase-user`.

use std::ffi::OsString;
use std::io;
use std::path::Path;

use cirrus_client::v1::{
    AbandonedKey, Backup, ConfirmSavedKeyRequest, EraseUsersRequest, EraseUsersResponse,
    ForgetClusterKeyRequest, GetSecurityStatusRequest, GetSecurityStatusResponse, NodeSecurity,
    RotateClusterKeysRequest,
};
use cirrus_proto::json::array;
use cirrus_proto::{counted, from_hex, json_object};
use serde_json::{Value, json};

use crate::arguments::{Global, KeyCommand};
use crate::commands::backup;
use crate::confirmation::confirm;
use crate::failure::{CommandError, Outcome, success_if};
use crate::output::{self, argument_bytes, cell, on_one_line, time};

const KEY_BYTES: usize = 32;
const COPY_AGAIN: &str = "\n\n\
                          Backups now need a new cluster key. Without a key service, copy a \
                          node's key directory again, and destroy earlier copies.";

const CONFIRM_COPY: &str = "\n\n\
                            Run `cirrus key saved DIR` with a new copy of a node's key directory. \
                            Until then, your earlier copy opens the existing backup \
                            locations, even the data that was erased since.";

/// Returns a paragraph that asks an operator to destroy a key, with the blank line before it.
fn abandoned_key_paragraph(key: &AbandonedKey) -> String {
    // Node id 0 means that the key belongs to the cluster from which this one was restored.
    let origin = match key.node_id {
        0 => "The key belongs to the cluster whose backup was restored here, which needs the key \
              as long as that cluster runs"
            .to_owned(),
        node_id => format!(
            "Node {node_id} had the key, and no node could destroy the key for good. That node \
             may be gone, its key directory may not be mounted, or the key service may keep \
             deleted keys for a while"
        ),
    };

    let id = &key.cluster_key_id;
    format!(
        "\n\n\
         THE CLUSTER KEY {id} STILL OPENS AN OLDER KEY RING. {origin}. Destroy it, and run \
         `cirrus key forget {id}`."
    )
}

fn node_object(node: &NodeSecurity) -> Value {
    json_object!(node {
        node_id,
        key_ring_id,
        version: node.key_ring_version,
        cluster_key_id,
        problem,
        warning,
        has_unsaved_key
    })
}

fn node_row(node: &NodeSecurity) -> [String; 5] {
    let problem_or_warning = if node.problem.is_empty() {
        &node.warning
    } else {
        &node.problem
    };
    [
        node.node_id.to_string(),
        node.key_ring_id.clone(),
        node.key_ring_version.to_string(),
        node.cluster_key_id.clone(),
        on_one_line(problem_or_warning),
    ]
}

pub(super) async fn key(global: &Global, command: KeyCommand) -> Outcome {
    match command {
        KeyCommand::Status => {
            let client = global.client().await?;
            let request = GetSecurityStatusRequest {};
            let status = client.admin().get_security_status(request).await?;
            print_status(global, &status, None)
        }
        KeyCommand::Rotate => {
            let client = global.patient_client().await?;
            let request = RotateClusterKeysRequest {};
            let status = client.admin().rotate_cluster_keys(request).await?;
            print_status(global, &status, Some(COPY_AGAIN))
        }
        KeyCommand::Saved { directory } => confirm_saved(global, &directory).await,
        KeyCommand::Forget { id } => forget(global, id).await,
    }
}

/// Tells the cluster that a directory has one of its current keys, if that is true.
async fn confirm_saved(global: &Global, directory: &Path) -> Outcome {
    let client = global.patient_client().await?;
    let request = GetSecurityStatusRequest {};
    let status = client.admin().get_security_status(request).await?;

    for node in status.nodes {
        let id = node.cluster_key_id;
        if node.key_ring_version != status.key_ring_version || !has_key(directory, &id)? {
            continue;
        }
        let request = ConfirmSavedKeyRequest {
            cluster_key_id: id.clone(),
        };
        client.admin().confirm_saved_key(request).await?;

        let text = format!("The current cluster key {id} is saved. Destroy your earlier copies.");
        return output::conclude(global.output, &text, &json!({ "cluster_key_id": id }));
    }
    Err(CommandError::local(format!(
        "{} has none of the cluster keys that `cirrus key status` lists; copy a node's key \
         directory again",
        directory.display()
    )))
}

/// Whether a key directory has the whole file of a key.
fn has_key(directory: &Path, id: &str) -> Result<bool, CommandError> {
    let path = directory.join(format!("{id}.key"));
    match std::fs::read_to_string(&path) {
        Ok(text) => Ok(from_hex(text.trim()).is_some_and(|key| key.len() == KEY_BYTES)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(CommandError::local(output::at(&path, error))),
    }
}

fn has_unsaved_key(nodes: &[NodeSecurity]) -> bool {
    nodes.iter().any(|node| node.has_unsaved_key)
}

async fn forget(global: &Global, id: String) -> Outcome {
    let client = global.client().await?;

    // The cluster accepts an unknown id, so that a request can be repeated. Here it is probably a
    // typing mistake.
    let abandoned_keys = client
        .admin()
        .get_security_status(GetSecurityStatusRequest {})
        .await?
        .abandoned_keys;
    if !abandoned_keys.iter().any(|key| key.cluster_key_id == id) {
        return Err(CommandError::local(format!(
            "{id} is not an abandoned cluster key; `cirrus key status` lists the abandoned keys"
        )));
    }

    let request = ForgetClusterKeyRequest { cluster_key_id: id };
    let status = client.admin().forget_cluster_key(request).await?;
    print_status(global, &status, None)
}

/// Prints the nodes' key rings. The exit status is 1 unless all are current, and no key is
/// abandoned.
fn print_status(
    global: &Global,
    status: &GetSecurityStatusResponse,
    advice: Option<&str>,
) -> Outcome {
    let is_current = |node: &NodeSecurity| {
        let has_complaint = !node.problem.is_empty() || !node.warning.is_empty();
        node.key_ring_version == status.key_ring_version && !has_complaint
    };
    let all_are_current = !status.nodes.is_empty() && status.nodes.iter().all(is_current);
    let is_good = all_are_current && status.abandoned_keys.is_empty();

    let text = status_text(status, advice);
    output::text_or_json(global.output, &text, &status_object(status))?;
    Ok(success_if(is_good))
}

fn status_text(status: &GetSecurityStatusResponse, advice: Option<&str>) -> String {
    let header = ["NODE", "KEY RING", "VERSION", "CLUSTER KEY", "PROBLEM"];
    let mut text = output::rows_text(header, status.nodes.iter().map(node_row));

    let version = status.key_ring_version;
    if version == 0 {
        text += "\n\nThe cluster does not encrypt, or not every node has its key ring yet.";
        return text;
    }

    let erased_users = counted(status.erased_users, "erased user");
    text += &format!("\n\nThe current version is {version}, with {erased_users}.");
    text += advice.unwrap_or_default();
    if has_unsaved_key(&status.nodes) {
        text += CONFIRM_COPY;
    }
    for key in &status.abandoned_keys {
        text += &abandoned_key_paragraph(key);
    }
    text
}

fn status_object(status: &GetSecurityStatusResponse) -> Value {
    json_object!(status {
        version: status.key_ring_version,
        erased_users,
        nodes: array(&status.nodes, node_object),
        abandoned_keys
    })
}

/// Erases users. The exit status is 1 as long as the nodes or the key service have keys with which
/// their data can be read. Only the operator can destroy the copies of those keys.
pub(super) async fn erase(global: &Global, users: Vec<OsString>, is_confirmed: bool) -> Outcome {
    let client = global.patient_client().await?;
    let request = EraseUsersRequest {
        users: users.into_iter().map(argument_bytes).collect(),
    };
    let cells: Vec<String> = request.users.iter().map(|user| cell(user)).collect();
    let names = cells.join(", ");
    if !is_confirmed {
        confirm(&format!(
            "destroys all data of {names}, also in every backup, and cannot be undone"
        ))?;
    }

    let erased = client.admin().erase_users(request).await?;
    // The erasure has happened, so its report must not fail for lack of this list.
    let backups = match backup::current_status(&client).await {
        Ok(status) => status.recent,
        Err(error) => {
            output::explain(format!(
                "This report omits the affected backups, because listing them failed: {}",
                error.message()
            ));
            Vec::new()
        }
    };

    let mut text = erasure_text(&names, &erased, &backups);
    let mut object = erasure_object(&erased, &backups);
    let request = GetSecurityStatusRequest {};
    match client.admin().get_security_status(request).await {
        Ok(status) => {
            text += &remaining_steps(&status.nodes);
            object["has_unsaved_key"] = has_unsaved_key(&status.nodes).into();
        }
        Err(error) => output::explain(format!(
            "Run `cirrus key status`, which has just failed: {}",
            error.message
        )),
    }
    let is_complete = erased.pending_nodes.is_empty() && erased.abandoned_keys.is_empty();
    output::text_or_json(global.output, &text, &object)?;
    Ok(success_if(is_complete))
}

fn erasure_text(names: &str, erased: &EraseUsersResponse, backups: &[Backup]) -> String {
    let mut text = format!(
        "Erased {names}: {} and {}.",
        counted(erased.keys, "key"),
        counted(erased.databases, "database")
    );

    if !backups.is_empty() {
        let mut table = output::table(["BACKUP", "AS OF", "URL"]);
        for backup in backups {
            table.add_row([
                backup.number.to_string(),
                time(backup.at_ms),
                on_one_line(&backup.url),
            ]);
        }
        text += "\n\n\
                 What these backups, all earlier ones and their logs hold of that data can no \
                 longer be read, except with an earlier copy of the cluster keys:\n";
        text += &output::table_text(&table);
    }
    if erased.keys + erased.databases == 0 {
        text += "\n\n\
                 THERE WERE NO KEYS OR DATABASES: check the spelling. A user owns the keys with \
                 the hash tag {NAME}, and the databases NAME/….";
    }

    text += COPY_AGAIN;
    for node in &erased.pending_nodes {
        let problem = match node.problem.as_str() {
            "" => "the node has not finished yet; see `cirrus key status`",
            problem => problem,
        };
        text += &format!(
            "\n\nNode {} STILL HAS THE KEYS, and destroys them when it can: {}",
            node.node_id,
            on_one_line(problem)
        );
    }
    for key in &erased.abandoned_keys {
        text += &abandoned_key_paragraph(key);
    }
    text
}

/// Returns paragraphs about what the backups still need after an erasure.
fn remaining_steps(nodes: &[NodeSecurity]) -> String {
    let mut text = String::new();
    if has_unsaved_key(nodes) {
        text += CONFIRM_COPY;
    }
    if let Some(node) = nodes.iter().find(|node| !node.warning.is_empty()) {
        text += &format!("\n\nNode {}: {}", node.node_id, on_one_line(&node.warning));
    }
    text
}

fn erasure_object(erased: &EraseUsersResponse, backups: &[Backup]) -> Value {
    let backup_object = |backup: &Backup| json_object!(backup { url, number, at_ms });
    json_object!(erased {
        keys,
        databases,
        backups: array(backups, backup_object),
        pending_nodes: array(&erased.pending_nodes, node_object),
        abandoned_keys
    })
}
