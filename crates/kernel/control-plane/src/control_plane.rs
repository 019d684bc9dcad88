//! Builds and starts the parts of this crate.

use std::path::PathBuf;
use std::sync::Arc;

use cirrus_auth::Action;
use cirrus_gateway::MethodMetrics;
use cirrus_platform::Disk;
use cirrus_platform::tasks::Tasks;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::NodeIdentity;
use cirrus_proto::v1::JobKind;
use cirrus_replication::{ReadDiskUsage, WantedReplica};
use cirrus_routing::{Calls, RequestPath, Top};
use tokio::sync::mpsc;

use crate::backstop::QuarantineFile;
use crate::catalog_watcher::CatalogWatcher;
use crate::definitions::schedule_runner::ScheduleRunner;
use crate::jobs::Jobs;
use crate::migration::{LevelMigration, TagIndexBackfill};
use crate::operations::Capacity;
use crate::placement::planner::Planner;
use crate::placement::reconciler::Reconciler;
use crate::replicas::creation::ReplicaCreator;
use crate::replicas::expiry::ExpirySweep;
use crate::replicas::removal::ReplicaRemoval;
use crate::replicas::split_reasons::SplitReasons;
use crate::replicas::trends::{TrendSampler, Trends};
use crate::status::metrics::StatusMetrics;
use crate::status::recent_metrics::RecentMetrics;
use crate::{
    Backstop, Debugging, Definitions, ForwardedCommands, HealthSource, IdentityFile, LayoutEditor,
    Linter, LocalStatus, Membership, MembershipConfig, Placement, Registrar, ReportedConfig,
    StopLeases, StopOrders, Surveyor, Verifier,
};

/// What the control plane needs besides the request path.
pub struct ControlPlaneConfig {
    /// How the node finds or creates its cluster.
    pub membership: MembershipConfig,
    /// The settings that the node reports in its status.
    pub reported: ReportedConfig,
    /// The node's opened file IDENTITY.
    pub identity_file: Arc<IdentityFile>,
    /// The disk with `data_dir`.
    pub disk: Arc<dyn Disk>,
    /// The directory with all of the node's data.
    pub data_dir: PathBuf,
    /// Measures the file system of `data_dir`.
    pub disk_usage: ReadDiskUsage,
    /// The parts outside the kernel that report to the node's status.
    pub health_sources: Vec<Arc<dyn HealthSource>>,
    /// Gives an upload its warnings.
    pub linter: Linter,
}

/// A node's control plane. It only holds the parts, and none of them depends on it.
pub struct ControlPlane {
    /// The node's own status and readiness.
    pub status: Arc<LocalStatus>,
    /// Collects the status of all nodes.
    pub surveyor: Arc<Surveyor>,
    /// Compares replicas.
    pub verifier: Arc<Verifier>,
    /// Serves `cirrus debug`.
    pub debugging: Debugging,
    /// Decides when the cluster can spare this node.
    pub stop_leases: Arc<StopLeases>,
    /// Takes operators' requests about this node's process.
    pub stop_orders: StopOrders,
    /// Acts after users' code has crashed or stalled.
    pub backstop: Arc<Backstop>,
    /// Creates a cluster, and answers other nodes' greetings.
    pub membership: Arc<Membership>,
    /// Admits other nodes.
    pub registrar: Arc<Registrar>,
    /// Changes the cluster's layout.
    pub editor: Arc<LayoutEditor>,
    /// Serves operators' requests about nodes, splits, settings and upgrades.
    pub placement: Arc<Placement>,
    /// Checks the commands of other nodes.
    pub forwarded_commands: Arc<ForwardedCommands>,
    /// Serves libraries and schedules.
    pub definitions: Arc<Definitions>,
    /// Lists calls, and streams their logs.
    pub calls: Arc<Calls>,
    /// Serves `cirrus top`, and kills calls and other work.
    pub top: Arc<Top>,
    /// Runs and lists long jobs.
    pub jobs: Jobs,
    pub(crate) recent_metrics: RecentMetrics,
    pub(crate) capacity: Capacity,
    watcher: Arc<CatalogWatcher>,
    creator: Arc<ReplicaCreator>,
    trends: Arc<Trends>,
    split_reasons: Arc<SplitReasons>,
}

impl ControlPlane {
    /// Builds the parts, and puts the quarantine into force. No replica runs yet. `serving` gets
    /// the tasks that requests need, and `tasks` all others.
    pub fn new(
        path: &RequestPath,
        config: ControlPlaneConfig,
        tasks: &Arc<Tasks>,
        serving: &Tasks,
    ) -> Arc<ControlPlane> {
        let identity_file = &config.identity_file;
        let watcher = CatalogWatcher::new(path, identity_file);

        // The parts that report their health, and the status that they report to.
        let creator = ReplicaCreator::new(path);
        let trends = Trends::new(config.disk_usage, &path.replication);
        let split_reasons = SplitReasons::new(path);
        let mut health_sources = config.health_sources;
        health_sources.push(creator.clone());
        health_sources.push(trends.clone());
        health_sources.push(split_reasons.clone());
        let would_found_alone = config.reported.would_found_alone;
        let status = LocalStatus::new(
            config.reported,
            health_sources,
            path,
            &trends,
            &split_reasons,
        );
        let surveyor = Surveyor::new(path, &status, &watcher);

        // Stops and restarts.
        let stop_leases = StopLeases::new(&path.cluster, &status, &surveyor);
        let quarantine = path.evaluators.quarantine().clone();
        let file = QuarantineFile::open(config.disk, &config.data_dir, quarantine);
        let backstop = Backstop::start(file, path, &status, &stop_leases, serving);

        // Nodes, and where the replicas belong.
        let registrar = Registrar::new(path, &surveyor, would_found_alone);
        let membership = Membership::new(config.membership, path, identity_file, &registrar, tasks);
        let editor = LayoutEditor::new(path, &surveyor, &watcher);

        Arc::new(ControlPlane {
            verifier: Verifier::new(path, &status),
            debugging: Debugging::new(path, &surveyor),
            stop_orders: StopOrders::new(&path.replication, &status, &stop_leases),
            placement: Placement::new(path, &surveyor, &editor, &registrar),
            forwarded_commands: ForwardedCommands::new(&registrar, &editor),
            definitions: Definitions::new(path, config.linter),
            calls: Calls::new(path),
            top: Top::new(path),
            jobs: Jobs::new(path),
            recent_metrics: RecentMetrics::new(path),
            capacity: Capacity::new(path.evaluators.procedure_settings()),
            status,
            surveyor,
            stop_leases,
            backstop,
            membership,
            registrar,
            editor,
            watcher,
            creator,
            trends,
            split_reasons,
        })
    }

    /// Starts the node's replicas, reads its catalog, and starts the background tasks. A new node
    /// then creates or joins a cluster. `wanted_replicas` has the leaders' requests for replicas.
    ///
    /// # Errors
    /// Those of [`Membership::resume`]; INTERNAL if the catalog is unreadable.
    pub async fn start(
        &self,
        path: &RequestPath,
        identity: NodeIdentity,
        wanted_replicas: mpsc::Receiver<WantedReplica>,
        tasks: &Tasks,
    ) -> Result<(), Failure> {
        self.membership.resume(identity).await?;
        self.watcher.refresh_at_start().await?;

        self.jobs
            .show(&self.placement, Action::Cluster, &[JobKind::Moves]);
        self.membership.start();
        self.creator.start(wanted_replicas, tasks);
        self.watcher.start(tasks);
        self.split_reasons.start(tasks);
        tasks.start(Reconciler::new(path));
        tasks.start(Planner::new(
            path,
            &self.surveyor,
            &self.watcher,
            &self.editor,
        ));
        tasks.start(ReplicaRemoval::new(path));
        tasks.start(TrendSampler(self.trends.clone()));
        tasks.start(ExpirySweep::new(path));
        tasks.start(LevelMigration::new(
            &path.replication,
            &self.surveyor,
            &self.editor,
        ));
        tasks.start(TagIndexBackfill::new(&path.replication));
        tasks.start(StatusMetrics::new(
            path,
            &self.status,
            &self.surveyor,
            &self.backstop,
        ));
        tasks.start(ScheduleRunner::new(path));
        Ok(())
    }

    /// Takes the samples that `Cluster.GetMetrics` returns, until the future is dropped.
    pub async fn sample_metrics(self: Arc<Self>, methods: Vec<&'static MethodMetrics>) {
        self.recent_metrics.sample(methods).await;
    }
}
