//! Calls of procedures.

use std::future::ready;

use cirrus_auth::Resource;
use cirrus_proto::internal::v1::{Command, command};
use cirrus_proto::name::{EVAL_PROCEDURE, ProcedureName};
use cirrus_proto::{Failure, Reason, v1};
use cirrus_routing::Routed;
use futures::FutureExt as _;
use futures::future::{BoxFuture, Either};
use prost::Message as _;

use super::{Method, Operation};
use crate::authorization::Need;
use crate::context::RequestContext;
use crate::gateway::Gateway;
use crate::result_format::ResultFormat;
use crate::shards::Shards;

type Outcome = Result<Routed<Box<v1::CallResponse>>, Failure>;

pub(super) static CALL: Method = Method::of::<v1::CallRequest>(Need::Data);

impl Operation for v1::CallRequest {
    /// It stays in the box in which its shard has replied, since it has hundreds of bytes.
    type Response = Box<v1::CallResponse>;

    #[inline]
    fn method(&self) -> &'static Method {
        &CALL
    }

    fn answer_bytes(response: &Self::Response) -> usize {
        response.encoded_len()
    }

    fn run<'a>(
        self,
        gateway: &'a Gateway,
        context: &'a RequestContext,
    ) -> impl Future<Output = Outcome> + Send {
        call(&gateway.shards, context, self)
    }
}

/// Serves a call. Only a call that writes has its state in the returned future, which would
/// otherwise be three times as large.
fn call<'a>(
    shards: &'a Shards,
    context: &'a RequestContext,
    request: v1::CallRequest,
) -> impl Future<Output = Outcome> + Send {
    match shards.guest_context(context, &request) {
        Ok(None) => run_call(shards, context, request),
        Ok(Some(guest)) => Either::Right(call_as_guest(shards, guest, request).boxed()),
        Err(failure) => Either::Right(ready(Err(failure)).boxed()),
    }
}

/// A shared function decides itself whom it admits, so its refusal of a guest goes to the audit log
/// like that of a role.
async fn call_as_guest(
    shards: &Shards,
    guest: Box<RequestContext>,
    request: v1::CallRequest,
) -> Outcome {
    let procedure = request.procedure.clone();
    let key = request.key.clone();
    let outcome = run_call(shards, &guest, request).await;
    if outcome.as_ref().is_err_and(is_refusal_by_function) {
        let resource = Resource::Call {
            procedure: &procedure,
            key: &key,
            read_only: false,
        };
        shards
            .rights()
            .note_refused_by_function(&guest.caller, resource);
    }
    outcome
}

impl Gateway {
    /// Returns the declaration of a call's procedure, as far as this node's catalog knows. If the
    /// procedure cannot be found, the call itself reports why.
    pub fn declaration_of(&self, call: &v1::CallRequest) -> Option<v1::ProcedureDeclaration> {
        let procedure = ProcedureName::parse(&call.procedure).ok()?;
        let catalog = self.cluster().catalog().ok()?;
        let found = catalog.runnable(&procedure, &call.key).ok()?;
        found.runnable.declaration(procedure.function).cloned()
    }
}

fn is_refusal_by_function(failure: &Failure) -> bool {
    let code = failure.metadata.get("code").map(String::as_str);
    failure.reason == Reason::ProcedureFailed && code == Some("PERMISSION_DENIED")
}

/// Whether a call without a consistency is first sent as a read.
fn is_expected_to_read(
    shards: &Shards,
    context: &RequestContext,
    request: &v1::CallRequest,
) -> bool {
    match shards.evaluators().is_read_only(request) {
        Ok(is_read_only) => is_read_only,
        // This node's catalog is unreadable, so the leader decides. A command can run any
        // procedure, but would get a token that may only read refused for good.
        Err(_) => context.caller.read_only,
    }
}

/// Runs a call. The call is a read if the procedure is declared read-only, or if the request sets a
/// consistency. All other calls, and all dry runs, are commands.
fn run_call<'a>(
    shards: &'a Shards,
    context: &'a RequestContext,
    mut request: v1::CallRequest,
) -> Either<impl Future<Output = Outcome> + Send, BoxFuture<'a, Outcome>> {
    let format = match ResultFormat::of(&request) {
        Ok(format) => format,
        Err(failure) => return Either::Right(ready(Err(failure)).boxed()),
    };
    format.rewrite_request(&mut request);
    // Logs, metrics and the history need a name for the code.
    if request.eval.is_some() && request.procedure.is_empty() {
        request.procedure = EVAL_PROCEDURE.to_owned();
    }

    if !request.dry_run
        && (has_consistency(&request) || is_expected_to_read(shards, context, &request))
    {
        return Either::Right(read(shards, context, request, format).boxed());
    }
    Either::Left(write(shards, context, request, format))
}

fn has_consistency(request: &v1::CallRequest) -> bool {
    request.consistency != v1::ReadConsistency::Unspecified as i32
}

/// Runs a call as a query.
async fn read(
    shards: &Shards,
    context: &RequestContext,
    request: v1::CallRequest,
    format: ResultFormat,
) -> Outcome {
    // A read is validated and routed like the command, but needs fewer rights. This command is
    // never sent.
    let command = Command::own(command::Kind::Call(request));
    cirrus_kv::validate(&command, &shards.limits())?;
    let shard_id = shards.router().shard_of_command(&command)?;
    let Some(command::Kind::Call(request)) = command.kind else {
        unreachable!("it was made from a call")
    };

    let query = request.clone().into();
    match shards
        .query(context, shard_id, query, request.consistency)
        .await
    {
        // This node's catalog is outdated: in the current version, the procedure is not declared
        // read-only.
        Err(failure) if failure.reason == Reason::NotReadOnly && !has_consistency(&request) => {}
        answered => {
            return Ok(for_client(
                answered?.typed()?.map(Box::new),
                context,
                format,
            ));
        }
    }
    write(shards, context, request, format).await
}

/// Runs a call as a command.
fn write<'a>(
    shards: &'a Shards,
    context: &'a RequestContext,
    request: v1::CallRequest,
    format: ResultFormat,
) -> impl Future<Output = Outcome> + Send {
    shards
        .command(context, request.into())
        .map(move |executed| {
            let routed: Routed<Box<v1::CallResponse>> = executed?.typed()?;
            format.check_response(&routed.value)?;
            Ok(for_client(routed, context, format))
        })
}

/// Turns a shard's response into the client's.
fn for_client(
    mut routed: Routed<Box<v1::CallResponse>>,
    context: &RequestContext,
    format: ResultFormat,
) -> Routed<Box<v1::CallResponse>> {
    format.rewrite_response(&mut routed.value);
    if let Some(failure) = &mut routed.value.failure {
        context.audience.redact_embedded(failure);
    }
    routed
}
