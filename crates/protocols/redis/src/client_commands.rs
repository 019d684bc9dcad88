//! CLIENT. It reaches only the connections to this node that have the same credentials.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use cirrus_redis_commands::arguments::{Words, integer, is, lower};
use cirrus_redis_commands::{Error, Reply, fail};

use crate::client::Client;
use crate::session::Session;

const NAME_BYTES_MAX: usize = 1024;
const ARGUMENTS_MAX: usize = 1024;

pub(crate) fn run(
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
        ("info", _) => Ok(Reply::text(&client.describe())),
        ("getname", _) => Ok(get_name(client)),
        ("setname", [name]) => set_name(client, name),
        ("setinfo", [attribute, value]) => set_info(client, attribute, value),
        ("list", filters) => list(session, filters),
        ("kill", [address]) => kill_by_address(session, address),
        ("kill", filters) => kill_by_filters(session, filters),
        ("unblock", [id]) => unblock(session, id, b"timeout"),
        ("unblock", [id, reason]) => unblock(session, id, reason),
        _ => Err(Error::SYNTAX),
    }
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
fn list(session: &Session, filters: &[Bytes]) -> Result<Reply, Error> {
    let mut selection = Selection::default();
    selection.add_filters(filters)?;

    let clients = selection.clients(session);
    let lines: String = clients.iter().map(|client| client.describe()).collect();
    Ok(Reply::text(&lines))
}

/// `CLIENT KILL address`, the old form, which does not spare the client that sends it.
fn kill_by_address(session: &Session, address: &[u8]) -> Result<Reply, Error> {
    let selection = Selection {
        filters: vec![Filter::Address(lower(address))],
        skips_own: false,
    };

    let killed = kill(session, &selection);
    if killed == 0 {
        return fail("No such client");
    }
    Ok(Reply::OK)
}

/// `CLIENT KILL filter [filter ...]`
fn kill_by_filters(session: &Session, filters: &[Bytes]) -> Result<Reply, Error> {
    let mut selection = Selection {
        filters: Vec::new(),
        skips_own: true,
    };
    selection.add_filters(filters)?;

    let killed = kill(session, &selection);
    Ok(killed.into())
}

/// Returns how many clients were selected.
fn kill(session: &Session, selection: &Selection) -> usize {
    let clients = selection.clients(session);
    for client in &clients {
        client.killed.notify_one();
    }
    clients.len()
}

/// `CLIENT UNBLOCK id [TIMEOUT | ERROR]`
fn unblock(session: &Session, id: &[u8], reason: &[u8]) -> Result<Reply, Error> {
    let reply = match lower(reason).as_str() {
        "timeout" => Reply::NullArray,
        "error" => Reply::Error("UNBLOCKED client unblocked via CLIENT UNBLOCK".to_owned()),
        _ => return fail("CLIENT UNBLOCK reason should be TIMEOUT or ERROR"),
    };
    let id = integer(id)? as u64;

    let client = session.tenant.clients.lock().get(&id).cloned();
    let sender = client.and_then(|client| client.details.lock().unblock.take());
    let was_blocked = match sender {
        // Sending fails if the blocking command has ended already.
        Some(sender) => sender.send(reply).is_ok(),
        None => false,
    };
    Ok(was_blocked.into())
}

/// The clients that LIST or KILL concerns: those that pass all filters.
#[derive(Default)]
struct Selection {
    filters: Vec<Filter>,
    /// Whether the client that sends the command is left out.
    skips_own: bool,
}

impl Selection {
    fn add_filters(&mut self, arguments: &[Bytes]) -> Result<(), Error> {
        let mut words = Words(arguments);
        while let Some(keyword) = words.keyword() {
            if keyword == "id" {
                let ids = parse_ids(&mut words)?;
                self.filters.push(Filter::Ids(ids));
                continue;
            }

            let value = lower(words.value()?);
            match keyword.as_str() {
                "addr" => self.filters.push(Filter::Address(value)),
                "type" => self.filters.push(Filter::of_type(&value)?),
                "skipme" if value == "yes" => self.skips_own = true,
                "skipme" if value == "no" => self.skips_own = false,
                _ => return Err(Error::SYNTAX),
            }
        }
        Ok(())
    }

    fn clients(&self, session: &Session) -> Vec<Arc<Client>> {
        let mut clients = session.tenant.clients();
        for filter in &self.filters {
            clients.retain(|client| filter.accepts(client));
        }
        if self.skips_own {
            clients.retain(|client| client.id != session.client.id);
        }
        clients
    }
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

enum Filter {
    Ids(BTreeSet<i64>),
    Address(String),
    Subscribers,
    NonSubscribers,
    /// The links between Redis's masters and replicas, which do not exist here.
    Replication,
}

impl Filter {
    fn of_type(name: &str) -> Result<Filter, Error> {
        match name {
            "normal" => Ok(Filter::NonSubscribers),
            "pubsub" => Ok(Filter::Subscribers),
            "master" | "replica" | "slave" => Ok(Filter::Replication),
            _ => fail(format!("Unknown client type '{name}'")),
        }
    }

    fn accepts(&self, client: &Client) -> bool {
        match self {
            Filter::Ids(ids) => ids.contains(&(client.id as i64)),
            Filter::Address(address) => client.address == *address,
            Filter::Subscribers => client.is_subscriber(),
            Filter::NonSubscribers => !client.is_subscriber(),
            Filter::Replication => false,
        }
    }
}
