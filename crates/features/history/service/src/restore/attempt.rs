//! One leader's hold on the stored restore: its token, and the progress that it has made.

use cirrus_control_plane::{NO_TOKEN, RestoreChange, RestoreLock};
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::StoredRestore;
use parking_lot::Mutex;

use crate::token::new_token;

/// Lasts until the restore ends, fails, or is taken over. Every method that stores something fails
/// with CHANGE_REFUSED once somebody else has replaced the token.
pub(super) struct Attempt<'a> {
    lock: &'a RestoreLock,
    /// The layout's token. It is locked while the layout is being changed.
    token: tokio::sync::Mutex<u64>,
    /// The stored restore, with the progress since the last checkpoint.
    job: Mutex<StoredRestore>,
}

impl<'a> Attempt<'a> {
    /// Takes over a restore that the layout has with this token. The shards refuse the commands of
    /// all earlier attempts from then on.
    pub(super) async fn take_over(
        lock: &'a RestoreLock,
        token: u64,
        job: StoredRestore,
    ) -> Result<Attempt<'a>, Failure> {
        let attempt = Attempt {
            lock,
            token: token.into(),
            job: job.into(),
        };
        attempt.advance(None, |_| {}).await?;
        Ok(attempt)
    }

    /// Returns the token that the commands to the shards need.
    pub(super) async fn token(&self) -> u64 {
        *self.token.lock().await
    }

    /// Returns the restore with its latest progress.
    pub(super) fn job(&self) -> StoredRestore {
        self.job.lock().clone()
    }

    /// Notes work that the shards have acknowledged. The next checkpoint stores it.
    pub(super) fn note_progress(&self, note: impl FnOnce(&mut StoredRestore)) {
        let mut job = self.job.lock();
        note(&mut job);
        job.problem.clear();
    }

    /// Stores the progress, so that the next attempt need not repeat that work.
    pub(super) async fn checkpoint(&self) -> Result<(), Failure> {
        let token = self.token.lock().await;
        let change = RestoreChange {
            from_token: *token,
            to_token: *token,
            job: self.job(),
            event: None,
        };
        self.lock.change(change).await
    }

    /// Stores the progress, and what keeps the restore from going on for now.
    pub(super) async fn checkpoint_with(&self, problem: &Failure) -> Result<(), Failure> {
        self.job.lock().problem.clone_from(&problem.message);
        self.checkpoint().await
    }

    /// Stores a change of the restore under a new token, and perhaps an event for operators. The
    /// cluster stays closed.
    pub(super) async fn advance(
        &self,
        event: Option<String>,
        change: impl FnOnce(&mut StoredRestore),
    ) -> Result<(), Failure> {
        self.replace_token(new_token(), event, change).await
    }

    /// Stores how the restore has ended, and opens the cluster.
    pub(super) async fn open_cluster(
        &self,
        event: String,
        change: impl FnOnce(&mut StoredRestore),
    ) -> Result<(), Failure> {
        let conclude = |job: &mut StoredRestore| {
            change(job);
            // Every later change of the layout would carry these along.
            job.loaded_indexes.clear();
            job.cut.clear();
        };
        self.replace_token(NO_TOKEN, Some(event), conclude).await
    }

    async fn replace_token(
        &self,
        to_token: u64,
        event: Option<String>,
        change: impl FnOnce(&mut StoredRestore),
    ) -> Result<(), Failure> {
        let mut token = self.token.lock().await;
        // If the layout refuses the change, no later checkpoint may store it.
        let mut job = self.job();
        change(&mut job);

        let change = RestoreChange {
            from_token: *token,
            to_token,
            job: job.clone(),
            event,
        };
        self.lock.change(change).await?;
        *token = to_token;
        *self.job.lock() = job;
        Ok(())
    }
}
