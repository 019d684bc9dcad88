//! `cirrus cluster add`: prints a new node's command line, and waits for the node.

use cirrus_client::Client;
use cirrus_client::v1::{AddNodeRequest, AddNodeResponse, InviteNodeRequest};
use cirrus_platform::tcp::is_loopback;

use super::plan::{Change, Goal};
use crate::arguments::{AddArgs, Format, Global};
use crate::failure::Outcome;
use crate::output;

/// The distance between a node's default ports for gRPC and HTTP.
const HTTP_PORT_OFFSET: u16 = 80;

pub(super) async fn run(global: &Global, arguments: AddArgs) -> Outcome {
    let client = global.client().await?;
    let request = AddNodeRequest {
        address: arguments.address,
        zone: arguments.zone.unwrap_or_default(),
        dry_run: arguments.options.dry_run,
    };
    let added = client.admin().add_node(request.clone()).await?;

    let has_joined = added.join.contains(&request.address);
    if has_joined && global.output == Format::Table {
        output::line(format!(
            "Node {} already runs at {}.",
            added.node_id, request.address
        ))?;
    }

    let is_second_node = !has_joined && added.join.len() == 1;
    if is_second_node && global.output == Format::Table {
        output::line(
            "With two nodes, the loss of either stops all writes, so add a third one next.\n",
        )?;
    }

    let command = if has_joined {
        None
    } else if global.target()?.credentials.is_some() {
        Some(secure_command_line(&client, &request, &added).await)
    } else {
        Some(insecure_command_line(&request, &added))
    };
    let change = Change {
        node_id: added.node_id,
        goal: Goal::Active,
        plan: added.plan.unwrap_or_default(),
        command,
    };
    change.follow(global, &client, arguments.options).await
}

/// Returns the command line for a node of a cluster with TLS. Unless this is a dry run, asks the
/// cluster for an invitation, with which the node gets its certificate.
async fn secure_command_line(
    client: &Client,
    request: &AddNodeRequest,
    added: &AddNodeResponse,
) -> String {
    let command = command_line(request, added);
    if request.dry_run {
        return format!("{command} --invitation INVITATION");
    }

    let invite = InviteNodeRequest {
        node_id: added.node_id,
        // The invitation gets the default lifetime.
        ttl_ms: 0,
    };
    match client.admin().invite_node(invite).await {
        Ok(invited) => format!("{command} --invitation {}", invited.invitation),
        Err(error) => {
            output::explain(format!(
                "The new node needs a certificate, but creating an invitation failed: {}",
                error.message
            ));
            format!("{command} --tls-dir DIR")
        }
    }
}

/// Returns the command line for a node of a cluster without TLS. Such a node needs `--insecure` to
/// listen on all addresses.
fn insecure_command_line(request: &AddNodeRequest, added: &AddNodeResponse) -> String {
    let command = command_line(request, added);
    let listens_on_all = command.contains("--listen 0.0.0.0") || command.contains("--listen [::]");
    if listens_on_all {
        format!("{command} --insecure")
    } else {
        command
    }
}

/// Returns the new node's command line, without the flags for security.
fn command_line(request: &AddNodeRequest, added: &AddNodeResponse) -> String {
    let address = &request.address;
    let node_id = added.node_id;
    let (host, port) = address.rsplit_once(':').unwrap_or_default();
    // With port 0, the node chooses one.
    let http_port = http_port_for(port).unwrap_or(0);

    // Local nodes share a machine, so each needs its own directory.
    let is_local = is_loopback(address);
    let data_dir = if is_local {
        format!("cirrus-data-{node_id}")
    } else {
        "/var/lib/cirrus".to_owned()
    };

    let is_ipv6 = host.starts_with('[');
    let all_addresses = if is_ipv6 { "[::]" } else { "0.0.0.0" };
    let listen = if is_local { host } else { all_addresses };

    let zone = if request.zone.is_empty() {
        String::new()
    } else {
        format!(" --zone={}", request.zone)
    };
    format!(
        "cirrus serve --node-id {node_id} --advertise {address} --listen {listen}:{port} \
         --http-listen {listen}:{http_port} --data-dir {data_dir}{zone} --join {}",
        added.join.join(",")
    )
}

/// Returns the port for HTTP that goes with a port for gRPC, if there is one.
fn http_port_for(grpc_port: &str) -> Option<u16> {
    let port: u16 = grpc_port.parse().ok()?;
    port.checked_add(HTTP_PORT_OFFSET)
}
