//! Makes the nodes one Redis. Each keeps its own connections, and a command that concerns those of
//! all nodes asks the others on behalf of its caller.
//!
//! A node that refuses connections may still have its state, since a firewall refuses in the same
//! way. Whoever may subscribe in one database sees the channel names of those who listen to all
//! databases.

use std::sync::Arc;
use std::time::Duration;

use cirrus_proto::internal::v1::redis_peer_request::Kind;
use cirrus_proto::internal::v1::{RedisPeerRequest, RedisPeerResponse};
use cirrus_redis_commands::{Error, fail};

use crate::backend::Backend;
use crate::metering::measured;
use crate::service::Service;
use crate::tenant::Tenant;
use crate::{AbsentNodes, RedisAnswers, client_commands, totals};

/// Less than the sender waits, so that one caller's costly request cannot make this node count as
/// absent for all callers.
const WORK_TIMEOUT: Duration = Duration::from_secs(1);

/// Sends a request to the other nodes. In a Redis Cluster, it concerns none of them.
pub(crate) async fn send(tenant: &Tenant, kind: Kind, absent: AbsentNodes) -> RedisAnswers {
    if !tenant.spans_nodes {
        return RedisAnswers::default();
    }

    let backend = &tenant.backend;
    let request = RedisPeerRequest {
        caller: Some(backend.caller().clone()),
        erasures: backend.erasures(),
        script_epoch: tenant.scripts.lock().epoch(),
        kind: Some(kind),
    };
    let answers = backend.ask_others(&request, absent).await;

    for response in &answers.responses {
        tenant.scripts.lock().advance_to(response.script_epoch);
    }
    answers
}

/// Returns the responses of the other nodes that are reached.
pub(crate) async fn ask(tenant: &Tenant, kind: Kind) -> Vec<RedisPeerResponse> {
    send(tenant, kind, AbsentNodes::Skip).await.responses
}

/// Like [`ask`], but fails if a node refuses the request.
pub(crate) async fn try_ask(tenant: &Tenant, kind: Kind) -> Result<Vec<RedisPeerResponse>, Error> {
    unless_refused(ask(tenant, kind).await)
}

/// Like [`try_ask`], but also fails unless every node answers. The request must be safe to repeat.
pub(crate) async fn confirm(tenant: &Tenant, kind: Kind) -> Result<Vec<RedisPeerResponse>, Error> {
    let answers = send(tenant, kind, AbsentNodes::Ask).await;
    check_no_gaps(&answers.gaps)?;
    unless_refused(answers.responses)
}

/// A node that seems to be dead may only be cut off, and still have its clients and their state.
pub(crate) fn check_no_gaps(gaps: &[String]) -> Result<(), Error> {
    if gaps.is_empty() {
        return Ok(());
    }
    fail(format!(
        "{}. This command needs all nodes. It may have taken effect on some of them, and is safe \
         to repeat",
        gaps.join(", and ")
    ))
}

pub(crate) fn unless_refused(
    responses: Vec<RedisPeerResponse>,
) -> Result<Vec<RedisPeerResponse>, Error> {
    match responses.iter().find(|response| !response.error.is_empty()) {
        Some(refusal) => Err(Error::Reply(refusal.error.clone().into())),
        None => Ok(responses),
    }
}

impl Service {
    /// Answers another node. `backend` must be that of the request's caller.
    pub async fn answer_peer(
        &self,
        backend: Arc<dyn Backend>,
        request: RedisPeerRequest,
    ) -> RedisPeerResponse {
        let visit = Visit {
            service: self,
            tenant: self.join(backend.clone()),
        };
        let work = measured(&*backend, visit.answer(request));
        let outcome = match tokio::time::timeout(WORK_TIMEOUT, work).await {
            Ok(outcome) => outcome,
            Err(_) => fail(format!(
                "this command exceeded the time limit of {WORK_TIMEOUT:?} on a node; retry when \
                 the node is less busy"
            )),
        };
        outcome.unwrap_or_else(|error| RedisPeerResponse {
            error: error.into_text(),
            ..RedisPeerResponse::default()
        })
    }
}

/// Holds a tenant for another node's request, as a connection would.
struct Visit<'s> {
    service: &'s Service,
    tenant: Arc<Tenant>,
}

impl Visit<'_> {
    async fn answer(&self, request: RedisPeerRequest) -> Result<RedisPeerResponse, Error> {
        let tenant = &*self.tenant;
        let backend = &*tenant.backend;
        let mut response = RedisPeerResponse::default();
        let Some(kind) = request.kind else {
            return Ok(response);
        };

        tenant.forget_scripts_if_erased();
        response.script_epoch = tenant.scripts.lock().epoch();
        tenant.scripts.lock().advance_to(request.script_epoch);

        match kind {
            Kind::CountSubscribers(query) => {
                response.topics = tenant.listeners.count(backend, &query).await?
            }
            Kind::ListTopics(query) => {
                response.topics = tenant.listeners.list(backend, &query).await?
            }

            // One of the two nodes still has the scripts of a user who is erased.
            Kind::KeepScripts(_) | Kind::FindScripts(_)
                if request.erasures != backend.erasures() => {}
            Kind::KeepScripts(keep) => {
                let mut cache = tenant.scripts.lock();
                if cache.epoch() == request.script_epoch {
                    for script in &keep.scripts {
                        cache.add(backend, script)?;
                    }
                }
            }
            Kind::FindScripts(find) => {
                for sha1 in &find.hashes {
                    let cached = tenant.scripts.lock().get(sha1);
                    response.scripts.extend(cached.map(|cached| cached.script));
                }
            }
            // The request's epoch has done it.
            Kind::FlushScripts(_) => {}

            Kind::ClientCommand(command) => return client_commands::run_on_node(tenant, &command),
            Kind::MergeSettings(merge) => {
                let mut config = tenant.config.lock();
                config.merge(merge.settings);
                response.settings = config.changes();
            }
            Kind::GetTotals(_) => response.totals = Some(totals::of_node(self.service, tenant)),
        }
        Ok(response)
    }
}

impl Drop for Visit<'_> {
    fn drop(&mut self) {
        self.service.leave(&self.tenant);
    }
}
