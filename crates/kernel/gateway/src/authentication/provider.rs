//! Keeps the public keys of an identity provider current.
//!
//! One task reads them: regularly, and early if a JWT names an unknown key. Requests only wait for
//! that task, so no number of forged JWTs causes more reads, and a cancelled request aborts none.

use std::time::Duration;

use cirrus_auth::jwt::{Provider, PublicKeys};
use cirrus_limiter::{Limiter, Tenant};
use cirrus_proto::internal::v1::Caller;
use cirrus_proto::{Failure, Reason, with_causes};
use parking_lot::RwLock;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until, timeout};

const FILE_INTERVAL: Duration = Duration::from_secs(1);
const URL_INTERVAL: Duration = Duration::from_secs(60);
const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// Minimum time between two reads that unknown keys have caused.
const EARLY_READ_INTERVAL: Duration = Duration::from_secs(5);
/// How long a request waits for such a read.
const EARLY_READ_WAIT: Duration = Duration::from_secs(2);
/// Maximum number of requests that wait. Anybody can send them, and they hold their memory.
const WAITING_MAX: usize = 64;
const FETCH_BOUND: Duration = Duration::from_secs(10);
const DOCUMENT_BYTES_MAX: usize = 1 << 20;
/// While earlier keys are in use, reads must fail for this long before that is reported.
const FAILURE_GRACE: Duration = Duration::from_secs(10);
/// The firewalls in front of many providers refuse requests without this header.
const USER_AGENT: &str = concat!("cirrus/", env!("CARGO_PKG_VERSION"));

/// Where the keys are.
enum KeySource {
    File(String),
    Url(String),
    /// At the URL that the issuer's configuration names.
    Discovery,
}

/// An unbroken series of failed reads.
struct Outage {
    since: Instant,
    /// Why the latest read has failed.
    problem: String,
}

/// Why a node cannot read the identity provider's keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JwtKeysProblem {
    /// The node has no keys.
    Unavailable(String),
    /// The node uses the keys of an earlier read.
    Stale(String),
}

pub(super) struct IdentityProvider {
    provider: Provider,
    source: KeySource,
    /// `None` until they were read for the first time.
    keys: RwLock<Option<PublicKeys>>,
    /// When the last successful read began.
    current_as_of: watch::Sender<Option<Instant>>,
    unknown_key_seen: Notify,
    waiting: Limiter,
}

impl IdentityProvider {
    /// `keys` is the file or the URL with the keys. If it is empty, the issuer names the URL.
    pub(super) fn new(provider: Provider, keys: String) -> IdentityProvider {
        let source = if keys.is_empty() {
            KeySource::Discovery
        } else if keys.contains("://") {
            KeySource::Url(keys)
        } else {
            KeySource::File(keys)
        };
        IdentityProvider {
            provider,
            source,
            keys: RwLock::default(),
            current_as_of: watch::Sender::new(None),
            unknown_key_seen: Notify::new(),
            waiting: Limiter::with_metric("waits for a JWT's key", WAITING_MAX),
        }
    }

    /// Returns the roles that all of the provider's callers have.
    pub(super) fn roles(&self) -> &[String] {
        &self.provider.roles
    }

    pub(super) fn verify(&self, jwt: &str, now_ms: u64) -> Result<Caller, Failure> {
        match &*self.keys.read() {
            Some(keys) => self.provider.verify(keys, jwt, now_ms),
            None => Err(Failure::new(
                Reason::NotReady,
                "this node has not loaded the identity provider's public keys yet; retry, and \
                 check the node's log if the error persists",
            )),
        }
    }

    /// Whether a JWT names a key that the provider may have added since the last read.
    pub(super) fn lacks_key_of(&self, jwt: &str) -> bool {
        let keys = self.keys.read();
        keys.as_ref().is_some_and(|keys| keys.lack_key_of(jwt))
    }

    /// Waits until the keys are at least as new as this request. Fails with NOT_READY if that takes
    /// too long, since the JWT may be valid, and a client would not retry a refusal.
    pub(super) async fn refresh(&self) -> Result<(), Failure> {
        let arrived = Instant::now();
        let mut current_as_of = self.current_as_of.subscribe();
        self.unknown_key_seen.notify_one();

        let refreshed = current_as_of.wait_for(|as_of| *as_of >= Some(arrived));
        if let Ok(_permit) = self.waiting.try_acquire(Tenant::NONE)
            && timeout(EARLY_READ_WAIT, refreshed).await.is_ok()
        {
            return Ok(());
        }
        let problem = "the JWT names an unknown signing key, and this node has not yet been able \
                       to refresh the identity provider's keys; retry shortly";
        Err(Failure::new(Reason::NotReady, problem))
    }

    /// Reads the keys until the node stops, and calls `changed` after they have changed. If that
    /// fails, the earlier keys stay in use. After each read, `report` gets the problem, if any.
    pub(super) async fn follow(&self, changed: impl Fn(), report: impl Fn(Option<JwtKeysProblem>)) {
        self.follow_with(|| self.read(), changed, report).await;
    }

    /// Like [`Self::follow`], with any way to `read` the keys.
    async fn follow_with<Reading>(
        &self,
        read: impl Fn() -> Reading,
        changed: impl Fn(),
        report: impl Fn(Option<JwtKeysProblem>),
    ) where
        Reading: Future<Output = Result<Vec<u8>, String>>,
    {
        let mut last_answer = None;
        let mut outage: Option<Outage> = None;
        let mut next_early_read = Instant::now();
        loop {
            let began = Instant::now();
            let answer = read().await;

            // The same keys are not parsed again, and the same problem is logged only once.
            if last_answer.as_ref() != Some(&answer) {
                let parsed = answer.clone().and_then(|json| PublicKeys::parse(&json));
                match parsed {
                    Ok(keys) => {
                        *self.keys.write() = Some(keys);
                        changed();
                        outage = None;
                    }
                    Err(problem) => {
                        tracing::warn!(
                            problem,
                            "cannot load the identity provider's public keys, which verify JWTs; \
                             this node keeps trying; check the [jwt] settings, and that this node \
                             can reach the provider"
                        );
                        let since = outage.map_or(began, |earlier| earlier.since);
                        outage = Some(Outage { since, problem });
                    }
                }
            }
            last_answer = Some(answer);
            report(outage.as_ref().and_then(|outage| self.problem_of(outage)));

            let is_usable = outage.is_none();
            if is_usable {
                self.current_as_of.send_replace(Some(began));
            }

            let pause = match self.source {
                KeySource::File(_) => FILE_INTERVAL,
                _ if is_usable => URL_INTERVAL,
                _ => RETRY_PAUSE,
            };
            let early_read = async {
                self.unknown_key_seen.notified().await;
                sleep_until(next_early_read).await;
            };
            if timeout(pause, early_read).await.is_ok() {
                next_early_read = Instant::now() + EARLY_READ_INTERVAL;
            }
        }
    }

    /// Returns what an outage means for this node; `None` while it may be a brief one.
    fn problem_of(&self, outage: &Outage) -> Option<JwtKeysProblem> {
        let problem = outage.problem.clone();
        if self.keys.read().is_none() {
            return Some(JwtKeysProblem::Unavailable(problem));
        }
        let has_lasted = outage.since.elapsed() >= FAILURE_GRACE;
        has_lasted.then_some(JwtKeysProblem::Stale(problem))
    }

    /// Returns the keys as a JSON Web Key Set.
    async fn read(&self) -> Result<Vec<u8>, String> {
        match &self.source {
            KeySource::File(path) => tokio::fs::read(path)
                .await
                .map_err(|error| format!("{path}: {error}")),
            KeySource::Url(url) => fetch(url).await,
            KeySource::Discovery => {
                let discovery_url = self.provider.discovery_url();
                let keys_url = fetch(&discovery_url)
                    .await
                    .and_then(|configuration| self.provider.keys_url(&configuration))
                    .map_err(|problem| format!("{discovery_url}: {problem}"))?;
                fetch(&keys_url).await
            }
        }
    }
}

async fn fetch(url: &str) -> Result<Vec<u8>, String> {
    // The URL may have a secret.
    let describe = |error: reqwest::Error| with_causes(&error.without_url());
    cirrus_tls::install_provider();
    let client = reqwest::Client::builder()
        .timeout(FETCH_BOUND)
        .user_agent(USER_AGENT)
        .https_only(true)
        .build()
        .map_err(describe)?;

    let mut answer = client
        .get(url)
        .send()
        .await
        .and_then(reqwest::Response::error_for_status)
        .map_err(describe)?;

    let mut json = Vec::new();
    while let Some(chunk) = answer.chunk().await.map_err(describe)? {
        json.extend_from_slice(&chunk);
        if json.len() > DOCUMENT_BYTES_MAX {
            return Err(format!(
                "the response is larger than the limit of {DOCUMENT_BYTES_MAX} bytes"
            ));
        }
    }
    Ok(json)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::cell::Cell;

    use base64::Engine as _;
    use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
    use tokio::time::sleep;

    use super::*;

    /// A provider's server, with one key.
    struct KeyServer {
        /// `None` while it is down.
        key_id: Cell<Option<&'static str>>,
        reads: Cell<u32>,
        /// What the node has reported last.
        reported: Cell<Option<JwtKeysProblem>>,
    }

    impl KeyServer {
        async fn read(&self) -> Result<Vec<u8>, String> {
            self.reads.set(self.reads.get() + 1);
            let id = self.key_id.get().ok_or("it is down")?;
            let point = BASE64.encode([0; 32]);
            let key = format!(r#"{{"kty":"OKP","crv":"Ed25519","kid":"{id}","x":"{point}"}}"#);
            Ok(format!(r#"{{"keys":[{key}]}}"#).into_bytes())
        }
    }

    fn jwt_with_key(id: &str) -> String {
        BASE64.encode(format!(r#"{{"alg":"EdDSA","kid":"{id}"}}"#)) + ".e30.AA"
    }

    /// Runs a test once the key "old" has been read.
    async fn with_provider(test: impl AsyncFnOnce(&IdentityProvider, &KeyServer)) {
        let provider = IdentityProvider::new(Provider::default(), String::new());
        let server = KeyServer {
            key_id: Cell::new(Some("old")),
            reads: Cell::new(0),
            reported: Cell::new(None),
        };
        let testing = async {
            sleep(Duration::from_millis(1)).await;
            test(&provider, &server).await;
        };
        let report = |problem| server.reported.set(problem);
        let following = provider.follow_with(|| server.read(), || {}, report);
        tokio::select! {
            () = following => unreachable!("it never ends"),
            () = testing => {}
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_first_read_is_reported() {
        let provider = IdentityProvider::new(Provider::default(), String::new());
        let reported = Cell::new(None);
        let read = || std::future::ready(Err("it is down".to_owned()));
        let following = provider.follow_with(read, || {}, |problem| reported.set(problem));
        timeout(RETRY_PAUSE, following).await.unwrap_err();
        let unavailable = JwtKeysProblem::Unavailable("it is down".to_owned());
        assert_eq!(reported.take(), Some(unavailable));
    }

    #[tokio::test(start_paused = true)]
    async fn a_lost_provider_is_reported_until_it_is_back() {
        with_provider(async |_, server| {
            server.key_id.set(None);
            sleep(URL_INTERVAL + RETRY_PAUSE).await;
            assert_eq!(server.reported.take(), None);

            sleep(FAILURE_GRACE).await;
            let stale = JwtKeysProblem::Stale("it is down".to_owned());
            assert_eq!(server.reported.replace(Some(stale.clone())), Some(stale));

            server.key_id.set(Some("old"));
            sleep(RETRY_PAUSE).await;
            assert_eq!(server.reported.take(), None);
        })
        .await;
    }

    #[tokio::test]
    async fn a_failed_fetch_names_its_cause() {
        let problem = fetch("http://localhost/keys").await.unwrap_err();
        assert!(problem.contains("scheme is not allowed"), "{problem}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_key_is_fetched_at_once() {
        with_provider(async |provider, server| {
            server.key_id.set(Some("new"));
            assert!(provider.lacks_key_of(&jwt_with_key("new")));
            provider.refresh().await.unwrap();
            assert!(!provider.lacks_key_of(&jwt_with_key("new")));
        })
        .await;
    }

    #[tokio::test(start_paused = true)]
    async fn unknown_keys_cause_one_read_in_five_seconds() {
        with_provider(async |provider, server| {
            let flood = (0..1200).map(async |number| {
                sleep(Duration::from_millis(10 * number)).await;
                provider.refresh().await
            });
            futures::future::join_all(flood).await;
            assert_eq!(
                server.reads.get(),
                4,
                "at the start, and after 0, 5 and 10 s"
            );
        })
        .await;
    }

    #[tokio::test(start_paused = true)]
    async fn while_the_provider_is_down_old_keys_work_and_new_ones_can_be_retried() {
        with_provider(async |provider, server| {
            server.key_id.set(None);
            let failure = provider.refresh().await.unwrap_err();
            assert_eq!(failure.reason, Reason::NotReady);
            assert!(provider.keys.read().is_some());
        })
        .await;
    }
}
