//! Changes procedure libraries. Once a change is acknowledged, every call sees it.
//!
//! An upload, activation, rollback or change of limits is committed to the catalog's log, at some
//! index. Before the change is acknowledged, every data shard commits an entry to its own log that
//! makes later calls require the catalog up to that index. Any leader of the shard applies this
//! entry before it evaluates such a call, and waits until its node's copy of the catalog has caught
//! up. After the acknowledgement, therefore, no node runs an older version, and calls need no extra
//! round trip.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cirrus_platform::threads;
use cirrus_proto::v1::{
    GetLibraryRequest, GetLibraryResponse, LintLibraryRequest, LintLibraryResponse, LintWarning,
    UploadLibraryRequest, UploadLibraryResponse,
};
use cirrus_proto::{Failure, Reason};
use cirrus_quarantine::{Quarantine, Suspect};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::Definitions;

impl Definitions {
    /// Stores a source as the next version of its library, and activates it unless the request says
    /// otherwise. Afterwards, this node lints the source for probable mistakes. Since linting is
    /// not part of the command, it does not block the catalog's executor, cannot make the upload
    /// fail, and gives the same warnings if the upload is repeated.
    ///
    /// # Errors
    /// LIBRARY_INVALID, LIBRARY_TOO_LARGE, and those of
    /// [`Router::command`](cirrus_routing::Router::command).
    pub async fn upload_library(
        &self,
        request: UploadLibraryRequest,
        deadline: Instant,
    ) -> Result<UploadLibraryResponse, Failure> {
        let source = request.source.clone();
        let answer = self
            .path
            .router
            .change_and_propagate(request.into(), deadline)
            .await?;
        let mut response = UploadLibraryResponse::try_from(answer)?;

        let quarantine = self.path.evaluators.quarantine().clone();
        let warnings = lint_warnings(quarantine, source, self.linter.library).await;
        response.warnings.extend(warnings);
        Ok(response)
    }

    /// Returns the warnings for a source, and stores nothing.
    ///
    /// # Errors
    /// LIBRARY_TOO_LARGE; DEADLINE_EXCEEDED if other sources have kept the linter busy.
    pub async fn lint_library(
        &self,
        request: LintLibraryRequest,
        deadline: Instant,
    ) -> Result<LintLibraryResponse, Failure> {
        self.path
            .cluster
            .limits()
            .check_source("source", &request.source)?;

        let lint = if request.is_test {
            self.linter.test
        } else {
            self.linter.library
        };
        let quarantine = self.path.evaluators.quarantine().clone();
        let linting = lint_warnings(quarantine, request.source, lint);
        match tokio::time::timeout_at(deadline, linting).await {
            Ok(warnings) => Ok(LintLibraryResponse { warnings }),
            Err(_) => Err(Failure::new(
                Reason::DeadlineExceeded,
                "the request timed out before the Lua source was linted; retry with a longer \
                 timeout",
            )),
        }
    }

    /// Returns a library with its source.
    ///
    /// # Errors
    /// LIBRARY_NOT_FOUND, and those of [`Router::query`](cirrus_routing::Router::query).
    pub async fn get_library(
        &self,
        request: GetLibraryRequest,
        deadline: Instant,
    ) -> Result<GetLibraryResponse, Failure> {
        self.path
            .router
            .ask_catalog(request.into(), deadline)
            .await?
            .try_into()
    }
}

/// Allows one lint run at a time, since each needs several megabytes of memory and keeps a
/// processor busy.
static LINTING: Semaphore = Semaphore::const_new(1);

/// The linter cannot be stopped. It counts as stalled after this much processor time.
const LINT_TIME_MAX: Duration = Duration::from_secs(30);

/// Lints a source on another thread. If the linter fails, the only warning says so.
async fn lint_warnings(
    quarantine: Arc<Quarantine>,
    source: Bytes,
    find_mistakes: fn(&[u8]) -> Vec<LintWarning>,
) -> Vec<LintWarning> {
    // This cannot fail, since the semaphore is never closed.
    let permit = LINTING.acquire().await;
    let lint = move || {
        // The thread keeps the permit, even if the client leaves.
        let _permit = permit;
        quarantine.run(&Suspect::definition(&source), || {
            cirrus_guarded_stack::start_time_limit(LINT_TIME_MAX);
            find_mistakes(&source)
        })
    };

    // The inner error comes from the quarantine, and the outer one from the thread.
    match threads::spawn_blocking(lint).await {
        Ok(Ok(warnings)) => warnings,
        Ok(Err(failure)) => vec![not_linted(&failure)],
        Err(error) => vec![not_linted(&Failure::internal(error))],
    }
}

fn not_linted(failure: &Failure) -> LintWarning {
    LintWarning {
        line: 1,
        column: 0,
        code: "not-linted".to_owned(),
        message: format!("the source was not linted ({})", failure.reason.as_str()),
    }
}
