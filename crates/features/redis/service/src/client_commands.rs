//! CLIENT. It reaches only the connections that have the same credentials, on any node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use cirrus_proto::internal::v1::redis_peer_request::Kind;
use cirrus_proto::internal::v1::{RedisClientCommand, RedisPeerResponse};
use cirrus_proto::{Failure, Reason};
use cirrus_redis_commands::arguments::{Words, integer, is, lower};
use cirrus_redis_commands::{Error, Reply, fail};

use crate::client::Client;
use crate::session::Session;
use crate::tenant::Tenant;
use crate::{AbsentNodes, peers};

const NAME_BYTES_MAX: usize = 1024;
const ARGUMENTS_MAX: usize = 1024;
/// The limit for all arguments of a command that goes to the other nodes.
const ARGUMENT_BYTES_MAX: usize = 64 << 10;

pub(crate) async fn run(
    session: &Session,
    subcommand: &str,
    arguments: &[Bytes],
) -> Result<Reply, Error> {
    if arguments.len() > ARGUMENTS_MAX {
        return Err(Error::SYNTAX);
    }

    let client = &session.client;
    match (subcommand, arguments) {
        ("id", _) => Ok(client.id.into()),
        ("getname", _) => Ok(get_name(client)),
        ("setname", [name]) => set_name(client, name),
        ("setinfo", [attribute, value]) => set_info(client, attribute, value),
        ("list" | "kill" | "unblock", _) => run_on_all_nodes(session, subcommand, arguments).await,
        _ => Err(Error::SYNTAX),
    }
}

async fn run_on_all_nodes(
    session: &Session,
    subcommand: &str,
    arguments: &[Bytes],
) -> Result<Reply, Error> {
    let bytes = arguments.iter().map(Bytes::len).sum();
    Failure::check_size(
        Reason::ValueTooLarge,
        "list of arguments",
        bytes,
        ARGUMENT_BYTES_MAX,
    )?;

    let command = RedisClientCommand {
        sender_id: session.client.id,
        subcommand: subcommand.to_owned(),
        arguments: arguments.to_vec(),
    };
    let mut all = run_on_node(&session.tenant, &command)?;

    let is_kill = subcommand == "kill";
    let absent = if is_kill {
        AbsentNodes::Ask
    } else {
        AbsentNodes::Skip
    };
    let answers = peers::send(&session.tenant, Kind::ClientCommand(command), absent).await;
    for response in peers::unless_refused(answers.responses)? {
        all.client_lines.extend(response.client_lines);
        all.affected_clients += response.affected_clients;
    }

    // KILL's reply says that no such client is left.
    let is_only_target_found = all.affected_clients > 0 && names_one_client(arguments);
    if is_kill && !is_only_target_found {
        peers::check_no_gaps(&answers.gaps)?;
    }

    match (subcommand, arguments) {
        ("list", _) => Ok(Reply::text(&String::from_iter(
            all.client_lines.into_values(),
        ))),
        ("kill", [_address]) if all.affected_clients == 0 => fail("No such client"),
        ("kill", [_address]) => Ok(Reply::OK),
        _ => Ok(all.affected_clients.into()),
    }
}

fn names_one_client(filters: &[Bytes]) -> bool {
    match filters {
        [_address] => true,
        [keyword, _] => is(keyword, "id") || is(keyword, "addr"),
        _ => false,
    }
}

/// Applies LIST, KILL or UNBLOCK to this node's clients.
pub(crate) fn run_on_node(
    tenant: &Tenant,
    command: &RedisClientCommand,
) -> Result<RedisPeerResponse, Error> {
    let mut response = RedisPeerResponse::default();
    match (command.subcommand.as_str(), &command.arguments[..]) {
        ("list", _) => response.client_lines = list(tenant, &select(tenant, command)?)?,
        ("kill", [address]) => response.affected_clients = kill_by_address(tenant, address),
        ("kill", _) => response.affected_clients = kill(&select(tenant, command)?),
        ("unblock", [id]) => response.affected_clients = unblock(tenant, id, b"timeout")?,
        ("unblock", [id, reason]) => response.affected_clients = unblock(tenant, id, reason)?,
        _ => return Err(Error::SYNTAX),
    }
    Ok(response)
}

/// Reads the name of a client, or the name or version of its library.
pub(crate) fn parse_name(word: &[u8]) -> Result<String, Error> {
    if word.len() > NAME_BYTES_MAX {
        return fail(format!(
            "the name has {} bytes, above the limit of {NAME_BYTES_MAX}",
            word.len()
        ));
    }
    if !word.iter().all(u8::is_ascii_graphic) {
        return fail("Client names cannot contain spaces, newlines or special characters.");
    }
    Ok(String::from_utf8_lossy(word).into_owned())
}

/// `CLIENT GETNAME`
fn get_name(client: &Client) -> Reply {
    let name = client.details.lock().name.clone();
    if name.is_empty() {
        Reply::Null
    } else {
        name.into()
    }
}

/// `CLIENT SETNAME name`
fn set_name(client: &Client, name: &[u8]) -> Result<Reply, Error> {
    client.details.lock().name = parse_name(name)?;
    Ok(Reply::OK)
}

/// `CLIENT SETINFO LIB-NAME name | LIB-VER version`
fn set_info(client: &Client, attribute: &[u8], value: &[u8]) -> Result<Reply, Error> {
    if is(attribute, "lib-name") {
        client.details.lock().library_name = parse_name(value)?;
    } else if is(attribute, "lib-ver") {
        client.details.lock().library_version = parse_name(value)?;
    } else {
        return Err(Error::SYNTAX);
    }
    Ok(Reply::OK)
}

/// `CLIENT LIST [filter ...]`
fn list(tenant: &Tenant, clients: &[Arc<Client>]) -> Result<BTreeMap<u64, String>, Error> {
    let limit = tenant.backend.limits().call_reply_bytes;
    let mut lines = BTreeMap::new();
    let mut bytes = 0;
    for client in clients {
        let line = client.describe();
        bytes += line.len();
        Failure::check_size(Reason::ResultTooLarge, "reply", bytes, limit)?;
        lines.insert(client.id, line);
    }
    Ok(lines)
}

/// `CLIENT KILL address`, the old form, which does not spare the client that sends it.
fn kill_by_address(tenant: &Tenant, address: &[u8]) -> u64 {
    let address = lower(address);
    let mut clients = tenant.clients();
    clients.retain(|client| client.address == address);
    kill(&clients)
}

/// `CLIENT KILL filter [filter ...]`. Returns the number of clients.
fn kill(clients: &[Arc<Client>]) -> u64 {
    for client in clients {
        client.killed.notify_one();
    }
    clients.len() as u64
}

/// `CLIENT UNBLOCK id [TIMEOUT | ERROR]`
fn unblock(tenant: &Tenant, id: &[u8], reason: &[u8]) -> Result<u64, Error> {
    let reply = match lower(reason).as_str() {
        "timeout" => Reply::NullArray,
        "error" => Reply::Error("UNBLOCKED client unblocked via CLIENT UNBLOCK".to_owned()),
        _ => return fail("CLIENT UNBLOCK reason should be TIMEOUT or ERROR"),
    };
    let id = integer(id)? as u64;

    let client = tenant.clients.lock().get(&id).cloned();
    let sender = client.and_then(|client| client.details.lock().unblock.take());
    let was_blocked = match sender {
        // Sending fails if the blocking command has ended already.
        Some(sender) => sender.send(reply).is_ok(),
        None => false,
    };
    Ok(was_blocked.into())
}

/// Returns the clients that LIST or KILL concerns: those that pass all of its filters.
fn select(tenant: &Tenant, command: &RedisClientCommand) -> Result<Vec<Arc<Client>>, Error> {
    let mut clients = tenant.clients();
    let mut skips_sender = command.subcommand == "kill";

    let mut words = Words(&command.arguments);
    while let Some(keyword) = words.keyword() {
        if keyword == "id" {
            let ids = parse_ids(&mut words)?;
            clients.retain(|client| ids.contains(&(client.id as i64)));
            continue;
        }

        let value = lower(words.value()?);
        match (keyword.as_str(), value.as_str()) {
            ("addr", _) => clients.retain(|client| client.address == value),
            ("type", "normal") => clients.retain(|client| !client.is_subscriber()),
            ("type", "pubsub") => clients.retain(|client| client.is_subscriber()),
            // The links between Redis's masters and replicas do not exist here.
            ("type", "master" | "replica" | "slave") => clients.clear(),
            ("type", _) => return fail(format!("Unknown client type '{value}'")),
            ("skipme", "yes") => skips_sender = true,
            ("skipme", "no") => skips_sender = false,
            _ => return Err(Error::SYNTAX),
        }
    }

    if skips_sender {
        clients.retain(|client| client.id != command.sender_id);
    }
    Ok(clients)
}

/// Reads all numbers that come next, of which there must be at least one.
fn parse_ids(words: &mut Words<'_>) -> Result<BTreeSet<i64>, Error> {
    let Ok(first) = integer(words.value()?) else {
        return fail("Invalid client ID");
    };

    let mut ids = BTreeSet::from([first]);
    while let Words([next, ..]) = words
        && let Ok(id) = integer(next)
    {
        ids.insert(id);
        words.value()?;
    }
    Ok(ids)
}
