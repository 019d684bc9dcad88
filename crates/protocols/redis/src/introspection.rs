//! What a node says about itself: HELLO's reply, INFO and COMMAND.

use std::collections::BTreeSet;

use bytes::Bytes;
use cirrus_redis_commands::arguments::{is, lower};
use cirrus_redis_commands::names::VERSION;
use cirrus_redis_commands::{Error, Keys, Kind, Reply, Spec, fail, table};

use crate::session::Session;

fn mode(session: &Session) -> &'static str {
    if session.is_cluster() {
        "cluster"
    } else {
        "standalone"
    }
}

pub(crate) fn hello(session: &Session) -> Reply {
    Reply::record(vec![
        ("server", "redis".into()),
        ("version", VERSION.into()),
        ("proto", Reply::Integer(2 + i64::from(session.resp3))),
        ("id", session.client.id.into()),
        ("mode", mode(session).into()),
        ("role", "master".into()),
        ("modules", Reply::EMPTY),
    ])
}

pub(crate) async fn info(session: &Session, wanted: &[Bytes]) -> Result<Reply, Error> {
    let status = session.backend().status().await?;
    let clients = session.tenant.clients();
    let uptime = session.service.started.elapsed().as_secs();
    let version = &status.version;
    let mode = mode(session);
    let bits = usize::BITS;
    let days = uptime / 86_400;
    let memory: u64 = status
        .shards
        .iter()
        .map(|shard| shard.state_memory_bytes)
        .sum();
    let mebibytes = memory as f64 / f64::from(1 << 20);
    let blocked = clients.iter().filter(|client| client.is_blocked()).count();
    let mut sections = vec![
        (
            "Server",
            format!(
                "redis_version:{VERSION}\n\
                 cirrus_version:{version}\n\
                 redis_mode:{mode}\n\
                 arch_bits:{bits}\n\
                 uptime_in_seconds:{uptime}\n\
                 uptime_in_days:{days}"
            ),
        ),
        (
            "Clients",
            format!(
                "connected_clients:{}\nblocked_clients:{blocked}",
                clients.len()
            ),
        ),
        (
            "Memory",
            format!(
                "used_memory:{memory}\n\
                 used_memory_human:{mebibytes:.2}M\n\
                 maxmemory:0\n\
                 maxmemory_policy:noeviction\n\
                 number_of_cached_scripts:{}",
                session.tenant.scripts.lock().count()
            ),
        ),
        ("Persistence", "loading:0".to_owned()),
        ("Replication", "role:master\nconnected_slaves:0".to_owned()),
        (
            "Cluster",
            format!("cluster_enabled:{}", u8::from(session.is_cluster())),
        ),
    ];
    // This reads all keys, and clients ask for the other sections whenever they connect.
    if wanted.iter().any(|word| is(word, "keyspace")) {
        sections.push(("Keyspace", crate::keyspace::describe(session).await?));
    }
    let is_wanted = |title| {
        wanted.is_empty()
            || wanted.iter().any(|word| {
                [title, "all", "default", "everything"]
                    .iter()
                    .any(|name| is(word, name))
            })
    };
    let shown = sections
        .into_iter()
        .filter(|(title, _)| is_wanted(*title))
        .map(|(title, lines)| format!("# {title}\n{lines}\n"));
    Ok(Reply::text(
        &Vec::from_iter(shown).join("\n").replace('\n', "\r\n"),
    ))
}

/// Describes a command, or a subcommand as `command|subcommand`.
fn describe(name: &str) -> Reply {
    let is_child = |spec: &&Spec| {
        spec.name
            .strip_prefix(name)
            .is_some_and(|rest| rest.starts_with('|'))
    };
    let children = Vec::from_iter(
        table::COMMANDS
            .iter()
            .filter(is_child)
            .map(|spec| describe(spec.name)),
    );
    let spec = table::COMMANDS.iter().find(|spec| spec.name == name);
    if spec.is_none() && children.is_empty() {
        return Reply::Null;
    }
    let (arity, kind, keys) = spec.map_or((-2, Kind::Local, Keys::None), |spec| {
        (spec.arity, spec.kind, spec.keys)
    });
    let positions = match keys {
        Keys::Range(first, last, step) => [first as i64, last as i64, step as i64],
        Keys::Store => [1; 3],
        Keys::None | Keys::Counted(_) | Keys::Streams => [0; 3],
    };
    let flags = [
        ("write", kind > Kind::Read),
        ("readonly", kind == Kind::Read),
        ("denyoom", kind == Kind::Write),
        ("pubsub", spec.is_some_and(|spec| spec.group == "pubsub")),
        ("noscript", spec.is_some_and(|spec| !spec.is_callable())),
        ("blocking", spec.is_some_and(|spec| spec.blocks)),
        ("movablekeys", !matches!(keys, Keys::None | Keys::Range(..))),
    ];
    let flags = Reply::Set(
        flags
            .into_iter()
            .filter(|(_, holds)| *holds)
            .map(|(flag, _)| Reply::status(flag))
            .collect(),
    );
    let head = [name.to_owned().into(), arity.into(), flags]
        .into_iter()
        .chain(positions.map(Reply::Integer));
    Reply::array(head.chain([
        Reply::Set(Vec::new()),
        Reply::EMPTY,
        Reply::EMPTY,
        Reply::Array(children),
    ]))
}

pub(crate) fn command(subcommand: &str, words: &[Bytes]) -> Result<Reply, Error> {
    let all = BTreeSet::from_iter(
        table::COMMANDS
            .iter()
            .filter_map(|spec| spec.name.split('|').next()),
    );
    Ok(match subcommand {
        "count" => all.len().into(),
        "list" => Reply::array(all),
        "getkeys" => {
            let keys = Reply::array(
                table::find(words)
                    .or_else(|_| fail("Invalid command specified"))?
                    .keys_of(words),
            );
            return if keys == Reply::EMPTY {
                fail("The command has no key arguments")
            } else {
                Ok(keys)
            };
        }
        _ if words.is_empty() => Reply::array(all.into_iter().map(describe)),
        _ if words.len() > table::COMMANDS.len() => {
            return fail(format!(
                "{} names, but there are only {} commands",
                words.len(),
                table::COMMANDS.len()
            ));
        }
        _ => Reply::array(words.iter().map(|name| describe(&lower(name)))),
    })
}
