//! What a node says about itself: HELLO's reply, ROLE, WAIT, INFO and COMMAND.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use cirrus_proto::internal::v1::RedisTotals;
use cirrus_proto::v1::StatusResponse;
use cirrus_redis_commands::arguments::{integer, is, lower};
use cirrus_redis_commands::names::VERSION;
use cirrus_redis_commands::{Error, Keys, Kind, Reply, Spec, fail, table};

use crate::session::Session;
use crate::{keyspace, totals};

const SECONDS_PER_DAY: u64 = 86_400;
/// How long INFO waits for the counts of keys, unless it names their section.
const KEYSPACE_WAIT: Duration = Duration::from_secs(3);
/// The arity of a command that is only a container: its name, and at least a subcommand.
const CONTAINER_ARITY: i64 = -2;

fn mode(session: &Session) -> &'static str {
    if session.is_cluster() {
        "cluster"
    } else {
        "standalone"
    }
}

pub(crate) fn hello(session: &Session) -> Reply {
    let protocol = if session.resp3 { 3 } else { 2 };
    Reply::record(vec![
        ("server", "redis".into()),
        ("version", VERSION.into()),
        ("proto", Reply::Integer(protocol)),
        ("id", session.client.id.into()),
        ("mode", mode(session).into()),
        ("role", "master".into()),
        ("modules", Reply::EMPTY),
    ])
}

/// `ROLE`: a master. It lists no replicas, since clients would connect to them and find masters.
/// The offset is that of Redis's replication stream, of which nothing is ever sent.
pub(crate) fn role() -> Reply {
    Reply::Array(vec!["master".into(), Reply::Integer(0), Reply::EMPTY])
}

/// `WAIT numreplicas timeout`: how many replicas besides the leader are certain to have the
/// client's writes. Each has reached a quorum before its reply, so this does not wait.
pub(crate) async fn wait(session: &Session, arguments: &[Bytes]) -> Result<Reply, Error> {
    integer(&arguments[0])?;
    if integer(&arguments[1])? < 0 {
        return fail("timeout is negative");
    }

    let status = session.backend().status().await?;
    Ok(followers_in_quorum(&status).into())
}

fn followers_in_quorum(status: &StatusResponse) -> usize {
    let data_shards = status.shards.iter().filter(|shard| !shard.slots.is_empty());
    let followers = data_shards.map(|shard| shard.voters.len() / 2).min();
    followers.unwrap_or(0)
}

/// A section of INFO.
struct Section {
    title: &'static str,
    lines: String,
}

impl Section {
    fn new(title: &'static str, lines: impl Into<String>) -> Section {
        Section {
            title,
            lines: lines.into(),
        }
    }

    fn is_among(&self, wanted: &[Bytes]) -> bool {
        let names = [self.title, "all", "default", "everything"];
        let names_this = |word: &Bytes| names.iter().any(|name| is(word, name));
        wanted.is_empty() || wanted.iter().any(names_this)
    }
}

/// `INFO [section ...]`
pub(crate) async fn info(session: &Session, wanted: &[Bytes]) -> Result<Reply, Error> {
    let status = session.backend().status().await?;
    let totals = totals::of_all_nodes(session).await;
    let cluster_enabled = u8::from(session.is_cluster());

    let mut sections = vec![
        server_section(session, &status, &totals),
        clients_section(&totals),
        memory_section(&totals),
        Section::new("Persistence", "loading:0"),
        stats_section(&totals),
        Section::new("Replication", "role:master"),
        Section::new("Cluster", format!("cluster_enabled:{cluster_enabled}")),
    ];
    sections.extend(keyspace_section(session, wanted).await?);

    let mut shown = Vec::new();
    for section in sections {
        if section.is_among(wanted) {
            shown.push(format!("# {}\n{}\n", section.title, section.lines));
        }
    }
    let text = shown.join("\n").replace('\n', "\r\n");
    Ok(Reply::text(&text))
}

/// Asks the shards for their keys, if that section is wanted.
async fn keyspace_section(session: &Session, wanted: &[Bytes]) -> Result<Option<Section>, Error> {
    let empty = Section::new("Keyspace", "");
    if !empty.is_among(wanted) {
        return Ok(None);
    }

    let counting = keyspace::describe(session);
    let lines = if wanted.iter().any(|word| is(word, empty.title)) {
        counting.await?
    } else {
        // Clients send INFO when they connect, which must work while some shard does not. The
        // section is then absent, and `INFO keyspace` gives the reason.
        match tokio::time::timeout(KEYSPACE_WAIT, counting).await {
            Ok(Ok(lines)) => lines,
            Ok(Err(_)) | Err(_) => None,
        }
    };
    Ok(lines.map(|lines| Section::new(empty.title, lines)))
}

fn server_section(session: &Session, status: &StatusResponse, totals: &RedisTotals) -> Section {
    let version = &status.version;
    let mode = mode(session);
    let bits = usize::BITS;
    let uptime_seconds = totals.uptime_seconds;
    let uptime_days = uptime_seconds / SECONDS_PER_DAY;

    let lines = format!(
        "redis_version:{VERSION}\n\
         cirrus_version:{version}\n\
         redis_mode:{mode}\n\
         arch_bits:{bits}\n\
         uptime_in_seconds:{uptime_seconds}\n\
         uptime_in_days:{uptime_days}"
    );
    Section::new("Server", lines)
}

fn clients_section(clients: &RedisTotals) -> Section {
    let connected = clients.connected_clients;
    let blocked = clients.blocked_clients;

    let lines = format!("connected_clients:{connected}\nblocked_clients:{blocked}");
    Section::new("Clients", lines)
}

fn stats_section(totals: &RedisTotals) -> Section {
    let connections = totals.connections_received;
    let commands = totals.commands_processed;

    let lines = format!(
        "total_connections_received:{connections}\n\
         total_commands_processed:{commands}\n\
         evicted_keys:0"
    );
    Section::new("Stats", lines)
}

fn memory_section(totals: &RedisTotals) -> Section {
    let usage = totals.resident_bytes.map_or_else(String::new, |bytes| {
        let mebibytes = bytes as f64 / f64::from(1 << 20);
        format!("used_memory:{bytes}\nused_memory_human:{mebibytes:.2}M\n")
    });
    let scripts = totals.cached_scripts;

    let lines = format!(
        "{usage}\
         maxmemory:0\n\
         maxmemory_policy:noeviction\n\
         number_of_cached_scripts:{scripts}"
    );
    Section::new("Memory", lines)
}

/// `COMMAND [COUNT | LIST | GETKEYS command ... | INFO [name ...]]`
pub(crate) fn command(subcommand: &str, arguments: &[Bytes]) -> Result<Reply, Error> {
    match subcommand {
        "count" => Ok(command_names().len().into()),
        "list" => Ok(Reply::array(command_names())),
        "getkeys" => command_keys(arguments),
        _ => command_info(arguments),
    }
}

/// Returns the names of all commands, without their subcommands.
fn command_names() -> BTreeSet<&'static str> {
    let specs = table::COMMANDS.iter();
    specs
        .filter_map(|spec| spec.name.split('|').next())
        .collect()
}

fn command_keys(words: &[Bytes]) -> Result<Reply, Error> {
    let Ok(spec) = table::find(words) else {
        return fail("Invalid command specified");
    };

    let keys = Reply::array(
        spec.keys_of(words)
            .chain(destination_in_options(spec, words)),
    );
    if keys == Reply::EMPTY {
        return fail("The command has no key arguments");
    }
    Ok(keys)
}

/// Returns where a command's options begin, if they may name a destination.
fn start_of_options(spec: &Spec) -> Option<usize> {
    let may_store = matches!(spec.name, "sort" | "georadius" | "georadiusbymember");
    may_store.then_some(spec.arity.unsigned_abs() as usize)
}

/// Returns the key after the last STORE or STOREDIST.
fn destination_in_options<'w>(spec: &Spec, words: &'w [Bytes]) -> Option<&'w Bytes> {
    let mut options = words[start_of_options(spec)?..].iter();
    let mut destination = None;
    while let Some(option) = options.next() {
        if is(option, "store") || is(option, "storedist") {
            destination = options.next();
        } else if is(option, "by") || is(option, "get") {
            // A pattern may look like an option.
            options.next();
        }
    }
    destination
}

fn command_info(names: &[Bytes]) -> Result<Reply, Error> {
    if names.is_empty() {
        return Ok(Reply::array(command_names().into_iter().map(describe)));
    }
    if names.len() > table::COMMANDS.len() {
        return fail(format!(
            "{} command names were given, but there are only {} commands; send fewer names",
            names.len(),
            table::COMMANDS.len()
        ));
    }
    Ok(Reply::array(
        names.iter().map(|name| describe(&lower(name))),
    ))
}

/// Describes a command, or a subcommand as `command|subcommand`.
fn describe(name: &str) -> Reply {
    let mut subcommands = Vec::new();
    for spec in table::COMMANDS.iter() {
        if spec
            .name
            .strip_prefix(name)
            .is_some_and(|rest| rest.starts_with('|'))
        {
            subcommands.push(describe(spec.name));
        }
    }

    // A container, such as CLIENT, is in the table only through its subcommands.
    let spec = table::COMMANDS.iter().find(|spec| spec.name == name);
    if spec.is_none() && subcommands.is_empty() {
        return Reply::Null;
    }
    let arity = spec.map_or(CONTAINER_ARITY, |spec| spec.arity);
    let flags = spec.map(flags).unwrap_or_default();
    let [first_key, last_key, key_step] = match spec.map_or(Keys::None, |spec| spec.keys) {
        Keys::Range(first, last, step) => [first as i64, last as i64, step as i64],
        Keys::Store => [1, 1, 1],
        Keys::None | Keys::Counted(_) | Keys::Streams => [0, 0, 0],
    };

    Reply::Array(vec![
        name.to_owned().into(),
        arity.into(),
        Reply::Set(flags),
        first_key.into(),
        last_key.into(),
        key_step.into(),
        // It has no ACL categories, no tips and no key specifications.
        Reply::Set(Vec::new()),
        Reply::EMPTY,
        Reply::EMPTY,
        Reply::Array(subcommands),
    ])
}

fn flags(spec: &Spec) -> Vec<Reply> {
    let candidates = [
        ("write", spec.kind > Kind::Read),
        ("readonly", spec.kind == Kind::Read),
        ("denyoom", spec.kind == Kind::Write),
        ("pubsub", spec.group == "pubsub"),
        ("noscript", !spec.is_callable()),
        ("blocking", spec.blocks),
        (
            "movablekeys",
            !matches!(spec.keys, Keys::None | Keys::Range(..)) || start_of_options(spec).is_some(),
        ),
    ];

    let mut flags = Vec::new();
    for (flag, applies) in candidates {
        if applies {
            flags.push(Reply::status(flag));
        }
    }
    flags
}
