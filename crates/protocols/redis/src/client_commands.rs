//! CLIENT. It reaches only the connections to this node that have the same credentials.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use cirrus_redis_commands::arguments::{Words, integer, is, lower};
use cirrus_redis_commands::{Error, Reply, fail};

use crate::client::Client;
use crate::session::Session;

const NAME_BYTES_MAX: usize = 1024;

pub(crate) fn name(word: &[u8]) -> Result<String, Error> {
    if word.len() > NAME_BYTES_MAX {
        return fail(format!(
            "the name has {} bytes, above the limit of {NAME_BYTES_MAX}",
            word.len()
        ));
    }
    match word.iter().all(u8::is_ascii_graphic) {
        true => Ok(String::from_utf8_lossy(word).into_owned()),
        false => fail("Client names cannot contain spaces, newlines or special characters."),
    }
}

/// Returns the clients that pass the filters of LIST or KILL.
fn select(
    session: &Session,
    mut words: Words<'_>,
    mut skips_own: bool,
) -> Result<Vec<Arc<Client>>, Error> {
    let mut clients = session.tenant.clients();
    while let Some(keyword) = words.keyword() {
        let rest = words.0;
        let value = lower(words.value()?);
        match (&*keyword, &*value) {
            ("id", _) => {
                let ids = Vec::from_iter(rest.iter().map_while(|id| integer(id).ok()));
                words.values(
                    ids.len()
                        .checked_sub(1)
                        .ok_or_else(|| Error::new("Invalid client ID"))?,
                )?;
                let ids = BTreeSet::from_iter(ids);
                clients.retain(|client| ids.contains(&(client.id as i64)));
            }
            ("addr", _) => clients.retain(|client| client.address == value),
            ("type", "normal" | "pubsub") => {
                clients.retain(|client| client.is_subscriber() == (value == "pubsub"))
            }
            ("type", "master" | "replica" | "slave") => clients.clear(),
            ("type", _) => return fail(format!("Unknown client type '{value}'")),
            ("skipme", "yes" | "no") => skips_own = value == "yes",
            _ => return Err(Error::SYNTAX),
        }
    }
    clients.retain(|client| !skips_own || client.id != session.client.id);
    Ok(clients)
}

pub(crate) fn run(session: &Session, subcommand: &str, words: &[Bytes]) -> Result<Reply, Error> {
    let own = &session.client;
    let kill = |filters: &[Bytes], skips_own| {
        select(session, Words(filters), skips_own).map(|clients| {
            clients
                .iter()
                .inspect(|client| client.killed.notify_one())
                .count()
        })
    };
    match (subcommand, words) {
        _ if words.len() > 1024 => return Err(Error::SYNTAX),
        ("id", _) => return Ok(own.id.into()),
        ("info", _) => return Ok(Reply::text(&own.describe())),
        ("getname", _) => {
            return Ok(Some(own.details.lock().name.clone())
                .filter(|name| !name.is_empty())
                .into());
        }
        ("list", _) => {
            return Ok(Reply::text(&String::from_iter(
                select(session, Words(words), false)?
                    .iter()
                    .map(|client| client.describe()),
            )));
        }
        ("setname", [word]) => own.details.lock().name = name(word)?,
        ("setinfo", [attribute, word]) if is(attribute, "lib-name") => {
            own.details.lock().library_name = name(word)?
        }
        ("setinfo", [attribute, word]) if is(attribute, "lib-ver") => {
            own.details.lock().library_version = name(word)?
        }
        ("kill", [address]) if kill(&["addr".into(), address.clone()], false)? == 0 => {
            return fail("No such client");
        }
        ("kill", [_]) => {}
        ("kill", _) => return kill(words, true).map(Reply::from),
        ("unblock", [id] | [id, _]) => {
            let reply = match words.get(1).map(|how| lower(how)).as_deref() {
                None | Some("timeout") => Reply::NullArray,
                Some("error") => {
                    Reply::Error("UNBLOCKED client unblocked via CLIENT UNBLOCK".to_owned())
                }
                Some(_) => return fail("CLIENT UNBLOCK reason should be TIMEOUT or ERROR"),
            };
            let client = session
                .tenant
                .clients
                .lock()
                .get(&(integer(id)? as u64))
                .cloned();
            let unblock = client.and_then(|client| client.details.lock().unblock.take());
            return Ok(unblock
                .is_some_and(|unblock| unblock.send(reply).is_ok())
                .into());
        }
        _ => return Err(Error::SYNTAX),
    }
    Ok(Reply::OK)
}
