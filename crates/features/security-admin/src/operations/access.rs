//! Roles, accounts, tokens, quotas and the audit log.

use cirrus_auth::changes::{self, no_account};
use cirrus_auth::{Action, AuditLevel, Policy, Resource, SCRIPT_PROCEDURE, needs, token};
use cirrus_gateway::{Gateway, Need, PendingOutcome, RequestContext, charge_own_user, messages_of};
use cirrus_proto::internal::v1::{Caller, CallerKind};
use cirrus_proto::v1::change_access_request::Change;
use cirrus_proto::v1::test_access_request::Subject;
use cirrus_proto::v1::{self, Account, CallRequest};
use cirrus_proto::{Failure, Reason, refused};
use tokio::sync::mpsc;

use super::Service;
use crate::Security;

cirrus_gateway::handlers! {
    for service: Service;

    v1::GetAccessRequest => one, Need::RightToLook(Action::Access),
        |gateway, context, _| describe(&service.security, gateway, context).await;
    v1::ChangeAccessRequest => one, Need::Right(Action::Access),
        |gateway, context, request| {
            let Some(change) = request.change else {
                return Err(Failure::invalid_field(
                    "change",
                    "must be set to one of set_role, delete_role, set_account, delete_account, \
                     revoke_account, revoke_token, set_library and set_quota",
                ));
            };
            check_keeps_roles_of_jwts(gateway, &change)?;
            change_access(&service.security, gateway, context, change).await
        };
    v1::CreateTokenRequest => one, Need::Credentials,
        |gateway, context, request| {
            charge_own_user(gateway.evaluators(), context).await?;
            sign(&service.security, gateway, context, request).await
        };
    v1::TestAccessRequest => one, Need::Credentials,
        |gateway, context, request| {
            charge_own_user(gateway.evaluators(), context).await?;
            explain(gateway, context, request).await
        };
    v1::FollowAuditRequest => stream, Need::LocalRight(Action::Audit),
        |gateway, context, request| {
            let permit = service.audit_subscribers.try_acquire(context.tenant)?;
            let (messages, stream) = mpsc::channel(1);
            let audit = service.audit.clone();
            let stopping = gateway.stopping.clone();
            let caller = context.caller.clone();
            tokio::spawn(async move {
                let outcome = stopping.or(audit.follow(&caller, request, &messages)).await;
                drop(permit);
                if let Err(failure) = outcome {
                    // If this fails, the client has left and needs no answer.
                    drop(messages.send(Err(failure)).await);
                }
            });
            Ok(messages_of(stream))
        };
    v1::GetUsageRequest => one, Need::RightToLook(Action::Cluster),
        |_, context, request| {
            service.security.peers().get_usage(request, context.deadline).await
        };
}

/// Makes a change. The audit log gets its description, also with a failure.
async fn change_access(
    security: &Security,
    gateway: &Gateway,
    context: &RequestContext,
    change: Change,
) -> Result<v1::ChangeAccessResponse, Failure> {
    let caller = &context.caller;
    let evaluators = gateway.evaluators();
    let description = changes::describe(&change);
    let mut pending = PendingOutcome::new(evaluators, caller, Action::Access, description);

    let access = security.access();
    let outcome = access.change_access(caller, change, context.deadline).await;
    pending.end(outcome.as_ref().err());
    outcome
}

/// Refuses to delete a role that `jwt.roles` names. The catalog does not know that it is in use.
pub fn check_keeps_roles_of_jwts(gateway: &Gateway, change: &Change) -> Result<(), Failure> {
    if let Change::DeleteRole(name) = change
        && gateway.roles_of_all_jwts().contains(name)
    {
        let problem = format!(
            "the setting jwt.roles still gives the role {name} to all JWTs; remove the role from \
             that setting first"
        );
        return Err(refused(problem));
    }
    Ok(())
}

/// Returns the roles, accounts and quotas, with all changes that have been acknowledged.
async fn describe(
    security: &Security,
    gateway: &Gateway,
    context: &RequestContext,
) -> Result<v1::GetAccessResponse, Failure> {
    security.records().learn_rights(context.deadline).await?;

    let policy = gateway.authorizer.rights().policy();
    let accounts = policy
        .stored()
        .accounts
        .iter()
        .map(|(name, account)| Account {
            name: name.clone(),
            roles: account.roles.clone(),
            has_password: !account.password_hash.is_empty(),
        });
    Ok(v1::GetAccessResponse {
        roles: policy.roles(),
        accounts: accounts.collect(),
        libraries: policy.stored().libraries.values().cloned().collect(),
        quotas: policy.stored().quotas.clone(),
        enforced: policy.is_enforced(),
    })
}

/// Returns a `Caller` for the account `name`, after checking that the request's caller has the
/// right to manage access. `purpose` describes the request in the audit log.
async fn impersonate(
    gateway: &Gateway,
    context: &RequestContext,
    name: &str,
    purpose: &str,
) -> Result<Caller, Failure> {
    let authorizer = &gateway.authorizer;
    authorizer
        .check_with_latest(
            &context.caller,
            Action::Access,
            Resource::Request(&format!("{purpose} for {name}")),
        )
        .await?;

    let epoch = authorizer
        .rights()
        .policy()
        .account(name.as_bytes())
        .ok_or_else(|| no_account(name))?
        .epoch;
    Ok(Caller {
        epoch,
        ..Caller::account(name)
    })
}

/// Creates a token for the caller, or for the account that the request names.
async fn sign(
    security: &Security,
    gateway: &Gateway,
    context: &RequestContext,
    request: v1::CreateTokenRequest,
) -> Result<v1::CreateTokenResponse, Failure> {
    let policy = gateway.authorizer.rights().policy();
    check_names_holder(gateway, context, &request)?;
    let mut parent = match request.account.as_str() {
        "" => context.caller.clone(),
        name => impersonate(gateway, context, name, "a token").await?,
    };
    // A certificate from another authority has no epoch, but its tokens must be revocable with the
    // account.
    if parent.epoch == 0 && parent.kind() == CallerKind::Account {
        parent.epoch = policy
            .account(&parent.name)
            .map_or(0, |account| account.epoch);
    }

    // 0 stands for no token.
    let id = rand::random::<u64>().max(1);
    let caller = token::derive(&parent, &request, id, gateway.now_ms())?;
    check_roles(gateway, &parent, &request.only_roles)?;
    if request.account.is_empty()
        && let Some(user) = &request.only_user
    {
        check_only_user(&policy, &parent, user)?;
    }

    let key = security.access().signing_key(context.deadline).await?;
    let token = token::sign(&key, &caller);

    let user = if caller.only_user.is_empty() {
        String::new()
    } else {
        format!(" for user {}", caller.only_user.escape_ascii())
    };
    let description = format!("token {id:016x} of {}{user}", caller.label());
    gateway.authorizer.note(
        AuditLevel::Writes,
        &context.caller,
        "create",
        Resource::Request(&description),
    );
    Ok(v1::CreateTokenResponse {
        token,
        id,
        expires_at_ms: caller.expires_at_ms,
    })
}

/// Checks that a request says whose token it wants, if its caller could get any account's. Protobuf
/// does not send an empty text, so a name that is empty by mistake looks like an omitted one.
fn check_names_holder(
    gateway: &Gateway,
    context: &RequestContext,
    request: &v1::CreateTokenRequest,
) -> Result<(), Failure> {
    let names_account = !request.account.is_empty();
    if names_account && request.for_caller {
        let problem = "cannot be combined with for_caller; set only one of the two fields";
        return Err(Failure::invalid_field("account", problem));
    }
    if names_account || request.for_caller {
        return Ok(());
    }

    let authorizer = &gateway.authorizer;
    if authorizer.allows(&context.caller, Action::Access, context.method) {
        let problem = "is empty; name the account that the token is for, or set for_caller to get \
                       a token with your own administrative permissions";
        return Err(Failure::invalid_field("account", problem));
    }
    Ok(())
}

/// Checks that a token is only restricted to a user whom its parent reaches. That user pays for the
/// token's requests, even for those that are denied.
fn check_only_user(policy: &Policy, parent: &Caller, user: &[u8]) -> Result<(), Failure> {
    if !policy.is_enforced() || policy.reaches_user(parent, user) {
        return Ok(());
    }
    let problem = format!(
        "{} may not create a token for {}: no rule gives the caller access to that user's data; \
         use an account that has this access",
        parent.label(),
        Resource::User(user)
    );
    Err(Failure::new(Reason::PermissionDenied, problem).with("field", "only_user"))
}

/// Checks that a token is only restricted to roles that its parent has.
fn check_roles(gateway: &Gateway, parent: &Caller, roles: &[String]) -> Result<(), Failure> {
    for role in roles {
        let policy = gateway.authorizer.rights().policy();
        if !policy.roles_of(parent).contains(role) {
            let shortened = format!("{role:.64}");
            let problem = format!(
                "{} does not have the role {shortened:?}; a token can only be limited to roles \
                 that its account has",
                parent.label()
            );
            return Err(Failure::invalid_field("only_roles", problem));
        }
    }
    Ok(())
}

/// Describes the request's subject, and says whether and why it may do the request's action.
async fn explain(
    gateway: &Gateway,
    context: &RequestContext,
    request: v1::TestAccessRequest,
) -> Result<v1::TestAccessResponse, Failure> {
    let subject = match &request.subject {
        None => context.caller.clone(),
        Some(Subject::Token(text)) => gateway.verify_token(text.trim()).await?,
        Some(Subject::Account(name)) => impersonate(gateway, context, name, "a test").await?,
    };

    let policy = gateway.authorizer.rights().policy();
    let (allowed, rule) = match policy.check_caller(&subject, || gateway.cluster().now_ms()) {
        Err(failure) => (false, failure.message),
        // Without an action, the request only asks whether the credentials count.
        Ok(()) if request.action.is_empty() => (true, String::new()),
        Ok(()) => decide(gateway, &policy, &subject, &request)?,
    };
    Ok(v1::TestAccessResponse {
        caller: subject.label(),
        roles: policy.roles_of(&subject).to_vec(),
        expires_at_ms: subject.expires_at_ms,
        token_id: subject.token_ids.last().copied().unwrap_or(0),
        allowed,
        rule,
        only_user: subject.only_user,
        read_only: subject.read_only,
        only_roles: subject.only_roles,
    })
}

/// Returns whether the subject may do the request's action, and the rule that says so.
fn decide(
    gateway: &Gateway,
    policy: &Policy,
    subject: &Caller,
    request: &v1::TestAccessRequest,
) -> Result<(bool, String), Failure> {
    let action = Action::parse(&request.action)
        .map_err(|problem| Failure::invalid_field("action", problem))?;
    let resource = resource_of(gateway, action, request)?;
    let guest = match resource {
        Resource::Call { .. } => gateway.evaluators().as_guest(subject, &call_of(request))?,
        _ => None,
    };

    let decision = policy.decide(guest.as_ref().unwrap_or(subject), action, &resource);
    Ok((decision.allowed, decision.to_string()))
}

/// Returns the resource that a test is about. The action determines which fields count.
fn resource_of<'r>(
    gateway: &Gateway,
    action: Action,
    request: &'r v1::TestAccessRequest,
) -> Result<Resource<'r>, Failure> {
    if action.is_administration() {
        return Ok(Resource::Request(""));
    }
    let names_database = request.database.is_some() && action != Action::Call;
    if action.is_implied() || names_database {
        return needs::database(request.database.as_ref());
    }
    if let Some(prefix) = &request.prefix
        && action == Action::Read
    {
        return Ok(Resource::Prefix(prefix));
    }

    if request.key.is_empty() {
        return Err(Failure::invalid_field(
            "key",
            "must be set to the key whose permissions you want to test",
        ));
    }
    if action != Action::Call {
        return Ok(Resource::Key(&request.key));
    }
    if request.procedure == SCRIPT_PROCEDURE {
        return Ok(Resource::Script(&request.key));
    }

    let call = call_of(request);
    cirrus_proto::name::ProcedureName::parse(&call.procedure)?;
    Ok(Resource::Call {
        procedure: &request.procedure,
        key: &request.key,
        read_only: gateway.evaluators().is_read_only(&call)?,
    })
}

fn call_of(request: &v1::TestAccessRequest) -> CallRequest {
    CallRequest {
        procedure: request.procedure.clone(),
        key: request.key.clone(),
        ..Default::default()
    }
}
