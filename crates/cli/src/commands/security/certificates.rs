//! `cirrus cert` and `cirrus node invite`.

use std::io;
use std::path::{Path, PathBuf};

use cirrus_client::Client;
use cirrus_client::v1::{
    GetSecurityStatusRequest, GetSecurityStatusResponse, InviteNodeRequest,
    IssueCertificateRequest, NodeSecurity, RotateAuthorityRequest,
};
use cirrus_proto::json::array;
use cirrus_proto::json_object;
use cirrus_tls::{Files, Holder, NewKey, Tls};
use serde_json::{Value, json};

use crate::arguments::{CertCommand, Format, Global};
use crate::failure::{CommandError, Outcome, success_if};
use crate::first_certificates::{self, ACCOUNT_LIFETIME_MS, ADMIN_DIRECTORY};
use crate::output::{self, on_one_line, time};

/// Creates an authority, and the directories `node-N` and `admin`. Returns the cluster's id.
pub(crate) fn create(
    directory: &Path,
    nodes: u64,
    cluster_id: Option<String>,
) -> io::Result<String> {
    let has_entries = directory
        .read_dir()
        .is_ok_and(|mut entries| entries.next().is_some());
    if has_entries {
        return Err(io::Error::other(format!(
            "{} is not empty; choose another directory",
            directory.display()
        )));
    }

    let authority = first_certificates::new_authority(cluster_id)?;
    for node_id in 1..=nodes {
        let files = Files::at(node_directory(directory, node_id));
        first_certificates::write_node(&authority, node_id, &files)?;
    }
    // This certificate comes last, since `--if-absent` takes it to mean that all are there.
    let admin = Files::at(directory.join(ADMIN_DIRECTORY));
    first_certificates::write_administrator(&authority, ACCOUNT_LIFETIME_MS, &admin)?;
    Ok(authority.cluster_id().to_owned())
}

fn node_directory(directory: &Path, node_id: u64) -> PathBuf {
    directory.join(format!("node-{node_id}"))
}

pub(super) async fn run(global: &Global, command: CertCommand) -> Outcome {
    match command {
        CertCommand::Init {
            directory,
            nodes,
            if_absent,
        } => {
            let admin = directory.join(ADMIN_DIRECTORY);
            if if_absent && Files::at(&admin).has_certificate() {
                let text = format!("{} has its certificates already.", directory.display());
                return output::conclude(global.output, &text, &json!({ "admin": admin }));
            }
            init(global, &directory, nodes)
        }
        CertCommand::Issue {
            account,
            directory,
            ttl,
        } => {
            let client = global.client().await?;
            let expires_at_ms = issue(&client, &account, &directory, ttl).await?;
            let text = format!(
                "Wrote a certificate for {account} to {}. It expires at {}.",
                directory.display(),
                time(expires_at_ms)
            );
            let object = json!({ "directory": directory, "expires_at_ms": expires_at_ms });
            output::conclude(global.output, &text, &object)
        }
        CertCommand::Status => {
            let client = global.client().await?;
            let request = GetSecurityStatusRequest {};
            let status = client.admin().get_security_status(request).await?;
            print_status(global, &status)
        }
        CertCommand::Rotate { finish } => rotate(global, RotateAuthorityRequest { finish }).await,
    }
}

/// Creates the first certificates of a cluster, and says how to use them.
fn init(global: &Global, directory: &Path, nodes: u64) -> Outcome {
    let cluster_id = create(directory, nodes, global.cluster.clone())?;

    let absolute = std::path::absolute(directory)?;
    let admin = absolute.join(ADMIN_DIRECTORY);
    let text = format!(
        "Created the certificates of cluster {cluster_id}. Keep them secret.\n\n\
         Copy each node's directory to its machine, and start the node with it:\n  cirrus \
         serve --tls-dir {} --join …\n\
         Then act as the account admin:\n  export CIRRUS_CREDENTIALS={}\n\
         If the cluster does not exist yet, create it:\n  cirrus cluster init --endpoints …",
        node_directory(&absolute, 1).display(),
        admin.display()
    );

    let node_directories: Vec<PathBuf> = (1..=nodes)
        .map(|node_id| node_directory(&absolute, node_id))
        .collect();
    let object = json!({ "cluster_id": cluster_id, "admin": admin, "nodes": node_directories });
    output::conclude(global.output, &text, &object)
}

async fn rotate(global: &Global, request: RotateAuthorityRequest) -> Outcome {
    // Finishing ends the trust in the previous authority, which may have signed our certificate.
    if request.finish {
        renew_own(global).await?;
    }
    let status = global
        .client()
        .await?
        .admin()
        .rotate_authority(request)
        .await?;

    renew_own(global).await.map_err(|error| {
        error.map_message(|message| {
            format!(
                "the certificate authority was rotated, but your own certificate was not renewed; \
                 use `cirrus cert issue`, and do not rotate again. {message}"
            )
        })
    })?;
    print_status(global, &status)
}

/// Returns the holder of the certificate in a directory, if there is one that can be read.
fn certificate_holder(directory: &Path) -> Option<Holder> {
    Tls::load(Files::at(directory))
        .ok()?
        .certificate()?
        .holder()
        .cloned()
}

/// Has the cluster issue a certificate for an account, and writes it to a directory, unless that
/// has somebody else's. Returns the time at which it expires, in Unix milliseconds.
pub(crate) async fn issue(
    client: &Client,
    account: &str,
    directory: &Path,
    ttl_ms: u64,
) -> Result<u64, CommandError> {
    if let Some(holder) = certificate_holder(directory) {
        let is_same_account = matches!(&holder, Holder::Account { name, .. } if name == account);
        if !is_same_account {
            return Err(CommandError::local(format!(
                "{} already has the certificate of {holder}; choose another directory",
                directory.display()
            )));
        }
    }

    let key = NewKey::generate()?;
    let request = IssueCertificateRequest {
        account: account.to_owned(),
        public_key: key.public.clone(),
        ttl_ms,
    };
    let issued = client.admin().issue_certificate(request).await?;
    Files::at(directory).install(&key, &issued)?;
    Ok(issued.expires_at_ms)
}

/// Renews the account certificate that this command uses, so that rotating the authority does not
/// lock the administrator out.
async fn renew_own(global: &Global) -> Result<(), CommandError> {
    if let Some(directory) = &global.target()?.credentials
        && let Some(Holder::Account { name, .. }) = certificate_holder(directory)
    {
        let client = global.client().await?;
        issue(&client, &name, directory, ACCOUNT_LIFETIME_MS).await?;
    }
    Ok(())
}

/// Prints the nodes' certificates. The exit status is 1 if a node has a problem.
fn print_status(global: &Global, status: &GetSecurityStatusResponse) -> Outcome {
    let header = ["NODE", "AUTHORITY", "EXPIRES", "PROBLEM"];
    let table = output::rows_text(header, status.nodes.iter().map(node_row));
    let summary = authority_summary(status);
    let text = format!("{table}\n\n{summary}");

    let object = json_object!(status {
        authority,
        rotating,
        nodes: array(&status.nodes, node_object)
    });

    let is_good = status.nodes.iter().all(|node| node.problem.is_empty());
    output::text_or_json(global.output, &text, &object)?;
    Ok(success_if(is_good))
}

fn authority_summary(status: &GetSecurityStatusResponse) -> String {
    let number = status.authority;
    if number == 0 {
        "The cluster has no authority of its own.".to_owned()
    } else if status.rotating {
        format!(
            "Authority {number} signs, and the previous one is still trusted. Give clients new \
             certificates (`cirrus cert issue`), or new tokens and the new ca.crt, and then run \
             `cirrus cert rotate --finish`."
        )
    } else {
        format!("Authority {number} signs all certificates.")
    }
}

fn node_row(node: &NodeSecurity) -> [String; 4] {
    let node_id = node.node_id.to_string();
    let problem = on_one_line(&node.problem);
    let has_certificate = node.certificate_expires_at_ms != 0;
    if !has_certificate {
        return [node_id, "-".to_owned(), "-".to_owned(), problem];
    }

    // With 0, none of the cluster's authorities has signed the certificate.
    let authority = output::number_or(node.authority, "your own");
    let expires = time(node.certificate_expires_at_ms);
    [node_id, authority, expires, problem]
}

fn node_object(node: &NodeSecurity) -> Value {
    json_object!(node {
        node_id,
        authority,
        expires_at_ms: node.certificate_expires_at_ms,
        problem
    })
}

pub(super) async fn invite(global: &Global, node_id: u64, ttl_ms: u64) -> Outcome {
    let invited = global
        .client()
        .await?
        .admin()
        .invite_node(InviteNodeRequest { node_id, ttl_ms })
        .await?;

    if global.output == Format::Table && io::IsTerminal::is_terminal(&io::stdout()) {
        let join = global.target()?.endpoints.join(",");
        let until = time(invited.expires_at_ms);
        output::explain(format!(
            "Until {until}, one node can use this with: cirrus serve --join {join} --invitation \
             …\n"
        ));
    }

    let object = json_object!(invited {
        invitation,
        expires_at_ms
    });
    output::conclude(global.output, &invited.invitation, &object)
}
