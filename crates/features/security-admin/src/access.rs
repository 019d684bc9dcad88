//! Changes roles, accounts and quotas, and keeps the key that signs tokens.

use std::sync::Arc;

use bytes::Bytes;
use cirrus_auth::{Action, Policy, Resource, changes, password};
use cirrus_gateway::Records;
use cirrus_platform::threads;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{Caller, RequireCatalog, StoredAccess, StoredSecrets};
use cirrus_proto::v1::change_access_request::Change;
use cirrus_proto::v1::{ChangeAccessResponse, SetAccount};
use cirrus_routing::RequestPath;
use tokio::time::Instant;

use crate::peers::SecurityPeers;

/// Serves the requests that change who may do what.
pub struct AccessControl {
    path: RequestPath,
    records: Arc<Records>,
    nodes: Arc<SecurityPeers>,
}

impl AccessControl {
    pub(crate) fn new(
        path: &RequestPath,
        records: &Arc<Records>,
        nodes: &Arc<SecurityPeers>,
    ) -> Arc<Self> {
        Arc::new(AccessControl {
            path: path.clone(),
            records: records.clone(),
            nodes: nodes.clone(),
        })
    }

    /// Changes roles, accounts or quotas, and returns once every shard enforces the change.
    ///
    /// # Errors
    /// Those of [`changes::apply`] and of a catalog command; PERMISSION_DENIED if the caller has
    /// just lost its right.
    pub async fn change_access(
        &self,
        caller: &Caller,
        mut change: Change,
        deadline: Instant,
    ) -> Result<ChangeAccessResponse, Failure> {
        let rights = self.path.evaluators.rights();
        let description = changes::describe(&change);
        rights.check(caller, |check| {
            check(Action::Access, Resource::Request(&description))
        })?;

        if let Change::SetAccount(SetAccount {
            password: Some(password),
            ..
        }) = &mut change
            && !password.is_empty()
        {
            let plain = std::mem::take(password);
            *password = threads::spawn_blocking(move || password::hash(&plain)).await??;
        }

        let apply = |access: &mut StoredAccess| {
            // The caller may have lost its right since the check above.
            let before = Policy::new(access.clone())?;
            rights.check_quietly(&before, caller, |check| {
                check(Action::Access, Resource::Request(&description))
            })?;
            *access = changes::apply(&before, &change, self.path.cluster.now_ms())?;
            // Never store rules that the nodes could not put into force.
            Policy::new(access.clone()).map(drop)
        };
        let ((), index) = self.records.change_record(deadline, apply).await?;
        self.put_into_force(index, deadline).await?;
        Ok(ChangeAccessResponse {
            enforced: rights.policy().is_enforced(),
        })
    }

    /// Returns once every shard enforces the rights that the catalog has at this index or later.
    /// Fails with OUTCOME_UNKNOWN.
    pub async fn put_into_force(&self, index: u64, deadline: Instant) -> Result<(), Failure> {
        let requirement = RequireCatalog {
            catalog_index: index,
            ..Default::default()
        };
        self.nodes.require_everywhere(requirement, deadline).await
    }

    /// Adds the roles and accounts of a backup.
    pub async fn restore_access(
        &self,
        restored: &StoredAccess,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let merge = |access: &mut StoredAccess| {
            let before = Policy::new(access.clone())?;
            changes::merge(access, restored);
            let after = Policy::new(access.clone())?;
            // Nobody has credentials for a cluster that checks no rights, so a restored
            // administrator would lock everybody out.
            if !before.is_enforced() && after.is_enforced() {
                access.accounts.clone_from(&before.stored().accounts);
            }
            Ok(())
        };
        let ((), index) = self.records.change_record(deadline, merge).await?;
        self.put_into_force(index, deadline).await
    }

    /// Creates the account `admin` unless there is an administrator.
    pub(crate) async fn add_first_administrator(&self, deadline: Instant) -> Result<(), Failure> {
        let add = |access: &mut StoredAccess| {
            if !Policy::new(access.clone())?.is_enforced() {
                changes::add_first_administrator(access);
            }
            Ok(())
        };
        self.records.change_record(deadline, add).await.map(drop)
    }

    /// Returns the key that signs tokens, and creates it for the first token.
    ///
    /// # Errors
    /// Those of a catalog command.
    pub async fn signing_key(&self, deadline: Instant) -> Result<Bytes, Failure> {
        let known = self.records.secrets()?.token_key;
        if !known.is_empty() {
            return Ok(known);
        }
        let create = |secrets: &mut StoredSecrets| {
            if secrets.token_key.is_empty() {
                secrets.token_key = rand::random::<[u8; 32]>().to_vec().into();
            }
            Ok(secrets.token_key.clone())
        };
        let (key, index) = self.records.change_record(deadline, create).await?;
        // Asking makes each node learn the key. The answers do not matter.
        self.nodes.describe_nodes(index, deadline).await;
        Ok(key)
    }

    /// Voids the tokens from before the last rotation, also in open streams.
    pub(crate) async fn void_old_tokens(
        &self,
        key_number: u32,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let void = |access: &mut StoredAccess| {
            access.version += 1;
            access.oldest_token_key_number = access.oldest_token_key_number.max(key_number);
            Ok(())
        };
        let ((), index) = self.records.change_record(deadline, void).await?;
        self.put_into_force(index, deadline).await
    }
}
