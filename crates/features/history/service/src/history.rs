//! Builds and starts the parts of this crate.

use std::sync::Arc;

use cirrus_auth::Action;
use cirrus_control_plane::jobs::Jobs;
use cirrus_control_plane::{ControlPlane, Recovery, RecoveryPeers, RestoreLock, SecurityRecovery};
use cirrus_limiter::Limiter;
use cirrus_platform::tasks::Tasks;
use cirrus_proto::v1::JobKind;
use cirrus_routing::RequestPath;

use crate::{
    Archivers, BackupSupervisor, Backups, ChangeFeed, ClusterRestore, Past, SecurityRestore,
    UserRestore,
};

/// Each read of the past may hold hundreds of megabytes in memory.
const READS_OF_THE_PAST_MAX: usize = 4;
const RESTORES_MAX: usize = 8;

/// What restores and recoveries need from the cluster's security.
pub struct SecurityHooks {
    /// For a restore.
    pub restore: Arc<dyn SecurityRestore>,
    /// For a recovery.
    pub recovery: Arc<dyn SecurityRecovery>,
}

/// A node's history. It only holds the parts, and none of them depends on it.
pub struct History {
    /// The node's progress with backups.
    pub archivers: Arc<Archivers>,
    /// Streams changes.
    pub changes: Arc<ChangeFeed>,
    /// Counts the open streams of changes.
    pub watchers: Limiter,
    /// Restores a whole cluster.
    pub cluster_restore: Arc<ClusterRestore>,
    /// Takes the steps of another node's recovery.
    pub recovery_peers: Arc<RecoveryPeers>,
    pub(crate) backups: Arc<Backups>,
    pub(crate) past: Arc<Past>,
    pub(crate) user_restore: Arc<UserRestore>,
    pub(crate) recovery: Arc<Recovery>,
    /// Counts the reads of the past, and the restores of users.
    pub(crate) running_reads: Limiter,
    /// Counts the requests that restore the whole cluster.
    pub(crate) running_restores: Limiter,
}

impl History {
    /// Builds the parts. The `archivers` exist earlier, since they report to the control plane.
    pub fn new(
        path: &RequestPath,
        control: &ControlPlane,
        archivers: Arc<Archivers>,
        security: SecurityHooks,
    ) -> Arc<History> {
        let keys = path.evaluators.rights().keys();
        let editor = &control.editor;

        let recovery_peers = RecoveryPeers::new(path, editor);
        let recovery = Recovery::new(
            security.recovery,
            archivers.clone(),
            path,
            editor,
            &recovery_peers,
        );

        let past = Past::new(keys.clone(), path, &archivers);
        let user_restore = UserRestore::new(path, &past);
        let restore_lock =
            RestoreLock::new(&path.cluster, &control.surveyor, editor, &recovery_peers);
        let cluster_restore = ClusterRestore::new(
            archivers.stores.clone(),
            keys.clone(),
            security.restore,
            path,
            &restore_lock,
        );

        Arc::new(History {
            backups: Backups::new(path, &control.surveyor, &archivers),
            changes: ChangeFeed::new(keys.clone(), path, &archivers),
            watchers: Limiter::with_metric("watchers", path.cluster.limits().watchers),
            running_reads: Limiter::with_metric("reads of the past", READS_OF_THE_PAST_MAX),
            running_restores: Limiter::with_metric("restores", RESTORES_MAX),
            archivers,
            cluster_restore,
            recovery_peers,
            past,
            user_restore,
            recovery,
        })
    }

    /// Starts the tasks that make backups, and that run restores.
    pub fn start(&self, path: &RequestPath, jobs: &Jobs, tasks: &Tasks) {
        tasks.start(BackupSupervisor::new(path, &self.backups));
        jobs.run(&self.cluster_restore, tasks);
        jobs.run(&self.user_restore, tasks);
        jobs.show(
            &self.backups,
            Action::Backup,
            &[
                JobKind::ArchiveBackup,
                JobKind::SingleBackup,
                JobKind::Restore,
            ],
        );
        jobs.show(&self.user_restore, Action::Backup, &[JobKind::UserRestore]);
    }
}
