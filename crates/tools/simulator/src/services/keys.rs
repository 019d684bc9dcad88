//! A key management service that all nodes share.

use std::collections::BTreeMap;
use std::time::Duration;

use cirrus_proto::{Failure, hex};
use cirrus_security_admin::KeyService;
use futures::future::BoxFuture;
use parking_lot::Mutex;

use super::Health;

#[derive(Default)]
pub(crate) struct KeyVault {
    pub(super) health: Health,
    /// By their ids.
    keys: Mutex<BTreeMap<String, String>>,
}

impl KeyVault {
    /// Whether a key exists, even if the service would not say so now.
    pub(crate) fn has(&self, id: &str) -> bool {
        self.keys.lock().contains_key(id)
    }

    /// Returns the ids of the keys that exist now.
    pub(crate) fn ids(&self) -> Vec<String> {
        self.keys.lock().keys().cloned().collect()
    }

    fn answer(&self, arguments: &[&str]) -> Result<String, Failure> {
        let mut keys = self.keys.lock();
        match *arguments {
            ["create"] => {
                let id = hex(&rand::random::<[u8; 8]>());
                let key = hex(&rand::random::<[u8; 32]>());
                keys.insert(id.clone(), key.clone());
                Ok(format!("{id} {key}"))
            }
            ["get", id] => keys
                .get(id)
                .cloned()
                .ok_or_else(|| Failure::internal(format!("there is no key {id}"))),
            ["destroy", id] => {
                if keys.remove(id).is_some() {
                    tracing::info!(id, "the key service destroys a key");
                }
                Ok(String::new())
            }
            _ => Err(Failure::internal(format!(
                "the key service does not know {arguments:?}"
            ))),
        }
    }
}

impl KeyService for KeyVault {
    fn request<'r>(&'r self, arguments: &'r [&'r str]) -> BoxFuture<'r, Result<String, Failure>> {
        Box::pin(async move {
            let answer = self.health.serve(async { self.answer(arguments) }).await;
            answer.unwrap_or_else(|| Err(Failure::internal("the key service fails")))
        })
    }

    /// Shorter than in reality, so that checks meet outages within one run.
    fn check_interval(&self) -> Duration {
        Duration::from_secs(10)
    }
}
