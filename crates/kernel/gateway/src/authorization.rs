//! Decides whether a caller may use an operation, and records the decision in the audit log.

use std::sync::Arc;
use std::time::Duration;

use cirrus_auth::{ADMINISTRATOR, Action, AuditLevel, Resource};
use cirrus_evaluator::{Evaluators, Rights};
use cirrus_proto::internal::v1::{Caller, CallerKind};
use cirrus_proto::v1::AuditEvent;
use cirrus_proto::{Failure, Reason};
use cirrus_routing::ClusterView;
use futures::future::BoxFuture;
use tokio::time::Instant;

use crate::records::Records;

/// How long a request waits for the catalog's leader.
const LEARN_TIMEOUT: Duration = Duration::from_secs(5);

/// Who may use an operation.
#[derive(Clone, Copy, Debug)]
pub enum Need {
    /// Anybody. The request contains the proof.
    Nothing,
    /// Whoever has credentials, even while the node lacks the cluster's roles, so that they can see
    /// why it is not ready.
    Identity,
    /// Anybody whose credentials count.
    Credentials,
    /// Rights to the keys and databases in the request, which the operation checks once it has
    /// validated them.
    Data,
    /// This right, according to the catalog's leader.
    Right(Action),
    /// The same for a request that only looks. Programs repeat these every second, so the audit log
    /// takes them for reads.
    RightToLook(Action),
    /// This right according to this node, since the operation must work while the catalog has no
    /// leader.
    LocalRight(Action),
    /// The same for a request that only looks.
    LocalRightToLook(Action),
    /// Like `Right`. But a cluster gets its roles only after this request, so until then its first
    /// administrator's certificate must do.
    RightOrFirstAdministrator(Action),
}

/// Applies the node's rights to requests.
#[derive(Clone)]
pub struct Authorizer {
    cluster: Arc<ClusterView>,
    evaluators: Arc<Evaluators>,
    records: Arc<Records>,
}

impl Authorizer {
    pub(crate) fn new(
        cluster: &Arc<ClusterView>,
        evaluators: &Arc<Evaluators>,
        records: &Arc<Records>,
    ) -> Authorizer {
        Authorizer {
            cluster: cluster.clone(),
            evaluators: evaluators.clone(),
            records: records.clone(),
        }
    }

    /// Returns the node's rights, which decide and audit.
    pub fn rights(&self) -> &Rights {
        self.evaluators.rights()
    }

    /// Checks what a method needs, whatever its request says.
    pub fn check_method<'a>(
        &'a self,
        caller: &'a Caller,
        method: &'a str,
        need: Need,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(async move {
            let rights = self.rights();
            let resource = Resource::Request(method);
            let check_quietly = |action| self.check_quietly(caller, action, method);
            let audit_as_read =
                |action: Action| self.note(AuditLevel::Reads, caller, action.name(), resource);

            match need {
                Need::Nothing | Need::Data => Ok(()),
                Need::Identity | Need::Credentials => {
                    let may_lack_roles = matches!(need, Need::Identity) && !caller.is_anonymous();
                    match rights.check_caller(&rights.policy(), caller, method) {
                        Ok(()) => audit_as_read(Action::Read),
                        Err(failure) if failure.reason == Reason::NotReady && may_lack_roles => {}
                        Err(failure) => return Err(failure),
                    }
                    Ok(())
                }
                Need::RightOrFirstAdministrator(_)
                    if self.cluster.info().is_none() && is_first_administrator(caller) =>
                {
                    Ok(())
                }
                Need::Right(action) | Need::RightOrFirstAdministrator(action) => {
                    self.check_with_latest(caller, action, resource).await
                }
                Need::RightToLook(action) => {
                    // Whoever is denied here must not make the catalog's leader work.
                    check_quietly(action)?;
                    self.learn_rights(caller).await?;
                    check_quietly(action)?;
                    audit_as_read(action);
                    Ok(())
                }
                Need::LocalRight(action) => rights.check(caller, |check| check(action, resource)),
                Need::LocalRightToLook(action) => {
                    check_quietly(action)?;
                    audit_as_read(action);
                    Ok(())
                }
            }
        })
    }

    /// Checks a right according to this node. Only a denial is recorded in the audit log.
    pub fn check_quietly(
        &self,
        caller: &Caller,
        action: Action,
        method: &str,
    ) -> Result<(), Failure> {
        let rights = self.rights();
        let resource = Resource::Request(method);
        rights.check_quietly(&rights.policy(), caller, |check| check(action, resource))
    }

    /// Whether the caller has an optional right, with which a method's answer includes more. A
    /// denial is not recorded in the audit log.
    pub fn allows(&self, caller: &Caller, action: Action, method: &str) -> bool {
        let policy = self.rights().policy();
        if self.rights().check_caller(&policy, caller, method).is_err() {
            return false;
        }
        if !policy.is_enforced() {
            return true;
        }
        let resource = Resource::Request(method);
        policy.decide(caller, action, &resource).allowed
    }

    /// Whether a diagnosis may name a key to the caller. A key's name is part of its user's data,
    /// and may be a secret, such as a session's id.
    pub fn may_see_key(&self, caller: &Caller, key: &[u8]) -> bool {
        let policy = self.rights().policy();
        let resource = Resource::Key(key);
        policy.decide(caller, Action::Read, &resource).allowed
    }

    /// Whether a caller whose request is allowed may also read a user's data, with which the answer
    /// then includes more. If so, that is recorded as a read.
    pub fn may_read_user(&self, caller: &Caller, user: &[u8]) -> bool {
        if !self.is_checked(caller) {
            return true;
        }

        let resource = Resource::User(user);
        let policy = self.rights().policy();
        let is_allowed = policy.decide(caller, Action::Read, &resource).allowed;
        if is_allowed {
            self.note(AuditLevel::Reads, caller, Action::Read.name(), resource);
        }
        is_allowed
    }

    /// Authorizes a request against the latest rights, which it first fetches from the catalog's
    /// leader. This is for requests that no shard's leader checks again.
    pub async fn check_with_latest(
        &self,
        caller: &Caller,
        action: Action,
        resource: Resource<'_>,
    ) -> Result<(), Failure> {
        // Whoever is denied here must not make the catalog's leader work.
        self.rights()
            .check_quietly(&self.rights().policy(), caller, |check| {
                check(action, resource)
            })?;
        self.learn_rights(caller).await?;
        self.rights().check(caller, |check| check(action, resource))
    }

    /// Waits until this node has all changes of rights that have been acknowledged.
    pub async fn learn_rights(&self, caller: &Caller) -> Result<(), Failure> {
        if self.is_checked(caller) {
            self.records
                .learn_rights(Instant::now() + LEARN_TIMEOUT)
                .await?;
        }
        Ok(())
    }

    /// Whether roles apply to the caller. They never apply to the cluster's nodes.
    fn is_checked(&self, caller: &Caller) -> bool {
        self.rights().policy().is_enforced() && caller.kind() != CallerKind::Node
    }

    /// Records an allowed action in the audit log, for cases in which no check of rights has
    /// recorded it.
    pub fn note(&self, level: AuditLevel, caller: &Caller, action: &str, resource: Resource<'_>) {
        if self.is_checked(caller) {
            self.rights().audit().record(level, caller, || AuditEvent {
                at_ms: self.cluster.now_ms(),
                action: action.to_owned(),
                resource: resource.to_string(),
                rule: "the caller may use this method".to_owned(),
                ..AuditEvent::default()
            });
        }
    }
}

/// Whether the caller has shown the certificate that `cirrus cert init` writes.
fn is_first_administrator(caller: &Caller) -> bool {
    let used_certificate = caller.token_ids.is_empty() && caller.password_epoch == 0;
    caller.kind() == CallerKind::Account && caller.name == ADMINISTRATOR && used_certificate
}
