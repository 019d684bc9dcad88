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
    /// # Errors
    /// If another pod holds it, or Kubernetes does not answer.
    pub(super) async fn find_free(api: &Api, pod: &Pod) -> Result<StopLock, CommandError> {
        let name = format!("{}-stop", pod.stateful_set);
        let lease = api.get("Lease", &name).await?;
        let lease =
            lease.ok_or_else(|| CommandError::local(format!("the Lease {name} is missing")))?;
        let holder = lease["spec"]["holderIdentity"].as_str().unwrap_or_default();
        if let Some((other, _)) = holder
            .split_once('/')
            .filter(|(other, _)| *other != pod.name())
            && identity_if_terminating(api, other).await?.as_deref() == Some(holder)
        {
            return Err(CommandError::local(format!("{other} stops first")));
        }
        let metadata =
            json!({ "name": name, "resourceVersion": lease["metadata"]["resourceVersion"] });
        let spec = json!({ "holderIdentity": identity_if_terminating(api, &pod.name()).await? });
        Ok(StopLock {
            claim: json!({ "kind": "Lease", "metadata": metadata, "spec": spec }),
        })
    }

    pub(super) async fn take(self, api: &Api) -> Result<(), CommandError> {
        Ok(api.merge(&self.claim).await.map(drop)?)
    }
}

/// Returns a text that tells a pod from its successors, which have the same name.
async fn identity_if_terminating(api: &Api, name: &str) -> Result<Option<String>, CommandError> {
    let pod = api
        .get("Pod", name)
        .await?
        .filter(|pod| !pod["metadata"]["deletionTimestamp"].is_null());
    Ok(pod.map(|pod| {
        format!(
            "{name}/{}",
            pod["metadata"]["uid"].as_str().unwrap_or_default()
        )
    }))
}
