//! Lets a library's tests run under roles.

use std::sync::Arc;

use cirrus_auth::{Policy, changes, needs};
use cirrus_lua::{CallScope, TestRoles};
use cirrus_proto::internal::v1::{Caller, StoredAccess};
use cirrus_proto::v1::{CallRequest, LibraryRoles, ProcedureDeclaration, Role};
use cirrus_proto::{Failure, Principal};

use super::library_scope::{LibraryScope, users_of};

/// Returns the rights of a secure cluster that has these roles, and gives them to these libraries.
///
/// # Errors
/// INTERNAL for a rule that cannot be read.
pub fn test_roles(
    roles: &[Role],
    libraries: &[LibraryRoles],
) -> Result<Arc<dyn TestRoles>, Failure> {
    let mut access = StoredAccess::default();
    for role in roles {
        access.roles.insert(role.name.clone(), role.clone());
    }
    for library in libraries.iter().filter(|library| !library.roles.is_empty()) {
        access
            .libraries
            .insert(library.library.clone(), library.clone());
    }

    // Rights are only checked once there is an administrator.
    changes::add_first_administrator(&mut access);
    let policy = Policy::new(access)?;
    Ok(Arc::new(FixedRoles { policy }))
}

struct FixedRoles {
    policy: Policy,
}

impl FixedRoles {
    fn check_caller(
        &self,
        caller: &Caller,
        request: &CallRequest,
        declaration: Option<&ProcedureDeclaration>,
    ) -> Result<(), Failure> {
        let caller = Caller {
            is_guest: declaration.is_some_and(|declaration| declaration.shared),
            ..caller.clone()
        };
        let is_read_only = declaration.is_some_and(|declaration| declaration.read_only);

        needs::of_call(request, is_read_only, &mut |action, resource| {
            let decision = self.policy.decide(&caller, action, &resource);
            if decision.allowed {
                return Ok(());
            }
            Err(decision.refusal(&caller.label(), action, &resource))
        })
    }
}

impl TestRoles for FixedRoles {
    fn admit<'a>(
        &'a self,
        principal: Principal<'_>,
        request: &'a CallRequest,
        library: &'a str,
        declaration: Option<&'a ProcedureDeclaration>,
    ) -> Result<Box<dyn CallScope + 'a>, Failure> {
        if let Principal::Client(caller) = principal
            && !caller.roles.is_empty()
        {
            self.check_caller(caller, request, declaration)?;
        }

        Ok(Box::new(LibraryScope {
            rights: None,
            policy: &self.policy,
            library,
            declaration,
            users: users_of(request),
        }))
    }
}
