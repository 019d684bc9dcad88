//! Keeps a restore from opening to everybody what access control has protected.

use bytes::Bytes;
use cirrus_auth::Policy;
use cirrus_proto::internal::v1::{SecurityRecord, StoredAccess};
use cirrus_proto::v1::RestoreRequest;
use cirrus_proto::{Failure, Reason, refused};
use prost::Message as _;

use super::ClusterRestore;
use super::catalog_record::{is_lost_file, visit_values};
use super::plan::RestorePlan;

impl ClusterRestore {
    /// Fails with CHANGE_REFUSED if the old cluster has checked rights at any time since the plan's
    /// backup, but this cluster does not, and the operator has not agreed to that.
    pub(super) async fn check_stays_protected(
        &self,
        plan: &RestorePlan,
        request: &RestoreRequest,
    ) -> Result<(), Failure> {
        if self.security.checks_rights() || request.without_access_control {
            return Ok(());
        }

        let check = |stored: &Bytes| {
            let access = StoredAccess::decode(stored.clone()).map_err(|error| {
                let text = format!("the backup's roles and accounts are damaged ({error})");
                Failure::new(Reason::ArchiveDamaged, text)
            })?;
            if Policy::new(access)?.is_enforced() {
                return Err(loses_protection(plan));
            }
            Ok(())
        };
        match visit_values(&plan.archive, &plan.manifest, SecurityRecord::Access, check).await {
            // The restore may not need that file. If it does, it fails, or checks the record that
            // it finds before the cluster opens.
            Err(failure) if is_lost_file(&failure) => Ok(()),
            outcome => outcome,
        }
    }
}

/// Returns the refusal of a restore that would leave protected data without access control.
pub(super) fn loses_protection(plan: &RestorePlan) -> Failure {
    let text = format!(
        "{} is the backup of a cluster with access control, but this cluster has no access \
         control, so everybody could read and write the restored data. Restore into a cluster \
         with TLS, which turns access control on, or add --without-access-control",
        plan.archive.url()
    );
    refused(text)
}
