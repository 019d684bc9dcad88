//! Redis's commands, from gRPC and from the port for Redis's clients.

use std::sync::Arc;

use bytes::Bytes;
use cirrus_auth::{Action, Resource};
use cirrus_gateway::{
    Gateway, LARGE_REQUEST_BYTES, Method, Need, Operation, RequestContext, registered,
};
use cirrus_proto::internal::v1::{
    CountKeys, KeyCount, RedisExecute, RedisJob, RedisReplyRequest, command, query,
};
use cirrus_proto::{Failure, v1};
use cirrus_redis_commands::{Kind, Postponement, request, table};
use cirrus_routing::Routed;

use crate::RedisPeers;

/// All operations count under this name in the metrics and in the audit log.
static EXECUTE: Method = Method::of::<v1::RedisExecuteRequest>(Need::Data);

/// Registers the method that runs Redis's commands for clients of gRPC.
pub fn register(gateway: &mut Gateway) {
    gateway.register(&EXECUTE, &Arc::new(()), |(), gateway, context, request| {
        let request = from_public(request);
        registered::routed::<v1::RedisExecuteRequest>(execute(gateway, context, request))
    });
}

/// Runs the commands that the port has parsed.
#[derive(Clone)]
pub(crate) struct Execute(pub(crate) RedisExecute);

impl Operation for Execute {
    type Response = v1::RedisExecuteResponse;

    #[inline]
    fn method(&self) -> &'static Method {
        &EXECUTE
    }

    fn run<'a>(
        self,
        gateway: &'a Gateway,
        context: &'a RequestContext,
    ) -> impl Future<Output = Result<Routed<v1::RedisExecuteResponse>, Failure>> + Send {
        let Execute(request) = self;
        execute(gateway, context, request)
    }
}

/// Reads a part of a large reply from the node that holds it, or closes that reply.
#[derive(Clone)]
pub(crate) struct AskReplyHolder<'p>(pub(crate) &'p RedisPeers, pub(crate) RedisReplyRequest);

impl Operation for AskReplyHolder<'_> {
    type Response = v1::RedisResult;

    fn method(&self) -> &'static Method {
        &EXECUTE
    }

    async fn run(
        self,
        gateway: &Gateway,
        context: &RequestContext,
    ) -> Result<Routed<v1::RedisResult>, Failure> {
        let AskReplyHolder(peers, mut request) = self;

        // The holder checks the other keys. Closing needs no right, so a refused reply is freed,
        // too.
        if request.part_index.is_some() {
            let rights = gateway.shards.rights();
            rights.check_quietly(&rights.policy(), &context.caller, |check| {
                check(Action::Read, Resource::Key(&request.key))
            })?;
        }

        request.caller = Some(context.caller.clone());
        let result = peers.ask_reply_holder(request, context.deadline).await?;
        Ok(Routed::anywhere(result))
    }
}

/// Counts the keys with a prefix. It asks the shards that have the request's slots. That is one,
/// unless it was split just now.
#[derive(Clone)]
pub(crate) struct Count(pub(crate) CountKeys);

impl Operation for Count {
    type Response = KeyCount;

    fn method(&self) -> &'static Method {
        &EXECUTE
    }

    async fn run(
        self,
        gateway: &Gateway,
        context: &RequestContext,
    ) -> Result<Routed<KeyCount>, Failure> {
        let Count(request) = self;
        let wanted = request.slots.unwrap_or(v1::SlotRange::ALL);
        let shards = Vec::from_iter(gateway.shards.router().shard_map()?.shards());
        let mut total = KeyCount::default();
        for (shard_id, slots) in shards {
            let first = slots.first.max(wanted.first);
            let last = slots.last.min(wanted.last);
            if first > last {
                continue;
            }

            let part = query::Kind::CountKeys(CountKeys {
                prefix: request.prefix.clone(),
                slots: Some(v1::SlotRange { first, last }),
            });
            let consistency = v1::ReadConsistency::Linearizable.into();
            let answer = gateway
                .shards
                .query(context, shard_id, part, consistency)
                .await?;
            total += answer.typed::<KeyCount>()?.value;
        }
        Ok(Routed::anywhere(total))
    }
}

async fn execute(
    gateway: &Gateway,
    context: &RequestContext,
    request: RedisExecute,
) -> Result<Routed<v1::RedisExecuteResponse>, Failure> {
    // Whoever names jobs repeats the postponed ones.
    if request.jobs.is_empty() {
        return Box::pin(execute_first_units(gateway, context, request)).await;
    }

    gateway
        .shards
        .command(context, request.into())
        .await?
        .typed()
}

/// Repeats a request for as long as its first unit is postponed, so that it has a result.
async fn execute_first_units(
    gateway: &Gateway,
    context: &RequestContext,
    mut request: RedisExecute,
) -> Result<Routed<v1::RedisExecuteResponse>, Failure> {
    let mut postponement = Postponement::begin();
    loop {
        let command = command::Kind::Redis(request.clone());
        let executed = gateway.shards.command(context, command).await?;
        let response = executed.typed::<v1::RedisExecuteResponse>()?;
        if !response.value.results.is_empty() {
            return Ok(response);
        }

        postponement.pause().await;
        if postponement.is_overdue() {
            request.jobs = vec![RedisJob {
                unit_count: request.units.len() as u32,
                is_overdue: true,
                ..RedisJob::default()
            }];
        }
    }
}

/// Adds what the shard must know before it runs the commands. The port for Redis's clients knows
/// that already, since it has parsed them.
fn from_public(request: v1::RedisExecuteRequest) -> RedisExecute {
    let kind = strongest_kind(&request.units);
    RedisExecute {
        key: request.key,
        within_user: request.within_user,
        units: request.units,
        scripts: request.scripts,
        request_id: request.request_id,
        // Reads may be repeated, so every attempt can count as the first.
        is_first_attempt: kind <= Kind::Read,
        needs_no_space: kind < Kind::Write,
        ..RedisExecute::default()
    }
}

/// Returns the most that any of the commands may do to data.
fn strongest_kind(units: &[v1::RedisUnit]) -> Kind {
    // Splitting large commands here would keep others from this thread, and nobody would pay. The
    // request's id does not count, since its size may differ between attempts.
    let commands_bytes: usize = units.iter().map(|unit| unit.commands.len()).sum();
    if commands_bytes >= LARGE_REQUEST_BYTES {
        return Kind::Write;
    }

    let mut strongest = Kind::Local;
    for unit in units {
        let mut commands = unit.commands.clone();
        while !commands.is_empty() {
            match take_kind(&mut commands) {
                // The shard reports what is wrong with a command.
                None | Some(Kind::Write) => return Kind::Write,
                Some(kind) => strongest = strongest.max(kind),
            }
        }
    }
    strongest
}

/// Takes the first command, and returns its kind; `None` if it is unknown, or no valid array.
fn take_kind(commands: &mut Bytes) -> Option<Kind> {
    // An inline command would cost an allocation for each of its words.
    if !commands.starts_with(b"*") {
        return None;
    }

    let words = request::take(commands).ok()?;
    let spec = table::find(&words).ok()?;
    Some(spec.kind)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Converts a request with one unit for each command.
    fn converted(commands: &[&str]) -> RedisExecute {
        let unit_of = |command: &&str| v1::RedisUnit {
            commands: request::to_bytes(&Vec::from_iter(command.split(' '))),
            ..Default::default()
        };
        from_public(v1::RedisExecuteRequest {
            units: commands.iter().map(unit_of).collect(),
            ..Default::default()
        })
    }

    #[test]
    fn reads_need_no_space_and_no_stored_reply() {
        let request = converted(&["LRANGE k 0 -1", "HSCAN k 0", "XINFO GROUPS k"]);
        assert!(request.needs_no_space && request.is_first_attempt);
    }

    #[test]
    fn a_deletion_needs_no_space_but_a_stored_reply() {
        let request = converted(&["GET k", "DEL k"]);
        assert!(request.needs_no_space && !request.is_first_attempt);
    }

    #[test]
    fn whatever_may_write_needs_both() {
        let large_read = format!("GET {}", "k".repeat(LARGE_REQUEST_BYTES));
        for command in ["SET k v", "NOSUCH k", "GET", &large_read] {
            let request = converted(&["GET k", command]);
            assert!(!request.needs_no_space, "{command:.20}");
            assert!(!request.is_first_attempt, "{command:.20}");
        }
    }

    #[test]
    fn an_inline_command_is_not_split() {
        let unit = v1::RedisUnit {
            commands: "GET k\r\n".into(),
            ..Default::default()
        };
        assert_eq!(strongest_kind(&[unit]), Kind::Write);
    }
}
