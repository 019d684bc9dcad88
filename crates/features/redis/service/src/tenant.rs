//! What the connections with the same credentials share on one node.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::FutureExt as _;
use parking_lot::Mutex;

use crate::backend::Backend;
use crate::channels::Channels;
use crate::client::Client;
use crate::config::Config;
use crate::feeds::{Feeds, Sink};
use crate::lanes::Lanes;
use crate::listeners::Listeners;
use crate::profiles::Profile;
use crate::script_cache::ScriptCache;
use crate::service::Service;
use crate::totals::Counters;
use crate::waiters::Waiters;

pub(crate) struct Tenant {
    pub(crate) backend: Arc<dyn Backend>,
    /// Whether the caller sees all nodes as one server, rather than as a Redis Cluster.
    pub(crate) spans_nodes: bool,
    /// The subscribers of all callers on this node.
    pub(crate) listeners: Arc<Listeners>,
    pub(crate) counters: Arc<Counters>,
    pub(crate) lanes: Arc<Lanes>,
    pub(crate) waiters: Arc<Waiters>,
    /// They wake the waiters.
    pub(crate) changes: Arc<Feeds>,
    pub(crate) channels: Arc<Channels>,
    /// They fill the channels.
    pub(crate) messages: Arc<Feeds>,
    pub(crate) clients: Mutex<BTreeMap<u64, Arc<Client>>>,
    /// This and `config` are those of the caller's [`Profile`].
    pub(crate) scripts: Arc<Mutex<ScriptCache>>,
    pub(crate) config: Arc<Mutex<Config>>,
}

impl Tenant {
    pub(crate) fn new(
        service: &Service,
        backend: Arc<dyn Backend>,
        profile: Profile,
    ) -> Arc<Tenant> {
        let waiters = Arc::<Waiters>::default();
        let channels = Arc::<Channels>::default();
        let changes = Feeds::new(backend.clone(), waking_sink(waiters.clone()));
        let messages = Feeds::new(
            backend.clone(),
            delivering_sink(channels.clone(), backend.clone()),
        );

        Arc::new_cyclic(|tenant| Tenant {
            spans_nodes: !service.settings.is_cluster || !backend.caller().only_user.is_empty(),
            listeners: service.listeners.clone(),
            counters: service.counters_for(backend.caller()),
            lanes: Lanes::new(backend.clone(), tenant.clone()),
            backend,
            waiters,
            changes,
            channels,
            messages,
            clients: Mutex::default(),
            scripts: profile.scripts,
            config: profile.config,
        })
    }

    /// Empties the script cache if the caller's user has been erased since the last check. A
    /// script's text may contain that user's data, which a new user with the same name must not
    /// find.
    pub(crate) fn forget_scripts_if_erased(&self) {
        let erasures = self.backend.erasures();
        if erasures > 0 {
            self.scripts.lock().forget_if_erased(erasures);
        }
    }

    pub(crate) fn clients(&self) -> Vec<Arc<Client>> {
        self.clients.lock().values().cloned().collect()
    }
}

fn waking_sink(waiters: Arc<Waiters>) -> Sink {
    Arc::new(move |pair| {
        waiters.note_change(&pair);
        tokio::task::consume_budget().boxed()
    })
}

fn delivering_sink(channels: Arc<Channels>, backend: Arc<dyn Backend>) -> Sink {
    Arc::new(move |pair| {
        let channels = channels.clone();
        let backend = backend.clone();
        async move { channels.deliver(&*backend, pair).await }.boxed()
    })
}
