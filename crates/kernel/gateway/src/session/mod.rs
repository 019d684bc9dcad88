//! For protocols that log in once and have no request ids. The node attaches its own, and retries
//! through a change of leader, unless the client has given up.

mod chains;
mod login;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cirrus_auth::{Action, Resource};
use cirrus_evaluator::{Claim, Shares};
use cirrus_limiter::Tenant;
use cirrus_platform::requesters;
use cirrus_platform::retry::RetryPolicy;
use cirrus_proto::internal::v1::Caller;
use cirrus_proto::v1::{KeyValuePair, RequestId, ScanRequest};
use cirrus_proto::{Advice, Failure, Reason, Rpc};
use futures::TryStreamExt as _;
use parking_lot::Mutex;
use tokio::time::Instant;

pub use self::login::Transport;
use crate::drain::{Drain, Phase};
use crate::redaction::Audience;
use crate::{Authenticated, Gateway, Messages, Operation, RequestHead, RequestPermit};

const RETRIES_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY: RetryPolicy = RetryPolicy::fixed(Duration::from_millis(50));

/// Opens the sessions of one protocol.
pub struct Sessions {
    gateway: Arc<Gateway>,
    protocol: &'static str,
    /// The last request id of each client id that is not in use. Connections share them, since
    /// shards remember each for minutes.
    idle_ids: Mutex<Vec<RequestId>>,
}

/// A client that has logged in.
pub struct Session {
    shared: Arc<Sessions>,
    head: RequestHead,
}

impl Sessions {
    /// `protocol` names a refused login in the audit log.
    pub fn new(gateway: Arc<Gateway>, protocol: &'static str) -> Arc<Sessions> {
        Arc::new(Sessions {
            gateway,
            protocol,
            idle_ids: Mutex::default(),
        })
    }

    /// Whether a login without a secret is certain to be refused.
    pub fn needs_secret(&self, transport: &dyn Transport) -> bool {
        let names_caller = transport
            .certificate()
            .is_some_and(|certificate| certificate.names.is_some());
        let rights = self.gateway.evaluators().rights();
        !names_caller && rights.policy().is_enforced()
    }

    /// `secret` is an account and its password, or `_token` and a token. Without one, the caller is
    /// that of the certificate, or anonymous.
    ///
    /// # Errors
    /// Like [`Gateway::authenticate`].
    pub async fn log_in(
        self: &Arc<Self>,
        transport: &dyn Transport,
        secret: Option<[&[u8]; 2]>,
    ) -> Result<Session, Failure> {
        let attempt = |_| login::log_in(&self.gateway, transport, self.protocol, secret);
        let client = retrying(self.gateway.drain(), RETRIES_TIMEOUT, attempt).await?;
        Ok(self.open(client))
    }

    /// Opens a session for a caller whose credentials another node of the cluster has verified.
    pub fn open_for_peer(self: &Arc<Self>, caller: Caller) -> Session {
        self.open(Authenticated {
            tenant: Tenant::of_caller(&caller),
            audience: Audience::of(&caller),
            caller,
        })
    }

    fn open(self: &Arc<Self>, client: Authenticated) -> Session {
        Session {
            shared: self.clone(),
            head: RequestHead {
                protocol: self.protocol,
                client,
                timeout: None,
                is_forwarded: false,
                origin: None,
                trace: None,
                memory: RequestPermit::default(),
                is_parsing_counted: false,
            },
        }
    }
}

impl Session {
    /// Returns who has logged in.
    pub fn client(&self) -> &Authenticated {
        &self.head.client
    }

    /// Returns a session for slow operations. An attempt has the longest deadline that the node
    /// allows, and is retried for that much longer.
    #[must_use]
    pub fn with_longest_deadline(&self) -> Session {
        let timeout = Duration::from_millis(self.shared.gateway.limits().deadline_max_ms);
        Session {
            shared: self.shared.clone(),
            head: RequestHead {
                timeout: Some(timeout),
                ..self.head.clone()
            },
        }
    }

    fn retries_timeout(&self) -> Duration {
        RETRIES_TIMEOUT + self.head.timeout.unwrap_or_default()
    }

    /// Returns why the client's credentials no longer count, if they have expired or were revoked
    /// since the login.
    pub fn revocation(&self) -> Option<Failure> {
        // Other failures, such as NOT_READY, are no revocation. Each request waits those out.
        self.check_caller()
            .err()
            .filter(|failure| failure.reason == Reason::Unauthenticated)
    }

    /// Checks that the client may read a key. A refusal is audited.
    ///
    /// # Errors
    /// UNAUTHENTICATED, PERMISSION_DENIED, NOT_READY.
    pub fn check_read(&self, key: &[u8]) -> Result<(), Failure> {
        let rights = self.shared.gateway.authorizer.rights();
        rights.check_quietly(&rights.policy(), self.client().caller(), |check| {
            check(Action::Read, Resource::Key(key))
        })
    }

    /// Whether the client's node has been without a quorum for longer than an election takes.
    pub fn is_cut_off(&self) -> bool {
        self.shared.gateway.cluster().is_cut_off()
    }

    /// Whether the client may read the keys with this prefix. A refusal is not audited.
    pub fn may_read_prefix(&self, prefix: &[u8]) -> bool {
        let policy = self.shared.gateway.authorizer.rights().policy();
        policy
            .decide(
                self.client().caller(),
                Action::Read,
                &Resource::Prefix(prefix),
            )
            .allowed
    }

    /// Admits a command that the protocol answers without a shard: checks the credentials, and
    /// waits until the client's share and its user's quota allow another request.
    ///
    /// # Errors
    /// Like [`Session::read`].
    pub async fn admit(&self) -> Result<(), Failure> {
        let deadline = Instant::now() + RETRIES_TIMEOUT;
        retrying(self.drain(), self.retries_timeout(), |_| async {
            self.check_caller()?;
            // It needs no shard, so it does not queue behind requests that wait for one.
            self.shares().await_credit(self.claim(), deadline).await?;
            let policy = self.shared.gateway.authorizer.rights().policy();
            self.shares().enter_now(self.claim(), &policy).map(drop)
        })
        .await
    }

    /// Runs the protocol's own work on this thread, and charges its time. The client's next
    /// requests wait for any debt.
    pub fn measure(&self, work: &mut dyn FnMut()) {
        self.shares().measure(self.claim(), work);
    }

    /// Returns how long the protocol's own work must pause before it goes on.
    pub fn pause_owed(&self) -> Duration {
        self.shares().pause_owed(self.claim())
    }

    fn check_caller(&self) -> Result<(), Failure> {
        let rights = self.shared.gateway.authorizer.rights();
        rights.check_caller(
            &rights.policy(),
            self.client().caller(),
            self.shared.protocol,
        )
    }

    fn drain(&self) -> &Drain {
        self.shared.gateway.drain()
    }

    fn shares(&self) -> &Arc<Shares> {
        self.shared.gateway.evaluators().shares()
    }

    fn claim(&self) -> Claim<'_> {
        Claim::of_caller(self.client().caller(), b"")
    }

    /// Serves an operation that is safe to repeat.
    ///
    /// # Errors
    /// Those that waiting does not fix, and others after 30 seconds.
    pub async fn read<O: Operation + Clone + Sync>(
        &self,
        operation: O,
    ) -> Result<O::Response, Failure> {
        retrying(self.drain(), self.retries_timeout(), |_| {
            self.serve(operation.clone())
        })
        .await
    }

    /// Like [`Session::read`], for a registered method with one response.
    ///
    /// # Errors
    /// Like [`Session::read`].
    pub async fn call<R: Rpc>(&self, request: R) -> Result<R::Response, Failure> {
        let gateway = &self.shared.gateway;
        retrying(self.drain(), self.retries_timeout(), |_| {
            self.attempt(gateway.call(self.head.clone(), request.clone()))
        })
        .await
    }

    /// Like [`Session::call`], for a method with a stream of responses. Only its start is retried.
    ///
    /// # Errors
    /// Like [`Session::read`].
    pub async fn open_stream<R: Rpc>(&self, request: R) -> Result<Messages<R::Response>, Failure> {
        let gateway = &self.shared.gateway;
        retrying(self.drain(), self.retries_timeout(), |_| {
            self.attempt(gateway.open_stream(self.head.clone(), request.clone()))
        })
        .await
    }

    /// Returns all pairs of a scan, which should have a limit.
    ///
    /// # Errors
    /// Like [`Session::read`].
    pub async fn scan(&self, request: ScanRequest) -> Result<Vec<KeyValuePair>, Failure> {
        retrying(self.drain(), self.retries_timeout(), |_| async {
            self.serve(request.clone())
                .await?
                .map_ok(|page| page.pairs)
                .try_concat()
                .await
        })
        .await
    }

    /// Serves an operation at most once. `make` gets its id, and whether this is the first attempt.
    ///
    /// # Errors
    /// Like [`Session::read`]. Unless it is OUTCOME_UNKNOWN, nothing has changed.
    pub async fn write<O: Operation>(
        &self,
        make: impl Fn(RequestId, bool) -> O + Sync,
    ) -> Result<O::Response, Failure> {
        if requesters::all_have_left() {
            let message = "the client closed its connection while the command waited; keep the \
                           connection open until the last reply";
            return Err(Failure::new(Reason::DeadlineExceeded, message));
        }

        let id = self.take_request_id();
        let outcome = retrying(self.drain(), self.retries_timeout(), |is_first| {
            self.serve(make(id.clone(), is_first))
        })
        .await;
        self.shared.idle_ids.lock().push(id);
        outcome
    }

    /// Returns the next request id of an idle client id, or the first of a new one.
    fn take_request_id(&self) -> RequestId {
        let new_client = || RequestId {
            client_id: Bytes::copy_from_slice(&rand::random::<[u8; 16]>()),
            ..Default::default()
        };
        let last = self.shared.idle_ids.lock().pop().unwrap_or_else(new_client);

        let sequence = last.sequence + 1;
        RequestId {
            sequence,
            // A client id has one request or chain at a time, so no earlier one is repeated.
            acknowledged_below: sequence,
            sent_at_ms: self.shared.gateway.now_ms(),
            ..last
        }
    }

    /// Makes one attempt at an operation, without retries.
    ///
    /// # Errors
    /// Like [`Gateway::serve`].
    pub async fn serve<O: Operation>(&self, operation: O) -> Result<O::Response, Failure> {
        let began = Instant::now();
        // Boxed, so that an idle connection stays small.
        let routed = Box::pin(self.shared.gateway.serve(self.head.clone(), operation)).await;
        self.note_wait(began);
        Ok(routed?.value)
    }

    /// Like [`Session::serve`], for a request that is under way.
    async fn attempt<T>(&self, serving: impl Future<Output = T>) -> T {
        let began = Instant::now();
        let outcome = serving.await;
        self.note_wait(began);
        outcome
    }

    fn note_wait(&self, began: Instant) {
        // An operation with the longest deadline is slow even in a healthy cluster.
        if self.head.timeout.is_none() {
            requesters::note_wait(began);
        }
    }
}

/// Repeats `attempt`, which is told whether it is the first, until it succeeds, fails for good,
/// loses its clients, or runs out of time, as it does when the node stops. Once an attempt has had
/// an unknown outcome, so has the whole.
async fn retrying<T, F: Future<Output = Result<T, Failure>>>(
    drain: &Drain,
    timeout: Duration,
    attempt: impl Fn(bool) -> F,
) -> Result<T, Failure> {
    let mut retries = RETRY.start_until(Instant::now() + timeout);
    let mut unknown_outcome = None;
    loop {
        let is_first = retries.attempt() == 1;
        let failure = match attempt(is_first).await {
            Ok(answer) => return Ok(answer),
            Err(failure) => failure,
        };
        // After a later failure, the earlier attempt may still take effect.
        if failure.advice() == Advice::OutcomeUnknown {
            unknown_outcome = Some(Failure::new(Reason::OutcomeUnknown, &failure.message));
        }

        let usual_pause = retries.next_pause();
        let pause = failure.retry_after.unwrap_or(usual_pause);
        let is_final = failure.is_permanent() || failure.reason == Reason::DiskFull;
        let has_time = retries.has_time_for(pause) && !drain.has_reached(Phase::Overdue);
        if is_final {
            return Err(unknown_outcome.unwrap_or(failure));
        }
        if !has_time {
            requesters::note_timeout();
            return Err(unknown_outcome.unwrap_or(failure));
        }
        tokio::time::sleep(pause).await;

        requesters::note_delay();
        if requesters::all_have_left() {
            return Err(unknown_outcome.unwrap_or(failure));
        }
    }
}
