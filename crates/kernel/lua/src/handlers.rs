//! Decides which functions may handle timers and messages.

use std::any::Any;

use bytes::Bytes;
use cirrus_proto::v1::{CallRequest, ProcedureDeclaration, Trigger};
use cirrus_proto::{Failure, Reason};

use crate::api::pure::Context;
use crate::declarations::VARIADIC;

/// Knows the functions that a call may name in `timer.set` and `send`.
pub trait Handlers: std::fmt::Debug {
    /// Fails unless the function exists, takes this trigger ([`check_trigger`]), and the running
    /// call may have it called with this key.
    fn check(&self, trigger: Trigger, procedure: &str, key: &[u8]) -> Result<(), Failure>;

    /// Returns the `CatalogSnapshot` of the running call, whose crate depends on this one. `None`
    /// outside a cluster.
    fn catalog(&self) -> Option<&dyn Any> {
        None
    }
}

/// What a call needs to store calls of handlers.
#[derive(Clone, Copy)]
pub struct HandlerAccess<'a> {
    /// The functions that it may name.
    pub handlers: &'a dyn Handlers,
    /// Converts the values for them.
    pub context: &'a Context,
    /// The call's key, whose user owns what is stored.
    pub key: &'a Bytes,
}

/// Checks that a function may be called by a timer, by a message or, with `Trigger::Unspecified`,
/// directly.
///
/// Only messages reach a function that takes messages. Therefore nobody but the cluster can give it
/// a sender.
///
/// Fails with [`Reason::PermissionDenied`].
pub fn check_trigger(
    procedure: &str,
    declaration: Option<&ProcedureDeclaration>,
    trigger: Trigger,
) -> Result<(), Failure> {
    let declared = declaration.map_or(Trigger::Unspecified, ProcedureDeclaration::trigger);
    let timer_calls_ordinary = trigger == Trigger::Timer && declared == Trigger::Unspecified;
    if declared == trigger || timer_calls_ordinary {
        return Ok(());
    }

    let problem = match declared {
        Trigger::Unspecified => {
            "is not a message handler; declare the function with \"---@procedure NAME\" and \
             \"---@on message\""
        }
        Trigger::Timer => {
            "is declared \"@on timer\", so only timers can call it; set a timer, or call another \
             procedure"
        }
        Trigger::Message => {
            "is declared \"@on message\", so only messages can call it; send a message, or call \
             another procedure"
        }
    };
    Err(Failure::new(
        Reason::PermissionDenied,
        format!("{procedure} {problem}"),
    ))
}

/// Leaves out the arguments of a timer's call that an ordinary function does not declare, since it
/// would refuse them.
pub fn fit_arguments(request: &mut CallRequest, declaration: Option<&ProcedureDeclaration>) {
    let Some(declaration) = declaration else {
        return;
    };
    // A declared handler accepts further arguments anyway.
    if declaration.trigger() != Trigger::Unspecified {
        return;
    }

    // A timer passes its value and its name. Only a single parameter is too few for them, since a
    // function that declares none accepts anything.
    if let [only] = declaration.parameters.as_slice()
        && only.name != VARIADIC
    {
        request.values.truncate(1);
    }
}
