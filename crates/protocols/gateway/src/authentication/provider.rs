//! Keeps the public keys of an identity provider, from a file or a URL.

use std::time::Duration;

use cirrus_auth::jwt::{Provider, PublicKeys};
use cirrus_proto::internal::v1::Caller;
use cirrus_proto::{Failure, Reason};
use parking_lot::RwLock;

const FILE_INTERVAL: Duration = Duration::from_secs(1);
const URL_INTERVAL: Duration = Duration::from_secs(60);
const RETRY_PAUSE: Duration = Duration::from_secs(2);
const FETCH_BOUND: Duration = Duration::from_secs(10);
const KEYS_BYTES_MAX: usize = 1 << 20;

pub(super) struct IdentityProvider {
    provider: Provider,
    source: String,
    /// `None` until they were read for the first time.
    keys: RwLock<Option<PublicKeys>>,
}

impl IdentityProvider {
    /// `source` is the file or the URL with the keys.
    pub(super) fn new(provider: Provider, source: String) -> IdentityProvider {
        IdentityProvider {
            provider,
            source,
            keys: RwLock::default(),
        }
    }

    pub(super) fn verify(&self, jwt: &str, now_ms: u64) -> Result<Caller, Failure> {
        match &*self.keys.read() {
            Some(keys) => self.provider.verify(keys, jwt, now_ms),
            None => Err(Failure::new(
                Reason::NotReady,
                "this node has not read the identity provider's keys yet: see its log",
            )),
        }
    }

    /// Reads the keys regularly, and calls `changed` after they have changed. If that fails, the
    /// earlier keys stay in use.
    pub(super) async fn follow(&self, changed: impl Fn()) {
        let is_url = self.source.contains("://");
        let mut last_read = None;
        loop {
            let read = if is_url {
                self.fetch().await
            } else {
                tokio::fs::read(&self.source)
                    .await
                    .map_err(|error| error.to_string())
            };

            // The same keys are not parsed again, and the same problem is logged only once.
            if last_read.as_ref() != Some(&read) {
                let parsed = match &read {
                    Ok(json) => PublicKeys::parse(json),
                    Err(problem) => Err(problem.clone()),
                };
                match parsed {
                    Ok(keys) => {
                        *self.keys.write() = Some(keys);
                        changed();
                    }
                    Err(problem) => tracing::warn!(problem, "cannot read the keys in jwt.keys"),
                }
            }

            let pause = if !is_url {
                FILE_INTERVAL
            } else if read.is_ok() {
                URL_INTERVAL
            } else {
                RETRY_PAUSE
            };
            last_read = Some(read);
            tokio::time::sleep(pause).await;
        }
    }

    async fn fetch(&self) -> Result<Vec<u8>, String> {
        let describe = |error: reqwest::Error| error.without_url().to_string();
        cirrus_tls::install_provider();
        let client = reqwest::Client::builder()
            .timeout(FETCH_BOUND)
            .https_only(true)
            .build()
            .map_err(describe)?;

        let mut answer = client
            .get(&self.source)
            .send()
            .await
            .and_then(reqwest::Response::error_for_status)
            .map_err(describe)?;

        let mut json = Vec::new();
        while let Some(chunk) = answer.chunk().await.map_err(describe)? {
            json.extend_from_slice(&chunk);
            if json.len() > KEYS_BYTES_MAX {
                return Err(format!("the answer has more than {KEYS_BYTES_MAX} bytes"));
            }
        }
        Ok(json)
    }
}
