//! Deletes a range of keys, step by step.

use cirrus_proto::counted;
use cirrus_proto::v1::DeleteRangeRequest;

use crate::raw::RawClient;
use crate::{ClientError, Result};

/// The deletion of [`Client::delete_range`](crate::Client::delete_range) and
/// [`Client::delete_prefix`](crate::Client::delete_prefix).
///
/// Each step is atomic, and has its own request id and timeout. The whole deletion is not atomic:
/// a key that is written meanwhile may remain.
#[must_use = "nothing is deleted until `run` or `step` is awaited"]
pub struct DeleteRange {
    client: RawClient,
    /// `None` after the last step.
    next_step: Option<DeleteRangeRequest>,
    deleted: u64,
}

impl RawClient {
    /// Repeats a request with each response's cursor. The request's own id, if any, is used only
    /// for the first step.
    pub fn delete_range(&self, request: DeleteRangeRequest) -> DeleteRange {
        DeleteRange::new(self.clone(), Some(request))
    }
}

impl DeleteRange {
    pub(crate) fn new(client: RawClient, first_step: Option<DeleteRangeRequest>) -> DeleteRange {
        DeleteRange {
            client,
            next_step: first_step,
            deleted: 0,
        }
    }

    /// Confirms an empty prefix, or a range that lacks a bound. Both are refused otherwise.
    pub fn all(mut self) -> DeleteRange {
        if let Some(request) = &mut self.next_step {
            request.all = true;
        }
        self
    }

    /// Deletes all remaining keys, and returns how many keys all steps have deleted.
    pub async fn run(mut self) -> Result<u64> {
        while self.step().await?.is_some() {}
        Ok(self.deleted)
    }

    /// Deletes the next keys, and returns how many keys are gone so far. Returns `None` after the
    /// last step. After an error, a later call continues; the total then lacks the keys of a step
    /// whose outcome was unknown.
    pub async fn step(&mut self) -> Result<Option<u64>> {
        let Some(request) = self.next_step.clone() else {
            return Ok(None);
        };
        let outcome = self.client.send(request.clone()).await;
        let response = outcome.map_err(|error| self.with_progress(error))?;

        self.deleted += response.deleted;
        let has_more = !response.cursor.is_empty();
        self.next_step = has_more.then_some(DeleteRangeRequest {
            cursor: response.cursor,
            request_id: None,
            ..request
        });
        Ok(Some(self.deleted))
    }

    /// Without this, the error of one step would suggest that nothing was deleted.
    fn with_progress(&self, mut error: ClientError) -> ClientError {
        if self.deleted > 0 {
            error.message += &format!(
                "; earlier steps have deleted {}, so repeat the deletion to finish it",
                counted(self.deleted, "key")
            );
        }
        error
    }
}
