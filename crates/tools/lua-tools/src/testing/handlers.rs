//! The handlers that a test's calls may name: the functions of the libraries next to the test file.

use std::fmt;

use cirrus_lua::{CallScope, Handlers, check_trigger};
use cirrus_proto::Failure;
use cirrus_proto::name::ProcedureName;
use cirrus_proto::v1::Trigger;

use crate::sources::Linker;

pub(super) struct LinkedHandlers<'a> {
    pub(super) linker: &'a Linker<'a>,
    /// `None` if the test runs without roles.
    pub(super) scope: Option<&'a dyn CallScope>,
}

impl fmt::Debug for LinkedHandlers<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("the handlers of a test")
    }
}

impl Handlers for LinkedHandlers<'_> {
    fn check(&self, trigger: Trigger, procedure: &str, key: &[u8]) -> Result<(), Failure> {
        if let Some(scope) = self.scope {
            scope.check_handler(procedure, key)?;
        }

        let ProcedureName {
            library, function, ..
        } = ProcedureName::parse(procedure)?;
        let linked = self.linker.find(library, None)?;

        linked.check_callable(function)?;
        check_trigger(procedure, linked.declaration(function), trigger)
    }
}
