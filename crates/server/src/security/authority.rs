//! Implements the service `Security`.

use std::sync::Arc;

use cirrus_access::{Action, Resource};
use cirrus_cluster::Routed;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::Caller;
use cirrus_proto::v1;
use cirrus_proto::v1::security_server::Security;

use crate::edge::{Arrival, Edge};
use crate::handlers::handlers;

/// Serves certificates and keys.
pub(crate) struct SecurityService {
    edge: Arc<Edge>,
    rpcs: Rpcs,
}

handlers! {
    Security for SecurityService {}

    get_security_status GetSecurityStatus(v1::GetSecurityStatusRequest) -> v1::GetSecurityStatusResponse: node.security.peers;
    invite_node InviteNode(v1::InviteNodeRequest) -> v1::InviteNodeResponse: invite;
    enroll Enroll(v1::EnrollRequest) -> v1::EnrollResponse: redeem;
    issue_certificate IssueCertificate(v1::IssueCertificateRequest) -> v1::IssueCertificateResponse: issue;
    rotate_authority RotateAuthority(v1::RotateAuthorityRequest) -> v1::RotateAuthorityResponse: node.security.certificates;
    rotate_cluster_keys RotateClusterKeys(v1::RotateClusterKeysRequest) -> v1::RotateClusterKeysResponse: node.security.key_rings;
    forget_cluster_key ForgetClusterKey(v1::ForgetClusterKeyRequest) -> v1::ForgetClusterKeyResponse: node.security.key_rings;
    erase_users EraseUsers(v1::EraseUsersRequest) -> v1::EraseUsersResponse: erase;
}

impl SecurityService {
    pub(crate) fn new(edge: Arc<Edge>) -> Self {
        SecurityService { edge, rpcs: Rpcs::new() }
    }

    /// Records what exactly a request does. The gate only knows its method.
    fn note(&self, caller: &Caller, what: &str) -> Result<(), Failure> {
        self.edge.gate.rights().check(caller, |check| check(Action::Access, Resource::Request(what)))
    }

    async fn invite(
        &self,
        arrival: Arrival,
        request: v1::InviteNodeRequest,
    ) -> Result<Routed<v1::InviteNodeResponse>, Failure> {
        self.note(&arrival.caller, &format!("invite node {}", request.node_id))?;
        self.edge.node.security().certificates().invite_node(request, arrival.deadline).await.map(Routed::anywhere)
    }

    async fn redeem(
        &self,
        arrival: Arrival,
        request: v1::EnrollRequest,
    ) -> Result<Routed<v1::EnrollResponse>, Failure> {
        let enrolled = self.edge.node.security().certificates().enroll(request, arrival.deadline).await;
        let refused =
            |failure: &Failure| self.edge.gate.rights().note_refused(&arrival.caller, "Security/Enroll", failure);
        let (node_id, issued) = enrolled.inspect_err(refused)?;
        self.note(&Caller::node(node_id), "use an invitation")?;
        Ok(Routed::anywhere(v1::EnrollResponse { certificate: Some(issued) }))
    }

    async fn issue(
        &self,
        arrival: Arrival,
        request: v1::IssueCertificateRequest,
    ) -> Result<Routed<v1::IssueCertificateResponse>, Failure> {
        self.note(&arrival.caller, &format!("a certificate for {}", request.account))?;
        Ok(Routed::anywhere(v1::IssueCertificateResponse {
            certificate: Some(self.edge.node.security().certificates().issue_certificate(request)?),
        }))
    }

    /// Runs in a task of its own, so that the users' names are deleted even if the client leaves.
    async fn erase(
        &self,
        arrival: Arrival,
        request: v1::EraseUsersRequest,
    ) -> Result<Routed<v1::EraseUsersResponse>, Failure> {
        for user in &request.users {
            self.note(&arrival.caller, &format!("erase user {}", String::from_utf8_lossy(user)))?;
        }
        let node = Arc::clone(&self.edge.node);
        let erasing = tokio::spawn(async move { node.security().erasure().erase_users(request).await });
        erasing.await.map_err(Failure::internal)?.map(Routed::anywhere)
    }
}
