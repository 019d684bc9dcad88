//! What the evaluators of a node share with each other, and with the features.

use std::sync::Arc;

use cirrus_catalog::{CATALOG_WAIT, CatalogHandle, CatalogSnapshot, SchemaEngine};
use cirrus_kv::ShardHead;
use cirrus_proto::Failure;
use cirrus_proto::limits::Limits;
use cirrus_quarantine::Quarantine;

use crate::call_metrics::{self, KnownProcedures};
use crate::calls::{self, Canaries, LogBook, VersionCounts};
use crate::erasures::Erasures;
use crate::governor::Governor;
use crate::procedure_settings::ProcedureSettings;
use crate::quotas::{Shares, StoredBytes};
use crate::rights::{Rights, RightsSettings};

/// The settings that all evaluators of a node share.
#[derive(Clone, Copy, Debug)]
pub struct EvaluatorSettings {
    /// The id of the node.
    pub node_id: u64,
    /// Limits on requests.
    pub limits: Limits,
    /// When to suspend procedures, and the limits on their log lines.
    pub procedures: ProcedureSettings,
    /// What procedures can call besides the functions of `cirrus-lua`.
    pub lua_extensions: cirrus_lua::Extensions,
}

/// The settings and state that all evaluators, readers and features of a node share.
#[derive(Clone)]
pub struct NodeContext {
    /// The node's settings.
    pub settings: EvaluatorSettings,
    /// This node's replica of the catalog.
    pub catalog: Arc<CatalogHandle>,
    /// The rights and keys that are in force.
    pub rights: Arc<Rights>,
    /// The callers' and users' shares of this node.
    pub shares: Arc<Shares>,
    /// The bytes that users have stored.
    pub stored: Arc<StoredBytes>,
    /// All users' code must run through it.
    pub quarantine: Arc<Quarantine>,
    pub(crate) procedures: Arc<KnownProcedures>,
    pub(crate) versions: Arc<VersionCounts>,
    pub(crate) governor: Arc<Governor>,
    pub(crate) log_book: Arc<LogBook>,
    pub(crate) canaries: Arc<Canaries>,
}

impl NodeContext {
    /// Creates a node's context, and describes the metrics of calls.
    pub fn new(
        settings: EvaluatorSettings,
        rights: RightsSettings,
        quarantine: Arc<Quarantine>,
        schema_engine: Arc<dyn SchemaEngine>,
    ) -> NodeContext {
        call_metrics::describe();
        calls::describe();

        let limits = settings.limits;
        let catalog = Arc::new(CatalogHandle::new(schema_engine));
        let procedures = Arc::new(KnownProcedures::default());
        let governor = Arc::new(Governor::new(settings.procedures, procedures.clone()));
        let rights = Arc::new(Rights::new(rights, catalog.clone()));

        let rights_for_log = rights.clone();
        let log_book = LogBook::new(
            settings.node_id,
            settings.procedures,
            Box::new(move || rights_for_log.key_ring_version()),
        );

        NodeContext {
            settings,
            catalog,
            rights,
            shares: Arc::new(Shares::new(limits.fair_shares, limits.mailbox_commands)),
            stored: Arc::default(),
            quarantine,
            procedures,
            versions: Arc::default(),
            governor,
            log_book,
            canaries: Arc::default(),
        }
    }

    /// Returns a catalog that is as new as a shard with this head requires. Blocks while this
    /// node's replica of it lags.
    ///
    /// # Errors
    /// NOT_READY if that takes too long.
    #[inline]
    pub fn required_catalog(&self, head: &ShardHead) -> Result<Arc<CatalogSnapshot>, Failure> {
        self.catalog.snapshot(head.catalog_index, CATALOG_WAIT)
    }

    /// Returns a watcher with which a cache learns that users were erased.
    pub fn erasures(&self) -> Erasures {
        Erasures::new(self.rights.keys())
    }
}
