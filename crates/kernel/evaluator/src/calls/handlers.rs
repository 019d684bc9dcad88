//! Checks the handlers that a call names when it sets a timer or sends a message.

use std::any::Any;
use std::fmt;
use std::sync::Arc;

use cirrus_catalog::releases::Candidate;
use cirrus_catalog::{CatalogSnapshot, Runnable};
use cirrus_lua::{CallScope, Handlers, check_trigger};
use cirrus_proto::Failure;
use cirrus_proto::name::ProcedureName;
use cirrus_proto::v1::Trigger;

/// The handlers in this node's catalog, as one running call may use them.
pub(super) struct CatalogHandlers<'a> {
    /// That of the running call.
    pub(super) catalog: &'a Arc<CatalogSnapshot>,
    /// `None` if the cluster checks no rights.
    pub(super) scope: Option<&'a dyn CallScope>,
    /// In a shadow: the release whose libraries replace the active ones.
    pub(super) candidate: Option<&'a Candidate>,
}

impl CatalogHandlers<'_> {
    fn runnable(&self, name: &ProcedureName<'_>, key: &[u8]) -> Result<Arc<Runnable>, Failure> {
        if let Some(candidate) = self.candidate
            && name.version.is_none()
            && candidate.concerns(name.library)
        {
            return candidate.runnable(name.library);
        }

        Ok(self.catalog.clone().runnable(name, key)?.runnable)
    }
}

impl fmt::Debug for CatalogHandlers<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("the handlers in the catalog")
    }
}

impl Handlers for CatalogHandlers<'_> {
    fn catalog(&self) -> Option<&dyn Any> {
        Some(&**self.catalog)
    }

    fn check(&self, trigger: Trigger, procedure: &str, key: &[u8]) -> Result<(), Failure> {
        if let Some(scope) = self.scope {
            scope.check_handler(procedure, key)?;
        }

        let name = ProcedureName::parse(procedure)?;
        let runnable = self.runnable(&name, key)?;
        runnable.check_callable(name.function)?;
        check_trigger(procedure, runnable.declaration(name.function), trigger)
    }
}
