//! `cirrus cert` and `cirrus node invite`.

use std::io;
use std::path::Path;

use cirrus_client::Client;
use cirrus_client::v1::{
    GetSecurityStatusRequest, GetSecurityStatusResponse, InviteNodeRequest,
    IssueCertificateRequest, NodeSecurity, RotateAuthorityRequest,
};
use cirrus_tls::{Files, Holder, NewKey, Tls};
use serde_json::{Value, json};

use super::conclude;
use crate::arguments::{CertCommand, Format, Global};
use crate::failure::{CommandError, Outcome};
use crate::first_certificates::{self, ACCOUNT_LIFETIME_MS, ADMIN_DIRECTORY};
use crate::output::{self, on_one_line, time};

/// Creates an authority, and the directories `node-N` and `admin`. Returns the cluster's id.
pub(crate) fn create(
    directory: &Path,
    nodes: u64,
    cluster_id: Option<String>,
) -> io::Result<String> {
    if directory
        .read_dir()
        .is_ok_and(|mut entries| entries.next().is_some())
    {
        return Err(io::Error::other(format!(
            "{} is not empty: name another directory",
            directory.display()
        )));
    }
    let authority = first_certificates::new_authority(cluster_id)?;
    for node_id in 1..=nodes {
        first_certificates::write_node(
            &authority,
            node_id,
            &Files::at(directory.join(format!("node-{node_id}"))),
        )?;
    }
    let admin = Files::at(directory.join(ADMIN_DIRECTORY));
    first_certificates::write_administrator(&authority, ACCOUNT_LIFETIME_MS, &admin)?;
    Ok(authority.cluster_id().to_owned())
}

pub(super) async fn run(global: &Global, command: CertCommand) -> Outcome {
    match command {
        CertCommand::Init {
            directory,
            if_missing: true,
            ..
        } if Files::at(directory.join(ADMIN_DIRECTORY)).has_certificate() => {
            let text = format!("{} has its certificates already.", directory.display());
            conclude(
                global,
                &text,
                &json!({ "admin": directory.join(ADMIN_DIRECTORY) }),
                true,
            )
        }
        CertCommand::Init {
            directory, nodes, ..
        } => {
            let cluster_id = create(&directory, nodes, global.cluster.clone())?;
            let directory = std::path::absolute(directory)?;
            let admin = directory.join(ADMIN_DIRECTORY);
            let first = directory.join("node-1");
            let text = format!(
                "Created the certificates of cluster {cluster_id}. Keep them secret.\n\n\
                 Copy each node's directory to its machine, and start the node with it:\n  cirrus \
                 serve --tls-dir {} --join …\n\
                 Then create the cluster as the account admin:\n  export CIRRUS_CREDENTIALS={}\n  \
                 cirrus cluster init --endpoints …",
                first.display(),
                admin.display()
            );
            let nodes: Vec<_> = (1..=nodes)
                .map(|node_id| directory.join(format!("node-{node_id}")))
                .collect();
            conclude(
                global,
                &text,
                &json!({ "cluster_id": cluster_id, "admin": admin, "nodes": nodes }),
                true,
            )
        }
        CertCommand::Issue {
            account,
            directory,
            ttl,
        } => {
            let expires_at_ms = issue(&global.client().await?, &account, &directory, ttl).await?;
            let text = format!(
                "Wrote a certificate for {account} to {}. It expires at {}.",
                directory.display(),
                time(expires_at_ms)
            );
            conclude(
                global,
                &text,
                &json!({ "directory": directory, "expires_at_ms": expires_at_ms }),
                true,
            )
        }
        CertCommand::Status => print(
            global,
            &global
                .client()
                .await?
                .admin()
                .get_security_status(GetSecurityStatusRequest {})
                .await?,
        ),
        CertCommand::Rotate { finish } => {
            if finish {
                renew_own(global).await?;
            }
            let status = global
                .client()
                .await?
                .admin()
                .rotate_authority(RotateAuthorityRequest { finish })
                .await?;
            renew_own(global).await?;
            print(global, &status)
        }
    }
}

fn own_account(directory: &Path) -> Option<Holder> {
    Tls::load(Files::at(directory))
        .ok()?
        .certificate()?
        .holder()
        .cloned()
}

async fn issue(
    client: &Client,
    account: &str,
    directory: &Path,
    ttl_ms: u64,
) -> Result<u64, CommandError> {
    if let Some(other) = own_account(directory)
        .filter(|holder| !matches!(holder, Holder::Account { name, .. } if name == account))
    {
        return Err(CommandError::local(format!(
            "{} has the certificate of {other}: name another directory",
            directory.display()
        )));
    }
    let key = NewKey::generate()?;
    let issued = client
        .admin()
        .issue_certificate(IssueCertificateRequest {
            account: account.to_owned(),
            public_key: key.public.clone(),
            ttl_ms,
        })
        .await?;
    Files::at(directory).install(&key, &issued)?;
    Ok(issued.expires_at_ms)
}

/// Replaces the certificate with which this command runs, so that a rotation does not shut its
/// administrator out.
async fn renew_own(global: &Global) -> Result<(), CommandError> {
    if let Some(directory) = &global.target()?.credentials
        && let Some(Holder::Account { name, .. }) = own_account(directory)
    {
        issue(
            &global.client().await?,
            &name,
            directory,
            ACCOUNT_LIFETIME_MS,
        )
        .await?;
    }
    Ok(())
}

fn print(global: &Global, status: &GetSecurityStatusResponse) -> Outcome {
    let row = |node: &NodeSecurity| {
        let (authority, expires) = match (node.certificate_expires_at_ms, node.authority) {
            (0, _) => ("-".to_owned(), "-".to_owned()),
            (at_ms, 0) => ("your own".to_owned(), time(at_ms)),
            (at_ms, number) => (number.to_string(), time(at_ms)),
        };
        [
            node.node_id.to_string(),
            authority,
            expires,
            on_one_line(&node.problem),
        ]
    };
    let table = output::table_text(
        output::table(["NODE", "AUTHORITY", "EXPIRES", "PROBLEM"])
            .add_rows(status.nodes.iter().map(row)),
    );
    let summary = match (status.authority, status.rotating) {
        (0, _) => "The cluster has no authority of its own.".to_owned(),
        (number, false) => format!("Authority {number} signs all certificates."),
        (number, true) => format!(
            "Authority {number} signs, and the previous one is still trusted. Give clients new \
             certificates (`cirrus cert issue`), or new tokens and the new ca.crt, and then run \
             `cirrus cert rotate --finish`."
        ),
    };
    let node = |node: &NodeSecurity| json!({ "node_id": node.node_id, "authority": node.authority, "expires_at_ms": node.certificate_expires_at_ms, "problem": node.problem });
    let object = json!({ "authority": status.authority, "rotating": status.rotating, "nodes": status.nodes.iter().map(node).collect::<Value>() });
    conclude(
        global,
        &format!("{table}\n\n{summary}"),
        &object,
        status.nodes.iter().all(|node| node.problem.is_empty()),
    )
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
    conclude(
        global,
        &invited.invitation,
        &json!({ "invitation": invited.invitation, "expires_at_ms": invited.expires_at_ms }),
        true,
    )
}
