//! Implements the service `Access`.

use std::sync::Arc;

use cirrus_access::changes::no_account;
use cirrus_access::{Action, Policy, Resource, needs, token};
use cirrus_cluster::Routed;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::Caller;
use cirrus_proto::v1::access_server::Access;
use cirrus_proto::v1::test_access_request::Subject;
use cirrus_proto::v1::{self, Account, CallRequest, FollowAuditRequest, FollowAuditResponse};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::{AuditLog, caller_of};
use crate::edge::{Arrival, Edge};
use crate::handlers::handlers;

/// Serves roles, accounts, tokens, quotas and the audit log.
pub(crate) struct AccessService {
    edge: Arc<Edge>,
    audit: Arc<AuditLog>,
    rpcs: Rpcs,
}

handlers! {
    Access for AccessService {
        type FollowAuditStream = ReceiverStream<Result<FollowAuditResponse, Status>>;

        async fn follow_audit(&self, request: Request<FollowAuditRequest>) -> Result<Response<Self::FollowAuditStream>, Status> {
            Ok(Response::new(self.audit.follow(caller_of(request.extensions()), request.into_inner())?))
        }
    }

    get_access GetAccess(v1::GetAccessRequest) -> v1::GetAccessResponse: describe;
    change_access ChangeAccess(v1::ChangeAccessRequest) -> v1::ChangeAccessResponse: change;
    create_token CreateToken(v1::CreateTokenRequest) -> v1::CreateTokenResponse: sign;
    test_access TestAccess(v1::TestAccessRequest) -> v1::TestAccessResponse: explain;
    get_usage GetUsage(v1::GetUsageRequest) -> v1::GetUsageResponse: node.security.usage;
}

impl AccessService {
    pub(crate) fn new(edge: Arc<Edge>, audit: Arc<AuditLog>) -> Self {
        AccessService { edge, audit, rpcs: Rpcs::new() }
    }

    async fn describe(
        &self,
        arrival: Arrival,
        _: v1::GetAccessRequest,
    ) -> Result<Routed<v1::GetAccessResponse>, Failure> {
        self.edge.node.security().records().learn_rights(arrival.deadline).await?;
        let policy = self.edge.gate.rights().policy();
        let accounts = policy.stored().accounts.iter().map(|(name, account)| Account {
            name: name.clone(),
            roles: account.roles.clone(),
            has_password: !account.password_hash.is_empty(),
        });
        Ok(Routed::anywhere(v1::GetAccessResponse {
            roles: policy.roles(),
            accounts: accounts.collect(),
            libraries: policy.stored().libraries.values().cloned().collect(),
            quotas: policy.stored().quotas.clone(),
            enforced: policy.is_enforced(),
        }))
    }

    async fn change(
        &self,
        arrival: Arrival,
        request: v1::ChangeAccessRequest,
    ) -> Result<Routed<v1::ChangeAccessResponse>, Failure> {
        let change = request.change.ok_or_else(|| Failure::invalid_field("change", "one must be set"))?;
        self.edge
            .node
            .security()
            .access()
            .change_access(&arrival.caller, change, arrival.deadline)
            .await
            .map(Routed::anywhere)
    }

    /// Returns another account as a caller, if the caller may act for it.
    async fn impersonate(&self, arrival: &Arrival, name: &str, purpose: &str) -> Result<Caller, Failure> {
        let gate = &self.edge.gate;
        gate.check_with_latest(&arrival.caller, Action::Access, Resource::Request(&format!("{purpose} for {name}")))
            .await?;
        let epoch = gate.rights().policy().account(name.as_bytes()).ok_or_else(|| no_account(name))?.epoch;
        Ok(Caller { epoch, ..Caller::account(name) })
    }

    async fn sign(
        &self,
        arrival: Arrival,
        request: v1::CreateTokenRequest,
    ) -> Result<Routed<v1::CreateTokenResponse>, Failure> {
        let (node, policy) = (&self.edge.node, self.edge.gate.rights().policy());
        let mut parent = match request.account.as_str() {
            "" => arrival.caller.clone(),
            name => self.impersonate(&arrival, name, "a token").await?,
        };
        // A certificate from another authority has no epoch, but its tokens must be revocable with the account.
        if parent.epoch == 0 && parent.kind() == cirrus_proto::internal::v1::CallerKind::Account {
            parent.epoch = policy.account(&parent.name).map_or(0, |account| account.epoch);
        }
        let id = rand::random::<u64>().max(1);
        let caller = token::derive(&parent, &request, id, node.cluster().now_ms())?;
        if let Some(role) =
            request.only_roles.iter().find(|role| !self.edge.gate.rights().policy().roles_of(&parent).contains(role))
        {
            return Err(Failure::invalid_field(
                "only_roles",
                format!("{} does not have the role {:?}", parent.label(), format!("{role:.64}")),
            ));
        }
        let token = token::sign(&node.security().access().signing_key(arrival.deadline).await?, &caller);
        Ok(Routed::anywhere(v1::CreateTokenResponse { token, id, expires_at_ms: caller.expires_at_ms }))
    }

    async fn explain(
        &self,
        arrival: Arrival,
        request: v1::TestAccessRequest,
    ) -> Result<Routed<v1::TestAccessResponse>, Failure> {
        let subject = match &request.subject {
            None => arrival.caller.clone(),
            Some(Subject::Token(text)) => self.edge.gate.verify_token(text.trim())?,
            Some(Subject::Account(name)) => self.impersonate(&arrival, name, "a test").await?,
        };
        let policy = self.edge.gate.rights().policy();
        let (allowed, rule) = match policy.check_caller(&subject, || self.edge.node.cluster().now_ms()) {
            Err(failure) => (false, failure.message),
            Ok(()) if request.action.is_empty() => (true, String::new()),
            Ok(()) => self.decide(&policy, &subject, &request)?,
        };
        Ok(Routed::anywhere(v1::TestAccessResponse {
            caller: subject.label(),
            roles: policy.roles_of(&subject).to_vec(),
            expires_at_ms: subject.expires_at_ms,
            token_id: subject.token_ids.last().copied().unwrap_or(0),
            allowed,
            rule,
            only_user: subject.only_user,
            read_only: subject.read_only,
            only_roles: subject.only_roles,
        }))
    }

    fn decide(
        &self,
        policy: &Policy,
        subject: &Caller,
        request: &v1::TestAccessRequest,
    ) -> Result<(bool, String), Failure> {
        let action = Action::parse(&request.action).map_err(|problem| Failure::invalid_field("action", problem))?;
        let resource = match &request.prefix {
            _ if action.is_administration() => Resource::Request(""),
            _ if request.database.is_some() && action != Action::Call => needs::database(request.database.as_ref())?,
            Some(prefix) if action == Action::Read => Resource::Prefix(prefix),
            _ if request.key.is_empty() => return Err(Failure::invalid_field("key", "must be set")),
            _ if action == Action::Call => {
                let call = CallRequest {
                    procedure: request.procedure.clone(),
                    key: request.key.clone(),
                    ..Default::default()
                };
                cirrus_proto::name::ProcedureName::parse(&call.procedure)?;
                let read_only = self.edge.node.evaluators().is_read_only(&call);
                Resource::Call { procedure: &request.procedure, key: &request.key, read_only }
            }
            _ => Resource::Key(&request.key),
        };
        let decision = policy.decide(subject, action, &resource);
        Ok((decision.allowed, decision.to_string()))
    }
}
