//! Reads and changes the catalog's records about rights, secrets and keys.

use std::sync::Arc;
use std::time::Duration;

use cirrus_auth::sha256;
use cirrus_catalog::{self as catalog, Record};
use cirrus_platform::tasks::{Cadence, Next, Task};
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{ReplaceRecord, StoredBackups, StoredSecrets};
use cirrus_proto::{CATALOG_SHARD, Failure, Reason};
use cirrus_routing::{RequestPath, no_catalog};
use cirrus_tls::Authority;
use tokio::time::Instant;

/// Time limit for one of the node's own changes to the catalog.
pub const OWN_CHANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// This node's access to the catalog's security records.
pub struct Records {
    path: RequestPath,
}

impl Records {
    /// Creates the access. The node must also run [`RightsCatchUp`].
    pub fn new(path: &RequestPath) -> Arc<Self> {
        Arc::new(Records { path: path.clone() })
    }

    /// Returns the keys for tokens and certificates.
    ///
    /// # Errors
    /// NOT_READY without the key ring.
    pub fn secrets(&self) -> Result<StoredSecrets, Failure> {
        self.path.evaluators.rights().keys().ring()?;
        self.record()
    }

    /// Returns the cluster's certificate authority; `None` if it has none.
    pub fn authority(&self) -> Result<Option<Authority>, Failure> {
        self.secrets()?
            .authority
            .map(Authority::from_stored)
            .transpose()
            .map_err(Failure::internal)
    }

    /// Whether the node can open the secrets: it has its key ring, or the cluster does not encrypt.
    pub fn has_key_ring(&self) -> bool {
        self.path.evaluators.rights().keys().ring().is_ok()
    }

    /// Returns a record from this node's replica of the catalog; an empty one if there is no
    /// replica.
    pub fn record<R: Record>(&self) -> Result<R, Failure> {
        let Some(shard) = self.path.replication.shard(CATALOG_SHARD) else {
            return Ok(R::default());
        };
        let (record, _encoded) = catalog::record(&shard.view())?;
        Ok(record)
    }

    /// Returns where the backups are, from this node's replica of the catalog. The cluster's view
    /// may be older than the key ring that is in force.
    pub fn backups(&self) -> Result<StoredBackups, Failure> {
        let shard = self.path.router.local_replica(CATALOG_SHARD)?;
        catalog::backups(&shard.view())
    }

    /// Puts all changes of rights that have been acknowledged into force on this node. Returns the
    /// catalog's index.
    ///
    /// # Errors
    /// NO_LEADER, NOT_READY, DEADLINE_EXCEEDED.
    pub async fn learn_rights(&self, deadline: Instant) -> Result<u64, Failure> {
        self.path.cluster.check_knows_cluster()?;
        let index = self.path.catch_up_with_catalog(deadline).await?;

        let rights = self.path.evaluators.rights();
        rights.refresh(index, Duration::ZERO)?;
        rights.note_caught_up();
        Ok(index)
    }

    /// Waits until this node has applied the catalog up to `index`, and puts its rights into force.
    pub async fn learn_rights_at(&self, index: u64, deadline: Instant) -> Result<(), Failure> {
        self.path
            .replication
            .shard(CATALOG_SHARD)
            .ok_or_else(no_catalog)?
            .wait_applied(index, deadline)
            .await?;
        self.path.evaluators.rights().refresh(index, Duration::ZERO)
    }

    /// Lets `change` edit the current record, and stores the result. Begins again if another change
    /// came first. Also returns an index of the catalog that includes the result.
    pub async fn change_record<R: Record, T>(
        &self,
        deadline: Instant,
        change: impl Fn(&mut R) -> Result<T, Failure>,
    ) -> Result<(T, u64), Failure> {
        loop {
            self.learn_rights(deadline).await?;
            let shard = self.path.router.local_replica(CATALOG_SHARD)?;
            let (before, stored) = catalog::record::<R>(&shard.view())?;
            let mut after = before.clone();
            let outcome = change(&mut after)?;
            if after == before {
                let applied = shard.state().applied().log_id;
                return Ok((outcome, applied.map_or(0, |applied| applied.index)));
            }

            let expected_sha256 = sha256(&stored).to_vec().into();
            let value = after.encode_to_vec().into();
            let command = Kind::ReplaceRecord(ReplaceRecord {
                record: R::NAME.into(),
                expected_sha256,
                value,
            });
            match self.path.router.change_catalog(command, deadline).await {
                // Another change came first.
                Err(failure) if failure.reason == Reason::ConditionFailed => {}
                executed => return Ok((outcome, executed?.applied_index)),
            }
        }
    }
}

/// Learns the changes of rights that this node has missed while it was down. Until then, the node
/// asks clients to retry instead of denying their requests.
pub struct RightsCatchUp(pub Arc<Records>);

impl Task for RightsCatchUp {
    const NAME: &str = "learning the latest rights";
    const CADENCE: Cadence = Cadence::every_ms(1000);

    async fn run(&mut self) -> Result<Next, Failure> {
        let rights = self.0.path.evaluators.rights();
        if !rights.has_caught_up() && rights.policy().is_enforced() {
            self.0
                .learn_rights(Instant::now() + Self::CADENCE.period())
                .await?;
        }
        Ok(if rights.has_caught_up() {
            Next::Done
        } else {
            Next::Period
        })
    }

    /// Every failure is normal while the cluster starts.
    fn report(&mut self, failure: Option<&Failure>, _: bool) {
        if let Some(failure) = failure {
            tracing::debug!(%failure, "does not know the latest rights yet");
        }
    }
}
