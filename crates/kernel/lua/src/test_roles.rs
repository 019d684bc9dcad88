//! The interface through which a library's tests run under roles. `cirrus-evaluator` implements it,
//! with the code that decides in a cluster.

use cirrus_kv::KeyScope;
use cirrus_proto::v1::{CallRequest, ProcedureDeclaration};
use cirrus_proto::{Failure, Principal};

/// The roles of a cluster that checks rights, for tests that run without one.
pub trait TestRoles {
    /// Returns what a call of this library may do. Fails with PERMISSION_DENIED if its caller has
    /// roles, and these do not allow the call.
    fn admit<'a>(
        &'a self,
        principal: Principal<'_>,
        request: &'a CallRequest,
        library: &'a str,
        declaration: Option<&'a ProcedureDeclaration>,
    ) -> Result<Box<dyn CallScope + 'a>, Failure>;
}

/// What a running call may do.
pub trait CallScope: KeyScope {
    /// Checks that the call may set a timer or send a message that runs `procedure` on `key`.
    fn check_handler(&self, procedure: &str, key: &[u8]) -> Result<(), Failure>;
}
