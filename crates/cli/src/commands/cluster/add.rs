//! `cirrus cluster add`: prints a new node's command line, and waits for the node.

use std::net::SocketAddr;

use cirrus_client::v1::{AddNodeRequest, AddNodeResponse, InviteNodeRequest, NodeState};

use super::plan::Change;
use crate::arguments::{AddArgs, Format, Global};
use crate::failure::Outcome;
use crate::output;

/// The distance between a node's default ports for gRPC and HTTP.
const HTTP_PORT_OFFSET: u16 = 80;

pub(super) async fn run(
    global: &Global,
    AddArgs {
        address,
        zone,
        options,
    }: AddArgs,
) -> Outcome {
    let client = global.client().await?;
    let request = AddNodeRequest {
        address,
        zone: zone.unwrap_or_default(),
        dry_run: options.dry_run,
    };
    let added = client.admin().add_node(request.clone()).await?;
    let has_joined = added.join.contains(&request.address);
    if has_joined && global.output == Format::Table {
        output::line(format!(
            "Node {} already runs at {}.",
            added.node_id, request.address
        ))?;
    }
    let mut command = (!has_joined).then(|| command_line(&request, &added));
    if let Some(command) = &mut command {
        *command += &match global.target()?.credentials {
            None if command.contains("--listen 0.0.0.0") || command.contains("--listen [::]") => {
                " --insecure".to_owned()
            }
            None => String::new(),
            Some(_) if options.dry_run => " --invitation INVITATION".to_owned(),
            Some(_) => {
                match client
                    .admin()
                    .invite_node(InviteNodeRequest {
                        node_id: added.node_id,
                        ttl_ms: 0,
                    })
                    .await
                {
                    Ok(invited) => format!(" --invitation {}", invited.invitation),
                    Err(error) => {
                        output::explain(format!(
                            "The node needs a certificate, and there is no invitation for it: {}",
                            error.message
                        ));
                        " --tls-dir DIR".to_owned()
                    }
                }
            }
        };
    }
    let change = Change {
        node_id: added.node_id,
        goal: Some(NodeState::Active),
        plan: added.plan.unwrap_or_default(),
        command,
    };
    change.follow(global, &client, options).await
}

fn command_line(
    AddNodeRequest { address, zone, .. }: &AddNodeRequest,
    AddNodeResponse { node_id, join, .. }: &AddNodeResponse,
) -> String {
    let (host, port) = address.rsplit_once(':').unwrap_or_default();
    // With port 0, the node chooses one.
    let http_port = port
        .parse::<u16>()
        .ok()
        .and_then(|port| port.checked_add(HTTP_PORT_OFFSET))
        .unwrap_or(0);
    let is_local = host == "localhost"
        || address
            .parse::<SocketAddr>()
            .is_ok_and(|address| address.ip().is_loopback());
    let (listen, data_dir) = match is_local {
        true => (host, format!("cirrus-data-{node_id}")),
        false => (
            if host.starts_with('[') {
                "[::]"
            } else {
                "0.0.0.0"
            },
            "/var/lib/cirrus".to_owned(),
        ),
    };
    let zone = if zone.is_empty() {
        String::new()
    } else {
        format!(" --zone={zone}")
    };
    format!(
        "cirrus serve --node-id {node_id} --advertise {address} --listen {listen}:{port} \
         --http-listen {listen}:{http_port} --data-dir {data_dir}{zone} --join {}",
        join.join(",")
    )
}
