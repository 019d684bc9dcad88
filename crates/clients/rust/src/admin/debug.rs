//! Requests about one node's log and diagnostics. They work without a quorum.

use cirrus_proto::v1;

use super::Admin;
use crate::ClientError;
use crate::transport::attempt::{AttemptLimits, attempt};
use crate::transport::request::UnaryRequest;

impl Admin<'_> {
    /// Returns the filter of a node's log. Makes one attempt, through the node at `address`.
    pub async fn get_log_filter(
        self,
        address: &str,
        request: v1::GetLogFilterRequest,
    ) -> Result<v1::GetLogFilterResponse, ClientError> {
        self.send_once(address, request).await
    }

    /// Overrides the filter of a node's log. Makes one attempt, through the node at `address`.
    pub async fn set_log_filter(
        self,
        address: &str,
        request: v1::SetLogFilterRequest,
    ) -> Result<v1::SetLogFilterResponse, ClientError> {
        self.send_once(address, request).await
    }

    /// Returns a node's part of a debug bundle. Makes one attempt, through the node at `address`.
    pub async fn get_diagnostics(
        self,
        address: &str,
        request: v1::GetDiagnosticsRequest,
    ) -> Result<v1::GetDiagnosticsResponse, ClientError> {
        self.send_once(address, request).await
    }

    pub(super) async fn send_once<R: UnaryRequest>(
        self,
        address: &str,
        request: R,
    ) -> Result<R::Response, ClientError> {
        let node = self.raw.router().node(address);
        match attempt(&node, &request, AttemptLimits::fixed(self.raw.timeout())).await {
            Ok(answer) => Ok(answer.message),
            Err(cause) => {
                let outcome_unknown = request.is_idempotent_write() && cause.outcome_unknown();
                Err(cause.into_error(address, outcome_unknown))
            }
        }
    }
}
