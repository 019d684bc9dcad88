//! Changes procedure libraries. Once a change is acknowledged, every call sees it.
//!
//! An upload, activation, rollback or change of limits is committed to the catalog's log, at some index. Before the change is acknowledged,
//! every data shard commits an entry to its own log that makes later calls require the catalog up to that index. Any leader of the shard
//! applies this entry before it evaluates such a call, and waits until its node's copy of the catalog has caught up. After the
//! acknowledgement, therefore, no node runs an older version, and calls need no extra round trip.

use cirrus_machine::threads;
use tokio::time::Instant;

use bytes::Bytes;
use cirrus_evaluator::catalog::CATALOG_SHARD;
use cirrus_procedures::Warning;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Command, Query, RequireCatalog, query, query_result, reply};
use cirrus_proto::v1::{
    ActivateLibraryRequest, ActivateLibraryResponse, DeleteLibraryRequest, DeleteLibraryResponse, GetLibraryRequest,
    GetLibraryResponse, LintWarning, ListLibrariesRequest, ListLibrariesResponse, ListLibraryVersionsRequest,
    ListLibraryVersionsResponse, ReadConsistency, RollbackLibraryRequest, RollbackLibraryResponse,
    SetLibraryLimitsRequest, SetLibraryLimitsResponse, UploadLibraryRequest, UploadLibraryResponse,
};
use cirrus_proto::{Failure, Reason};
use cirrus_replication::Executed;
use tokio::sync::Semaphore;

use super::unexpected;
use crate::node::ClusterNode;

impl ClusterNode {
    /// Stores a source as the next version of its library, and activates it unless the request says otherwise. Afterwards, this node lints
    /// the source for probable mistakes. Since linting is not part of the command, it does not block the catalog's executor, cannot make
    /// the upload fail, and gives the same warnings if the upload is repeated.
    ///
    /// # Errors
    /// LIBRARY_INVALID, LIBRARY_TOO_LARGE, and those of [`ClusterNode::command`].
    pub async fn upload_library(
        &self,
        request: UploadLibraryRequest,
        deadline: Instant,
    ) -> Result<UploadLibraryResponse, Failure> {
        let source = request.source.clone();
        match self.change_and_fence(Kind::UploadLibrary(request), deadline).await? {
            Some(reply::Kind::UploadLibrary(response)) => {
                Ok(UploadLibraryResponse { warnings: lint_warnings(source).await, ..response })
            }
            other => Err(unexpected(other)),
        }
    }

    /// Makes a version the active one, or the canary, which runs only a share of the calls.
    ///
    /// # Errors
    /// LIBRARY_NOT_FOUND, and those of [`ClusterNode::command`].
    pub async fn activate_library(
        &self,
        request: ActivateLibraryRequest,
        deadline: Instant,
    ) -> Result<ActivateLibraryResponse, Failure> {
        match self.change_and_fence(Kind::ActivateLibrary(request), deadline).await? {
            Some(reply::Kind::ActivateLibrary(response)) => Ok(response),
            other => Err(unexpected(other)),
        }
    }

    /// Undoes the last activation.
    ///
    /// # Errors
    /// LIBRARY_NOT_FOUND, NOTHING_TO_ROLL_BACK, and those of [`ClusterNode::command`].
    pub async fn rollback_library(
        &self,
        request: RollbackLibraryRequest,
        deadline: Instant,
    ) -> Result<RollbackLibraryResponse, Failure> {
        match self.change_and_fence(Kind::RollbackLibrary(request), deadline).await? {
            Some(reply::Kind::RollbackLibrary(response)) => Ok(response),
            other => Err(unexpected(other)),
        }
    }

    /// Limits the resources that a library's calls may use on each node.
    ///
    /// # Errors
    /// LIBRARY_NOT_FOUND, and those of [`ClusterNode::command`].
    pub async fn set_library_limits(
        &self,
        request: SetLibraryLimitsRequest,
        deadline: Instant,
    ) -> Result<SetLibraryLimitsResponse, Failure> {
        match self.change_and_fence(Kind::SetLibraryLimits(request), deadline).await? {
            Some(reply::Kind::SetLibraryLimits(response)) => Ok(response),
            other => Err(unexpected(other)),
        }
    }

    /// Removes a version or a whole library.
    ///
    /// # Errors
    /// LIBRARY_IN_USE, and those of [`ClusterNode::command`].
    pub async fn delete_library(
        &self,
        request: DeleteLibraryRequest,
        deadline: Instant,
    ) -> Result<DeleteLibraryResponse, Failure> {
        match self.change_and_fence(Kind::DeleteLibrary(request), deadline).await? {
            Some(reply::Kind::DeleteLibrary(response)) => Ok(response),
            other => Err(unexpected(other)),
        }
    }

    /// Returns all libraries.
    ///
    /// # Errors
    /// Those of [`ClusterNode::query`].
    pub async fn list_libraries(
        &self,
        _: ListLibrariesRequest,
        deadline: Instant,
    ) -> Result<ListLibrariesResponse, Failure> {
        match self.ask_catalog(query::Kind::ListLibraries(ListLibrariesRequest {}), deadline).await? {
            Some(query_result::Kind::ListLibraries(response)) => Ok(response),
            other => Err(unexpected(other)),
        }
    }

    /// Returns a library with its source.
    ///
    /// # Errors
    /// LIBRARY_NOT_FOUND, and those of [`ClusterNode::query`].
    pub async fn get_library(
        &self,
        request: GetLibraryRequest,
        deadline: Instant,
    ) -> Result<GetLibraryResponse, Failure> {
        match self.ask_catalog(query::Kind::GetLibrary(request), deadline).await? {
            Some(query_result::Kind::GetLibrary(response)) => Ok(response),
            other => Err(unexpected(other)),
        }
    }

    /// Returns every version of a library, and the history of its activations.
    ///
    /// # Errors
    /// LIBRARY_NOT_FOUND, and those of [`ClusterNode::query`].
    pub async fn list_library_versions(
        &self,
        request: ListLibraryVersionsRequest,
        deadline: Instant,
    ) -> Result<ListLibraryVersionsResponse, Failure> {
        match self.ask_catalog(query::Kind::ListLibraryVersions(request), deadline).await? {
            Some(query_result::Kind::ListLibraryVersions(response)) => Ok(response),
            other => Err(unexpected(other)),
        }
    }

    pub(crate) async fn ask_catalog(
        &self,
        kind: query::Kind,
        deadline: Instant,
    ) -> Result<Option<query_result::Kind>, Failure> {
        let query = Query::own(kind, ReadConsistency::Linearizable);
        Ok(self.query(CATALOG_SHARD, &query, deadline, true).await?.value.kind)
    }

    /// Commits a change in the catalog, whose leader may be another node.
    pub(crate) async fn change_catalog(&self, kind: Kind, deadline: Instant) -> Result<Executed, Failure> {
        let command = Command::own(kind);
        cirrus_engine::validate(&command, &self.limits())?;
        Ok(self.command_with_index(CATALOG_SHARD, command, deadline, true).await?.value)
    }

    /// Like [`ClusterNode::change_catalog`], but returns only when all later calls see the change.
    pub(crate) async fn change_and_fence(&self, kind: Kind, deadline: Instant) -> Result<Option<reply::Kind>, Failure> {
        let executed = self.change_catalog(kind, deadline).await?;
        self.fence(executed.applied_index, deadline).await.map_err(|failure| {
            let text = format!("the catalog has the change, but not every shard requires it yet: {failure}");
            Failure { reason: Reason::OutcomeUnknown, message: text, ..failure }
        })?;
        Ok(executed.reply.kind)
    }

    /// Makes every data shard require the catalog up to `catalog_index`. If the copy on the shard's leader is older, later calls wait until
    /// it has caught up.
    pub(crate) async fn fence(&self, catalog_index: u64, deadline: Instant) -> Result<(), Failure> {
        self.fence_shards(RequireCatalog { catalog_index, ..Default::default() }, deadline).await
    }

    /// Like [`ClusterNode::fence`], for any fence.
    pub(crate) async fn fence_shards(&self, fence: RequireCatalog, deadline: Instant) -> Result<(), Failure> {
        loop {
            let map = self.shard_map()?;
            let required = map.shards().map(|(shard_id, slots)| {
                let kind = Kind::RequireCatalog(RequireCatalog { slots: Some(slots), ..fence.clone() });
                self.command(shard_id, Command::own(kind), deadline, true)
            });
            match futures::future::try_join_all(required).await {
                // A shard that was split off earlier has not inherited the index.
                Err(failure) if self.has_newer_map(&map, &failure) => {}
                result => return result.map(drop),
            }
        }
    }
}

/// Allows one lint run at a time, since each needs several megabytes of memory and keeps a processor busy.
static LINTING: Semaphore = Semaphore::const_new(1);

async fn lint_warnings(source: Bytes) -> Vec<LintWarning> {
    // This cannot fail, since the semaphore is never closed.
    let _permit = LINTING.acquire().await;
    let warnings = threads::spawn_blocking(move || cirrus_procedures::lint(&source)).await;
    // The linter does not panic, so its task only fails if the node is stopping.
    let warnings = warnings.unwrap_or_default().into_iter();
    let message = |warning: Warning| LintWarning {
        line: warning.line,
        column: warning.column.unwrap_or(0),
        code: warning.code.to_owned(),
        message: warning.message,
    };
    warnings.map(message).collect()
}
