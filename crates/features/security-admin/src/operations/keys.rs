//! Certificates, keys and erasures.

use cirrus_auth::{Action, Resource};
use cirrus_gateway::{Audience, Authorizer, Need};
use cirrus_proto::internal::v1::Caller;
use cirrus_proto::{Failure, Reason, v1};

use crate::Security;

cirrus_gateway::handlers! {
    for security: Security;

    v1::GetSecurityStatusRequest => one, Need::LocalRightToLook(Action::Cluster),
        |_, context, _| {
            security.peers().status_when(0, context.deadline, |_| true).await
        };
    v1::InviteNodeRequest => one, Need::Right(Action::Access),
        |gateway, context, request| {
            let description = format!("invite node {}", request.node_id);
            note(&gateway.authorizer, &context.caller, &description)?;
            security.certificates.invite_node(request, context.deadline).await
        };
    v1::EnrollRequest => one, Need::Nothing,
        |gateway, context, request| {
            if context.audience == Audience::Public {
                let problem = "a node cannot enroll through the public port; use the gRPC port";
                return Err(Failure::new(Reason::PermissionDenied, problem));
            }
            let certificates = &security.certificates;
            let enrolled = certificates.enroll(request, context.deadline).await;
            let (node_id, issued) = enrolled.inspect_err(|failure: &Failure| {
                gateway.authorizer.rights().note_refused(&context.caller, context.method, failure)
            })?;
            note(&gateway.authorizer, &Caller::node(node_id), "use an invitation")?;
            Ok(v1::EnrollResponse { certificate: Some(issued) })
        };
    v1::IssueCertificateRequest => one, Need::Right(Action::Access),
        |gateway, context, request| {
            let description = format!("a certificate for {}", request.account);
            note(&gateway.authorizer, &context.caller, &description)?;
            let issued = security.certificates.issue_certificate(request)?;
            Ok(v1::IssueCertificateResponse { certificate: Some(issued) })
        };
    v1::RotateAuthorityRequest => one, Need::Right(Action::Access),
        |_, context, request| {
            security.certificates.rotate_authority(request, context.deadline).await
        };
    v1::RotateClusterKeysRequest => one, Need::Right(Action::Access),
        |_, _, _| security.key_rings().rotate_cluster_keys().await;
    v1::ConfirmSavedKeyRequest => one, Need::Right(Action::Access),
        |_, context, request| {
            security.key_rings().confirm_saved_key(request, context.deadline).await
        };
    v1::ForgetClusterKeyRequest => one, Need::Right(Action::Access),
        |_, context, request| {
            security.key_rings().forget_cluster_key(request, context.deadline).await
        };
    v1::EraseUsersRequest => one, Need::Right(Action::Access),
        |gateway, context, request| {
            for user in &request.users {
                let description = format!("erase user {}", String::from_utf8_lossy(user));
                note(&gateway.authorizer, &context.caller, &description)?;
            }
            // In a task of its own, so that the users' names are deleted even if the client leaves.
            let erasure = security.erasure().clone();
            let erasing = tokio::spawn(async move { erasure.erase_users(request).await });
            erasing.await?
        };
}

/// Records in the audit log what exactly a request does, by checking its right again under this
/// description. The first check has recorded only the method.
fn note(authorizer: &Authorizer, caller: &Caller, description: &str) -> Result<(), Failure> {
    authorizer.rights().check(caller, |check| {
        check(Action::Access, Resource::Request(description))
    })
}
