//! Checks the handlers that a call names when it sets a timer or sends a message.

use std::fmt;
use std::time::Duration;

use cirrus_access::{Action, Policy, Resource};
use cirrus_procedures::{Handlers, check_trigger};
use cirrus_proto::internal::v1::Caller;
use cirrus_proto::name::ProcedureName;
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::{CallRequest, Trigger};
use cirrus_proto::{Failure, Reason};

use crate::catalog::{self, CatalogHandle};
use crate::rights::Rights;

/// The handlers in this node's catalog, as one running call may use them.
pub(super) struct CatalogHandlers<'a> {
    pub(super) catalog: &'a CatalogHandle,
    pub(super) rights: &'a Rights,
    pub(super) policy: &'a Policy,
    /// The running call, and its library.
    pub(super) request: &'a CallRequest,
    pub(super) library: &'a str,
}

impl fmt::Debug for CatalogHandlers<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "the handlers for library {}", self.library)
    }
}

impl Handlers for CatalogHandlers<'_> {
    fn check(&self, trigger: Trigger, procedure: &str, key: &[u8]) -> Result<(), Failure> {
        catalog::check_level_has_timers(self.catalog.feature_level())?;
        if self.policy.is_enforced() {
            let keys = [&self.request.key].into_iter().chain(&self.request.more_keys);
            let users: Vec<&[u8]> = keys.map(|key| routing_key(key)).collect();
            let decision = self.policy.decide_for_handler(self.library, &users, procedure, key);
            if !decision.allowed {
                let (who, resource) =
                    (format!("library {}", self.library), Resource::Call { procedure, key, read_only: false });
                self.rights.enforce(&Caller::account(&who), decision, Action::Call, &resource)?;
            }
        }
        let name = ProcedureName::parse(procedure)?;
        // The running call has already waited for the catalog that its shard requires.
        let runnable = self.catalog.runnable(&name, key, 0, Duration::ZERO)?.runnable;
        if !runnable.exports(name.function) {
            let text = format!("library {} exports no function {:?}", name.library, name.function);
            return Err(Failure::new(Reason::FunctionNotFound, text));
        }
        check_trigger(procedure, runnable.declaration(name.function), trigger)
    }
}
