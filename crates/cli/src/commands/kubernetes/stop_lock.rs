//! Lets pods that are deleted together stop one after the other. Otherwise, each would find all
//! others healthy, and all would stop.
//!
//! The Lease `NAME-stop` names the last pod that was allowed to stop. It is held for as long as
//! that pod terminates, so it needs no clock. A pod finds it free, checks the cluster, and then
//! takes it, which fails if another pod has done so in between.

use serde_json::{Value, json};

use super::api::Api;
use super::pod::Pod;
use crate::failure::CommandError;

/// The lock at a moment at which it was free.
pub(super) struct StopLock {
    /// The change that gives it to this pod.
    claim: Value,
}

impl StopLock {
    /// Checks that the lock is free, and prepares to take it.
    ///
    /// # Errors
    /// If another pod holds it, or Kubernetes does not answer.
    pub(super) async fn find_free(api: &Api, pod: &Pod) -> Result<StopLock, CommandError> {
        let name = format!("{}-stop", pod.stateful_set);
        let Some(lease) = api.get("Lease", &name).await? else {
            return Err(CommandError::local(format!("the Lease {name} is missing")));
        };
        let holder = lease["spec"]["holderIdentity"].as_str().unwrap_or_default();
        check_released(api, pod, holder).await?;

        // With the version in it, the claim fails if another pod takes the lock first.
        let version = &lease["metadata"]["resourceVersion"];
        let identity = identity_if_terminating(api, &pod.name()).await?;
        let claim = json!({
            "kind": "Lease",
            "metadata": { "name": name, "resourceVersion": version },
            "spec": { "holderIdentity": identity },
        });
        Ok(StopLock { claim })
    }

    /// Takes the lock. Fails if the Lease has changed since it was found free.
    pub(super) async fn take(self, api: &Api) -> Result<(), CommandError> {
        api.merge(&self.claim).await?;
        Ok(())
    }
}

/// Fails if `holder`, the identity in the Lease, is that of another pod that is still terminating.
async fn check_released(api: &Api, pod: &Pod, holder: &str) -> Result<(), CommandError> {
    let Some((holder_name, _uid)) = holder.split_once('/') else {
        return Ok(());
    };
    if holder_name == pod.name() {
        return Ok(());
    }

    let identity = identity_if_terminating(api, holder_name).await?;
    if identity.as_deref() == Some(holder) {
        return Err(CommandError::local(format!("{holder_name} stops first")));
    }
    Ok(())
}

/// Returns a pod's identity, `NAME/UID`, if it exists and is terminating. The uid tells the pod
/// from its successors, which have the same name.
async fn identity_if_terminating(api: &Api, name: &str) -> Result<Option<String>, CommandError> {
    let Some(pod) = api.get("Pod", name).await? else {
        return Ok(None);
    };
    let is_terminating = !pod["metadata"]["deletionTimestamp"].is_null();
    if !is_terminating {
        return Ok(None);
    }

    let uid = pod["metadata"]["uid"].as_str().unwrap_or_default();
    Ok(Some(format!("{name}/{uid}")))
}
