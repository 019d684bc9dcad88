//! Procedure libraries, their schedules, and their running calls.

use bytes::Bytes;
use cirrus_proto::feature_level::SAFE_DEFAULTS;
use cirrus_proto::v1::{
    DeleteLibraryRequest, DeleteScheduleRequest, DeleteScheduleResponse, FollowLogsRequest,
    GetLibraryRequest, GetLibraryResponse, KillCallRequest, Library, LibraryLimits,
    ListCallErrorsRequest, ListCallErrorsResponse, ListLibrariesRequest, ListLibrariesResponse,
    ListLibraryVersionsRequest, ListLibraryVersionsResponse, ListRunningCallsRequest,
    ListRunningCallsResponse, ListSchedulesRequest, ListSchedulesResponse,
    ScheduleProcedureRequest, ScheduleProcedureResponse, SetLibraryLimitsRequest,
    UploadLibraryRequest, UploadLibraryResponse,
};
use tonic::Code;

use super::{Admin, Logs};
use crate::ClientError;

impl Admin<'_> {
    /// Stores source code as the next version of the library `name`, and activates it.
    pub async fn upload_library(
        self,
        name: impl Into<String>,
        source: impl Into<Bytes>,
    ) -> Result<Library, ClientError> {
        let request = UploadLibraryRequest {
            name: name.into(),
            source: source.into(),
            ..Default::default()
        };
        let answer = self.upload_library_with(request).await?;
        answer.library.ok_or_else(|| {
            ClientError::new(
                Code::Internal,
                "the response has no library; this is a bug in Cirrus, please report it",
            )
        })
    }

    /// Stores source code as the next version of a library, with the options of the request.
    pub async fn upload_library_with(
        self,
        request: UploadLibraryRequest,
    ) -> Result<UploadLibraryResponse, ClientError> {
        // A node of version 0.4 would store an import's versions, but not release the right one.
        if request.version != 0 && (request.stage_only || request.source.is_empty()) {
            self.raw.router().check_has_level(SAFE_DEFAULTS).await?;
        }
        self.raw.send(request).await
    }

    /// Makes a stored version the active one or, with a `canary_percent` above 0, the canary.
    /// `author` is stored with the release, and has at most 128 bytes.
    pub async fn release_stored_version(
        self,
        name: impl Into<String>,
        version: u32,
        canary_percent: u32,
        author: &str,
    ) -> Result<UploadLibraryResponse, ClientError> {
        let request = UploadLibraryRequest {
            name: name.into(),
            version,
            canary_percent,
            uploaded_by: author.to_owned(),
            ..Default::default()
        };
        self.upload_library_with(request).await
    }

    /// Changes the limits on a library's calls on each node. Limits that the request omits stay the
    /// same. Returns the new limits.
    pub async fn set_library_limits(
        self,
        request: SetLibraryLimitsRequest,
    ) -> Result<LibraryLimits, ClientError> {
        let answer = self.raw.send(request).await?;
        answer.limits.ok_or_else(|| {
            ClientError::new(
                Code::Internal,
                "the response has no limits; this is a bug in Cirrus, please report it",
            )
        })
    }

    /// Returns every version of a library, and the history of its activations.
    pub async fn list_library_versions(
        self,
        name: impl Into<String>,
    ) -> Result<ListLibraryVersionsResponse, ClientError> {
        self.raw
            .send(ListLibraryVersionsRequest { name: name.into() })
            .await
    }

    /// Returns all libraries, sorted by name.
    pub async fn list_libraries(self) -> Result<Vec<Library>, ClientError> {
        Ok(self.list_libraries_with_limits().await?.libraries)
    }

    /// Returns all libraries, sorted by name, and the limits that were set for their calls.
    pub async fn list_libraries_with_limits(self) -> Result<ListLibrariesResponse, ClientError> {
        self.raw.send(ListLibrariesRequest {}).await
    }

    /// Returns a version of a library with its source. Version 0 means the active one.
    pub async fn get_library(
        self,
        name: impl Into<String>,
        version: u64,
    ) -> Result<GetLibraryResponse, ClientError> {
        self.raw
            .send(GetLibraryRequest {
                name: name.into(),
                version,
            })
            .await
    }

    /// Removes a version of a library, or the whole library if `version` is 0. Returns false if it
    /// did not exist.
    pub async fn delete_library(
        self,
        name: impl Into<String>,
        version: u64,
    ) -> Result<bool, ClientError> {
        let request = DeleteLibraryRequest {
            name: name.into(),
            version,
            request_id: None,
        };
        Ok(self.raw.send(request).await?.deleted)
    }

    /// Returns the calls that are running now on all nodes.
    pub async fn list_running_calls(self) -> Result<ListRunningCallsResponse, ClientError> {
        self.raw.send(ListRunningCallsRequest {}).await
    }

    /// Returns the failed calls that the nodes remember, grouped by their causes: those of one
    /// library, or of all if its name is empty. The answer names the nodes that it lacks.
    pub async fn list_call_errors(
        self,
        library: &str,
    ) -> Result<ListCallErrorsResponse, ClientError> {
        let library = library.to_owned();
        self.raw.send(ListCallErrorsRequest { library }).await
    }

    /// Kills a call from [`Admin::list_running_calls`]. Returns false if it had already ended.
    ///
    /// # Errors
    /// `KILL_UNCERTAIN` if the request may go on, or if the kill got no answer and its retry found
    /// nothing to end.
    pub async fn kill_call(self, call_id: impl Into<String>) -> Result<bool, ClientError> {
        let request = KillCallRequest {
            call_id: call_id.into(),
        };
        Ok(self.raw.send(request).await?.killed)
    }

    /// Creates a schedule that calls a procedure periodically. Creating the same schedule again
    /// changes nothing.
    pub async fn schedule_procedure(
        self,
        request: ScheduleProcedureRequest,
    ) -> Result<ScheduleProcedureResponse, ClientError> {
        self.raw.send(request).await
    }

    /// Reads the log lines of procedures on all nodes. This client's timeout only limits the search
    /// for a node that serves the stream, not the stream itself.
    pub fn follow_logs(self, request: FollowLogsRequest) -> Logs {
        Logs::new(self.raw.clone(), request)
    }

    /// Returns every schedule, with the time of its next run and the result of its last one.
    pub async fn list_schedules(self) -> Result<ListSchedulesResponse, ClientError> {
        self.raw.send(ListSchedulesRequest {}).await
    }

    /// Ends a schedule. Once this has returned, the schedule does not run again.
    pub async fn delete_schedule(
        self,
        name: impl Into<String>,
    ) -> Result<DeleteScheduleResponse, ClientError> {
        self.raw
            .send(DeleteScheduleRequest {
                name: name.into(),
                request_id: None,
            })
            .await
    }
}
