//! The handlers that a test's calls may name: the functions of the libraries next to the test file.

use std::fmt;

use cirrus_lua::{Handlers, check_trigger};
use cirrus_proto::Failure;
use cirrus_proto::name::ProcedureName;
use cirrus_proto::v1::Trigger;

use crate::sources::Linker;

pub(super) struct LinkedHandlers<'a>(pub(super) &'a Linker<'a>);

impl fmt::Debug for LinkedHandlers<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("the handlers of a test")
    }
}

impl Handlers for LinkedHandlers<'_> {
    fn check(&self, trigger: Trigger, procedure: &str, _key: &[u8]) -> Result<(), Failure> {
        let LinkedHandlers(linker) = self;
        let ProcedureName {
            library, function, ..
        } = ProcedureName::parse(procedure)?;
        let linked = linker.find(library, None)?;

        linked.check_callable(function)?;
        check_trigger(procedure, linked.declaration(function), trigger)
    }
}
