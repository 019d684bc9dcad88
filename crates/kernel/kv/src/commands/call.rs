//! Describes procedure calls. `cirrus-evaluator` runs them.

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::limits::Limits;
use cirrus_proto::name::EVAL_PROCEDURE;
use cirrus_proto::v1::{CallRequest, Cause, LuaCode, LuaValue, ReadConsistency, RequestId};
use cirrus_proto::value::VALUE_DEPTH_MAX;
use prost::Message;

use super::batch::at_operation;
use super::description::{Cost, Description, Properties, Require, Right, Space};
use super::scope::Scope;
use crate::state::bounds::{above_limit, check_key, check_total_bytes};

/// Maximum number of keys and arguments of a call, not counting its first key.
const ARGUMENTS_MAX: usize = 1000;

impl Description for CallRequest {
    fn request_id(&self) -> Option<&RequestId> {
        self.request_id.as_ref()
    }

    fn without_request_id(&self) -> Option<Kind> {
        let copy = CallRequest {
            request_id: None,
            // Attempts through nodes of different versions differ in this field.
            result_becomes_text: false,
            ..self.clone()
        };
        Some(copy.into())
    }

    fn properties(&self) -> Properties {
        Properties::in_data_shards(Cause::Call, Cost::Procedure, Space::Needed)
            .seeded()
            .storing_refusals()
    }

    fn label(&self) -> Option<&str> {
        Some(&self.procedure)
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Keys(&self.key, &self.more_keys)
    }

    fn validate(&self, limits: &Limits) -> Result<(), Failure> {
        check_key(&self.key, limits)?;
        match &self.eval {
            None => check_procedure(&self.procedure)?,
            Some(code) => check_eval(self, code, limits)?,
        }
        for (index, key) in self.more_keys.iter().enumerate() {
            check_key(key, limits).map_err(|failure| at_operation("more_keys", index, failure))?;
        }
        if ReadConsistency::try_from(self.consistency).is_err() {
            let problem = format!(
                "{} is not a ReadConsistency; use a value of that enum, or omit the field",
                self.consistency
            );
            return Err(Failure::invalid_field("consistency", problem));
        }
        check_arguments(self, limits)
    }

    fn rights(&self, require: Require<'_>) -> Result<(), Failure> {
        require(Right::Call {
            request: self,
            read_only: false,
        })
    }
}

/// Checks a call that brings its own code.
fn check_eval(request: &CallRequest, code: &LuaCode, limits: &Limits) -> Result<(), Failure> {
    // The gateway has entered this name if the client has left the field empty.
    if request.procedure != EVAL_PROCEDURE {
        return Err(Failure::invalid_field(
            "procedure",
            "must be empty if `eval` is set",
        ));
    }
    if request.consistency != ReadConsistency::Unspecified as i32 {
        let problem = "must not be set with `eval`, whose code runs on the shard's leader";
        return Err(Failure::invalid_field("consistency", problem));
    }
    if code.source.trim().is_empty() {
        let problem = "must be a Lua expression, or statements";
        return Err(Failure::invalid_field("eval.source", problem));
    }
    limits.check_source("eval.source", code.source.as_bytes())
}

/// Checks the form, the number and the size of a call's arguments.
fn check_arguments(request: &CallRequest, limits: &Limits) -> Result<(), Failure> {
    if !request.args.is_empty() && !request.values.is_empty() {
        return Err(Failure::invalid_field(
            "values",
            "pass the arguments in either `args` or `values`, not in both",
        ));
    }

    let count = request.more_keys.len() + request.args.len() + request.values.len();
    if count > ARGUMENTS_MAX {
        let problem = format!(
            "the call has {count} keys and arguments after the first key, above the limit of \
             {ARGUMENTS_MAX}; pass the data in one list, or make several calls"
        );
        return Err(above_limit("args", problem, count, ARGUMENTS_MAX));
    }

    for (index, value) in request.values.iter().enumerate() {
        check_nesting(index, value)?;
    }

    if request.values.is_empty() {
        let bytes = request.args.iter().map(Bytes::len).sum();
        check_total_bytes("args", bytes, limits)
    } else {
        let bytes = request.values.iter().map(Message::encoded_len).sum();
        check_total_bytes("values", bytes, limits)
    }
}

/// Checks that the typed argument at this index is not nested too deeply, and that all its parts
/// have a kind.
fn check_nesting(index: usize, value: &LuaValue) -> Result<(), Failure> {
    let invalid = |problem: &str| Failure::invalid_field(&format!("values[{index}]"), problem);

    let Some(depth) = value.depth() else {
        return Err(invalid(
            "contains a value whose `kind` field is not set; set one of nil, boolean, int64, \
             double, bytes, list and map",
        ));
    };
    if depth > VALUE_DEPTH_MAX {
        let problem =
            format!("is nested {depth} levels deep, above the limit of {VALUE_DEPTH_MAX}");
        return Err(invalid(&problem)
            .with("actual", depth)
            .with("limit", VALUE_DEPTH_MAX));
    }
    Ok(())
}

/// Checks that a procedure's name has a dot with something on both sides.
fn check_procedure(procedure: &str) -> Result<(), Failure> {
    match procedure.split_once('.') {
        Some((library, function)) if !library.is_empty() && !function.is_empty() => Ok(()),
        _ => Err(Failure::invalid_field(
            "procedure",
            "must be \"library.function\" or \"library@version.function\"",
        )),
    }
}
