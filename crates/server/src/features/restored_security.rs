//! Gives a restore what it needs from security. Neither of the two crates depends on the other.

use std::sync::Arc;

use cirrus_control_plane::HealthSource as _;
use cirrus_encryption::KeyRing;
use cirrus_evaluator::Evaluators;
use cirrus_history::SecurityRestore;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{StoredAccess, StoredEncryption, WrappedKeyRing};
use cirrus_security_admin::{AccessControl, KeyRings, Security, SecurityPeers, SecurityState};
use futures::future::BoxFuture;
use tokio::time::Instant;

pub(crate) struct RestoredSecurity {
    state: Arc<SecurityState>,
    access: Arc<AccessControl>,
    key_rings: Arc<KeyRings>,
    peers: Arc<SecurityPeers>,
    evaluators: Arc<Evaluators>,
}

impl RestoredSecurity {
    pub(crate) fn new(security: &Security, evaluators: &Arc<Evaluators>) -> Arc<Self> {
        Arc::new(RestoredSecurity {
            state: security.state().clone(),
            access: security.access().clone(),
            key_rings: security.key_rings().clone(),
            peers: security.peers().clone(),
            evaluators: evaluators.clone(),
        })
    }
}

impl SecurityRestore for RestoredSecurity {
    fn not_ready(&self) -> Option<String> {
        self.state.not_ready()
    }

    fn checks_rights(&self) -> bool {
        self.evaluators.rights().policy().is_enforced()
    }

    fn open_key_ring<'s>(
        &'s self,
        ring: &'s WrappedKeyRing,
    ) -> BoxFuture<'s, Result<KeyRing, Failure>> {
        Box::pin(self.peers.open_key_ring(ring))
    }

    fn inherit_key_ring<'s>(
        &'s self,
        theirs: &'s StoredEncryption,
    ) -> BoxFuture<'s, Result<(), Failure>> {
        Box::pin(self.key_rings.inherit_key_ring(theirs))
    }

    fn restore_access<'s>(
        &'s self,
        restored: &'s StoredAccess,
        deadline: Instant,
    ) -> BoxFuture<'s, Result<(), Failure>> {
        Box::pin(self.access.restore_access(restored, deadline))
    }
}
