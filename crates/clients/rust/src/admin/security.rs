//! Roles, tokens, certificates, keys and the audit log.

use std::time::Duration;

use cirrus_proto::v1;
use tonic::Request;

use super::Admin;
use crate::ClientError;
use crate::raw::streams::next_in_time;
use crate::transport::attempt::{open_stream, within};
use crate::transport::policy::AttemptError;

/// A node that follows its audit log shows every second that it is alive.
const AUDIT_SILENCE_MAX: Duration = Duration::from_secs(5);

impl Admin<'_> {
    /// Returns the roles, accounts and quotas.
    pub async fn get_access(
        self,
        request: v1::GetAccessRequest,
    ) -> Result<v1::GetAccessResponse, ClientError> {
        self.raw.send(request).await
    }

    /// Changes a role, an account or a quota.
    pub async fn change_access(
        self,
        request: v1::ChangeAccessRequest,
    ) -> Result<v1::ChangeAccessResponse, ClientError> {
        self.raw.send(request).await
    }

    /// Returns a token with at most this client's rights.
    pub async fn create_token(
        self,
        request: v1::CreateTokenRequest,
    ) -> Result<v1::CreateTokenResponse, ClientError> {
        self.raw.send(request).await
    }

    /// Returns whether an action would be allowed, and which rule decides that.
    pub async fn test_access(
        self,
        request: v1::TestAccessRequest,
    ) -> Result<v1::TestAccessResponse, ClientError> {
        self.raw.send(request).await
    }

    /// Returns what users take.
    pub async fn get_usage(
        self,
        request: v1::GetUsageRequest,
    ) -> Result<v1::GetUsageResponse, ClientError> {
        self.raw.send(request).await
    }

    /// Returns each node's certificate and key ring.
    pub async fn get_security_status(
        self,
        request: v1::GetSecurityStatusRequest,
    ) -> Result<v1::GetSecurityStatusResponse, ClientError> {
        self.raw.send(request).await
    }

    /// Returns an invitation for a node.
    pub async fn invite_node(
        self,
        request: v1::InviteNodeRequest,
    ) -> Result<v1::InviteNodeResponse, ClientError> {
        self.raw.send(request).await
    }

    /// Returns a certificate for an account.
    pub async fn issue_certificate(
        self,
        request: v1::IssueCertificateRequest,
    ) -> Result<v1::IssuedCertificate, ClientError> {
        let answer = self.raw.send(request).await?;
        Ok(answer.certificate.unwrap_or_default())
    }

    /// Begins or finishes the change to a new authority.
    pub async fn rotate_authority(
        self,
        request: v1::RotateAuthorityRequest,
    ) -> Result<v1::GetSecurityStatusResponse, ClientError> {
        Ok(self.raw.send(request).await?.status.unwrap_or_default())
    }

    /// Makes the nodes wrap their key rings under new keys.
    pub async fn rotate_cluster_keys(
        self,
        request: v1::RotateClusterKeysRequest,
    ) -> Result<v1::GetSecurityStatusResponse, ClientError> {
        Ok(self.raw.send(request).await?.status.unwrap_or_default())
    }

    /// Records that a copy of a current cluster key is in a safe place.
    pub async fn confirm_saved_key(
        self,
        request: v1::ConfirmSavedKeyRequest,
    ) -> Result<(), ClientError> {
        self.raw.send(request).await.map(drop)
    }

    /// Removes an abandoned cluster key from the status. The caller must have destroyed it.
    pub async fn forget_cluster_key(
        self,
        request: v1::ForgetClusterKeyRequest,
    ) -> Result<v1::GetSecurityStatusResponse, ClientError> {
        Ok(self.raw.send(request).await?.status.unwrap_or_default())
    }

    /// Destroys users' keys, and with them their data.
    pub async fn erase_users(
        self,
        request: v1::EraseUsersRequest,
    ) -> Result<v1::EraseUsersResponse, ClientError> {
        self.raw.send(request).await
    }

    /// Passes the audit events of one node to `received`, until the stream ends. The events that
    /// the node has in memory come first, and an empty list marks their end.
    pub async fn follow_audit(
        self,
        address: &str,
        request: v1::FollowAuditRequest,
        mut received: impl AsyncFnMut(Vec<v1::AuditEvent>),
    ) -> Result<(), ClientError> {
        let node = self.raw.router().node(address);
        let broken = |cause: AttemptError| cause.into_error(address, false);

        let limit = self.raw.timeout();
        let opening = open_stream(&node, limit, Request::new(request));
        let mut messages = within(limit, opening).await.map_err(broken)?;

        loop {
            let message = next_in_time(&mut messages, AUDIT_SILENCE_MAX).await;
            match message.map_err(broken)? {
                Some(v1::FollowAuditResponse { events }) => received(events).await,
                None => return Ok(()),
            }
        }
    }
}
