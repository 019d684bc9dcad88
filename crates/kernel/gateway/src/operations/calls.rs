//! Calls of procedures.

use cirrus_auth::Resource;
use cirrus_proto::internal::v1::{Command, command};
use cirrus_proto::name::{EVAL_PROCEDURE, ProcedureName};
use cirrus_proto::{Failure, Reason, v1};
use cirrus_routing::Routed;
use prost::Message as _;

use super::{Method, Operation};
use crate::authorization::Need;
use crate::context::RequestContext;
use crate::gateway::Gateway;
use crate::result_format::ResultFormat;
use crate::shards::Shards;

pub(super) static CALL: Method = Method::of::<v1::CallRequest>(Need::Data);

impl Operation for v1::CallRequest {
    type Response = v1::CallResponse;

    #[inline]
    fn method(&self) -> &'static Method {
        &CALL
    }

    fn answer_bytes(response: &v1::CallResponse) -> usize {
        response.encoded_len()
    }

    fn run<'a>(
        self,
        gateway: &'a Gateway,
        context: &'a RequestContext,
    ) -> impl Future<Output = Result<Routed<v1::CallResponse>, Failure>> + Send {
        call(&gateway.shards, context, self)
    }
}

/// Serves a call. A shared function decides itself whom it admits, so its refusal of a guest goes
/// to the audit log like that of a role.
async fn call(
    shards: &Shards,
    context: &RequestContext,
    request: v1::CallRequest,
) -> Result<Routed<v1::CallResponse>, Failure> {
    let Some(guest) = shards.guest_context(context, &request)? else {
        return run_call(shards, context, request).await;
    };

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
async fn run_call(
    shards: &Shards,
    context: &RequestContext,
    mut request: v1::CallRequest,
) -> Result<Routed<v1::CallResponse>, Failure> {
    let format = ResultFormat::of(&request)?;
    format.rewrite_request(&mut request);
    // Logs, metrics and the history need a name for the code.
    if request.eval.is_some() && request.procedure.is_empty() {
        request.procedure = EVAL_PROCEDURE.to_owned();
    }
    let prepare = |response: &mut v1::CallResponse| {
        format.rewrite_response(response);
        if let Some(failure) = &mut response.failure {
            context.audience.redact_embedded(failure);
        }
    };

    let consistency = request.consistency;
    let has_consistency = consistency != v1::ReadConsistency::Unspecified as i32;
    if !request.dry_run && (has_consistency || is_expected_to_read(shards, context, &request)) {
        // A read is validated and routed like the command, but needs fewer rights. This command is
        // never sent.
        let command = Command::own(command::Kind::Call(request));
        cirrus_kv::validate(&command, &shards.limits())?;
        let shard_id = shards.router().shard_of_command(&command)?;
        let Some(command::Kind::Call(validated)) = command.kind else {
            unreachable!("it was made from a call")
        };
        request = validated;

        match shards
            .query(context, shard_id, request.clone().into(), consistency)
            .await
        {
            // This node's catalog is outdated: in the current version, the procedure is not
            // declared read-only.
            Err(failure) if failure.reason == Reason::NotReadOnly && !has_consistency => {}
            read => {
                let mut routed = read?.typed::<v1::CallResponse>()?;
                prepare(&mut routed.value);
                return Ok(routed);
            }
        }
    }

    let executed = shards.command(context, request.into()).await?;
    let mut routed = executed.typed::<v1::CallResponse>()?;
    format.check_response(&routed.value)?;
    prepare(&mut routed.value);
    Ok(routed)
}
