//! What operators do to keep data safe, and the check that whatever a command has reported is true.
//!
//! | file | does | checks |
//! | --- | --- | --- |
//! | `ledger` | writes keys and SQL rows together, and remembers when | that a cluster has the state of a moment |
//! | `bank` | moves money between shards | that transactions are atomic and strictly serializable, also in restores |
//! | `backups` | makes backups, and asks what can be restored | that it can, in a new cluster (`spare`) |
//! | `user_restores` | restores the customers of a bank with their partners, and undoes that | that the total is right, and each customer has a state that existed |
//! | `key_ring` | copies the key ring, rotates keys, erases users | that only these destroy the copy's key |
//! | `roles` | grants and revokes | that an acknowledged change is in force |
//! | `members` | lets end users join and leave a workspace | that each gets her own results, and none after her removal |
//! | `releases` | deploys a project, rolls it back, and abandons some requests | that no call sees a part of a release, and that each report is true |
//! | `canaries` | deploys canaries of two libraries, promotes them, rolls them back, and abandons some requests | that each user runs one release, and one that the last command allows |
//! | `shadows` | calls a library that has a shadow, and then one with a bad canary | that the shadow finds only what differs and leaves nothing, and that the canary ends |
//! | `backfills` | calls a procedure for each user | that each call takes effect once, also in another shard |
//! | `watchers` | watches counters | that each change arrives once, in order |
//! | `live` | keeps live queries open | that their results are whole, never go back, and end up current |
//! | `connections` | runs transactions that span requests, rollouts, and queries over all users | that each takes effect once, or not at all |
//! | `withdrawals` | withdraws a schema's version while users write, and then undoes or repeats it | that no further database runs it, and that the status names exactly those that have |
//! | `pipelines` | sends calls on pipelines, and repeats those with request ids | that none takes effect twice, and that each response is true |
//! | `memcached` | counts through memcached's protocol | that the node's own retries count nothing twice |
//! | `redis` | appends to lists in MULTI, blocks a worker, runs scripts, and publishes | that the history is strictly serializable, the worker is woken, TIME rises, and subscribers miss nothing |
//! | `post` | sets timers and sends messages, pauses them, and drops some | that each takes effect once and in order, also in restores |
//! | `contention` | lets writers compete for busy databases | that each takes effect once, and gets its turn when all is calm |
//! | `overload` | sends more increments than the shards can serve | that the refused ones have had no effect |
//! | `poison` | sends code that crashes its node | that it fails, while all other checks span the restart |
//! | `disaster` | destroys a majority, and recovers | that the survivors serve, and have the data |

mod backfills;
mod backups;
mod bank;
mod canaries;
pub(crate) mod checks;
mod connections;
mod contention;
mod disaster;
mod key_ring;
mod ledger;
mod live;
mod members;
mod memcached;
mod overload;
mod pipelines;
pub(crate) mod poison;
mod post;
mod redis;
pub(crate) mod releases;
pub(crate) mod roles;
mod shadows;
mod spare;
pub(crate) mod user_restores;
mod watchers;
mod withdrawals;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Result;
use cirrus_client::{Client, ClientConfig};
use tokio::task::{JoinHandle, spawn_local};

use self::backups::Backups;
use self::bank::ClosedBank;
use self::contention::Contenders;
use self::key_ring::KeyRingCopy;
use self::ledger::Ledger;
use crate::host::{Controls, Focus, Settings};
use crate::network::Network;
use crate::progress::Progress;
use crate::services::Services;

/// What an operator can reach besides the cluster's ports.
#[derive(Clone)]
pub(crate) struct Site {
    pub(crate) settings: Settings,
    pub(crate) progress: Arc<Progress>,
    pub(crate) network: Network,
    pub(crate) services: Services,
    /// Of node 1, 2, and so on.
    pub(crate) machines: Vec<Controls>,
}

impl Site {
    /// Pauses for a random time. Returns false once all faults have ended.
    async fn goes_on(&self, pause_ms_max: u64) -> bool {
        tokio::time::sleep(Duration::from_millis(rand::random_range(1..=pause_ms_max))).await;
        !self.progress.is_healed.load(Ordering::Relaxed)
    }
}

/// The tasks that run beside the faults.
pub(crate) struct Workloads {
    client: Client,
    site: Site,
    ledger: Ledger,
    bank: JoinHandle<Result<ClosedBank>>,
    others: Vec<JoinHandle<Result<()>>>,
    key_ring: Option<JoinHandle<Result<KeyRingCopy>>>,
    backups: Option<JoinHandle<Result<Backups>>>,
    contenders: Option<Contenders>,
}

impl Workloads {
    /// Prepares the cluster, and starts the tasks. All clients that were made from `config` may get
    /// a token.
    pub(crate) async fn start(
        client: &Client,
        config: &ClientConfig,
        site: &Site,
    ) -> Result<Workloads> {
        let ledger = Ledger::new();
        let mut others = Vec::new();
        if site.settings.has_roles {
            let token = roles::enforce(client).await?;
            *site.progress.token.lock() = Some(token);
            others.push(spawn_local(roles::run(
                client.clone(),
                config.clone(),
                site.clone(),
            )));
        }
        let bank = bank::start(client, site).await?;
        // Beside the bank alone, the ledger only provides users to erase.
        if site.settings.focus == Focus::Everything || site.settings.encrypts {
            for _ in 0..2 {
                let writer = ledger.clone().run(client.clone(), site.clone());
                others.push(spawn_local(writer));
            }
        }
        if site.settings.focus == Focus::Everything {
            others.push(spawn_local(watchers::run(client.clone(), site.clone())));
            others.push(spawn_local(live::start(client, site).await?));
            others.push(spawn_local(connections::start(client, site).await?));
            others.push(spawn_local(withdrawals::run(client.clone(), site.clone())));
            others.push(spawn_local(memcached::run(
                config.connector.clone(),
                site.clone(),
            )));
            others.push(spawn_local(redis::run(
                config.connector.clone(),
                site.clone(),
            )));
            others.push(spawn_local(releases::run(client.clone(), site.clone())));
            others.push(spawn_local(canaries::run(client.clone(), site.clone())));
            others.push(spawn_local(shadows::run(client.clone(), site.clone())));
            others.push(spawn_local(backfills::run(client.clone(), site.clone())));
            others.push(spawn_local(pipelines::run(client.clone(), site.clone())));
            others.push(post::start(client, site).await?);
            others.push(spawn_local(overload::run(
                client.clone(),
                config.connector.clone(),
                site.clone(),
            )));
        }
        if site.settings.focus == Focus::Everything && site.settings.has_roles {
            others.push(spawn_local(members::start(client, config, site).await?));
        }
        let mut contenders = None;
        if site.settings.has_contention {
            contenders = Some(Contenders::start(client, config, site).await?);
        }
        if site.settings.has_poison {
            others.push(poison::start(client, site).await?);
        }
        let key_ring = site
            .settings
            .encrypts
            .then(|| spawn_local(key_ring::run(client.clone(), ledger.clone(), site.clone())));
        let backups = site
            .settings
            .archives
            .then(|| spawn_local(Backups::run(client.clone(), site.clone())));
        Ok(Workloads {
            client: client.clone(),
            site: site.clone(),
            ledger,
            bank,
            others,
            key_ring,
            backups,
            contenders,
        })
    }

    /// Checks all promises, after the faults have ended. This comes last, since it may destroy
    /// nodes.
    pub(crate) async fn check(self) -> Result<()> {
        let Workloads {
            client,
            site,
            ledger,
            bank,
            others,
            key_ring,
            backups,
            contenders,
        } = self;
        let mut bank = bank.await??;
        bank.check_present().await?;
        for task in others {
            task.await??;
        }
        let copy = match key_ring {
            Some(task) => Some(task.await??),
            None => None,
        };
        ledger.check_present(&client).await?;
        if let Some(task) = backups {
            task.await??.check(&ledger, &bank, copy.as_ref()).await?;
        }
        if let Some(contenders) = contenders {
            contenders.check(&site).await?;
        }
        if site.settings.ends_in_disaster {
            disaster::run(&client, &ledger, &site).await?;
        }
        Ok(())
    }
}
