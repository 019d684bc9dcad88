//! Certificates, keys and erasures.

use cirrus_auth::{Action, Resource};
use cirrus_proto::internal::v1::Caller;
use cirrus_proto::{Failure, v1};

use crate::authorization::{Authorizer, Need};

operations! {
    "Security/GetSecurityStatus": v1::GetSecurityStatusRequest => one v1::GetSecurityStatusResponse, Need::LocalRightToLook(Action::Cluster),
        |gateway, context, request| gateway.node.security().peers().get_security_status(request, context.deadline).await;
    "Security/InviteNode": v1::InviteNodeRequest => one v1::InviteNodeResponse, Need::Right(Action::Access),
        |gateway, context, request| {
            note(&gateway.authorizer, &context.caller, &format!("invite node {}", request.node_id))?;
            gateway.node.security().certificates().invite_node(request, context.deadline).await
        };
    "Security/Enroll": v1::EnrollRequest => one v1::EnrollResponse, Need::Nothing,
        |gateway, context, request| {
            let enrolled = gateway.node.security().certificates().enroll(request, context.deadline).await;
            let refused = |failure: &Failure| gateway.authorizer.rights().note_refused(&context.caller, context.method, failure);
            let (node_id, issued) = enrolled.inspect_err(refused)?;
            note(&gateway.authorizer, &Caller::node(node_id), "use an invitation")?;
            Ok(v1::EnrollResponse { certificate: Some(issued) })
        };
    "Security/IssueCertificate": v1::IssueCertificateRequest => one v1::IssueCertificateResponse, Need::Right(Action::Access),
        |gateway, context, request| {
            note(&gateway.authorizer, &context.caller, &format!("a certificate for {}", request.account))?;
            Ok(v1::IssueCertificateResponse { certificate: Some(gateway.node.security().certificates().issue_certificate(request)?) })
        };
    "Security/RotateAuthority": v1::RotateAuthorityRequest => one v1::RotateAuthorityResponse, Need::Right(Action::Access),
        |gateway, context, request| gateway.node.security().certificates().rotate_authority(request, context.deadline).await;
    "Security/RotateClusterKeys": v1::RotateClusterKeysRequest => one v1::RotateClusterKeysResponse, Need::Right(Action::Access),
        |gateway, context, request| gateway.node.security().key_rings().rotate_cluster_keys(request, context.deadline).await;
    "Security/ForgetClusterKey": v1::ForgetClusterKeyRequest => one v1::ForgetClusterKeyResponse, Need::Right(Action::Access),
        |gateway, context, request| gateway.node.security().key_rings().forget_cluster_key(request, context.deadline).await;
    "Security/EraseUsers": v1::EraseUsersRequest => one v1::EraseUsersResponse, Need::Right(Action::Access),
        |gateway, context, request| {
            for user in &request.users {
                note(&gateway.authorizer, &context.caller, &format!("erase user {}", String::from_utf8_lossy(user)))?;
            }
            // In a task of its own, so that the users' names are deleted even if the client leaves.
            let erasure = gateway.node.security().erasure().clone();
            tokio::spawn(async move { erasure.erase_users(request).await }).await.map_err(Failure::internal)?
        };
}

/// Records what exactly a request does. The check of its right has recorded only its method.
fn note(authorizer: &Authorizer, caller: &Caller, what: &str) -> Result<(), Failure> {
    authorizer.rights().check(caller, |check| {
        check(Action::Access, Resource::Request(what))
    })
}
