//! The one list of what can be wrong with a cluster (docs/decisions/0168). The status, the probes,
//! the console, the metric `cirrus_health_condition` and the alerts all derive from it.
//!
//! To add a condition, add a row below, a section in docs/operations/runbook.md, and one place that
//! raises it: a rule in `status/warnings.rs` if it follows from the status or the layout, and
//! otherwise a [`HealthSource`].

use cirrus_proto::status::{CRITICAL, WARNING};
use cirrus_proto::v1::{HealthFinding, NodeDetails};

macro_rules! conditions {
    ($($variant:ident: $name:literal, $severity:ident;)+) => {
        /// Something that can be wrong. It is critical if clients fail, or backups have stopped.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Condition {
            $(#[doc = concat!("See `", $name, "` in the runbook.")] $variant,)+
        }

        impl Condition {
            pub(crate) const ALL: &[Condition] = &[$(Condition::$variant),+];

            /// Returns the name, which is also that of its section in the runbook. Operators route
            /// their alerts by it, so it must never change.
            pub(crate) fn name(self) -> &'static str {
                match self {
                    $(Condition::$variant => $name,)+
                }
            }

            fn severity(self) -> &'static str {
                match self {
                    $(Condition::$variant => $severity,)+
                }
            }
        }
    };
}

conditions! {
    NoLeader: "no_leader", CRITICAL;
    DisksFull: "disks_full", CRITICAL;
    DiskFailed: "disk_failed", CRITICAL;
    NodeFailed: "node_failed", CRITICAL;
    DataOutdated: "data_outdated", CRITICAL;
    DataDamaged: "data_damaged", CRITICAL;
    KeysUnavailable: "keys_unavailable", CRITICAL;
    JwtKeysUnavailable: "jwt_keys_unavailable", CRITICAL;
    CertificateExpired: "certificate_expired", CRITICAL;
    ClientCertificateExpired: "client_certificate_expired", CRITICAL;
    ConnectionsRefused: "connections_refused", CRITICAL;
    LockStuck: "lock_stuck", CRITICAL;
    ForeignCluster: "foreign_cluster", CRITICAL;
    BackupsStopped: "backups_stopped", CRITICAL;
    RestoreUnfinished: "restore_unfinished", CRITICAL;
    RecoveryUnfinished: "recovery_unfinished", CRITICAL;

    NodeDown: "node_down", WARNING;
    NotReady: "not_ready", WARNING;
    NodeSlow: "node_slow", WARNING;
    LinkBroken: "link_broken", WARNING;
    ReplicaMissing: "replica_missing", WARNING;
    ReplicaBehind: "replica_behind", WARNING;
    ReplicaFailed: "replica_failed", WARNING;
    DiskFilling: "disk_filling", WARNING;
    ClockSkew: "clock_skew", WARNING;
    CertificateExpiring: "certificate_expiring", WARNING;
    ClientCertificateExpiring: "client_certificate_expiring", WARNING;
    BackupProblem: "backup_problem", WARNING;
    CredentialsOutdated: "credentials_outdated", WARNING;
    ErasuresRunningOut: "erasures_running_out", WARNING;
    Misconfigured: "misconfigured", WARNING;
    RoleTooWide: "role_too_wide", WARNING;
    CodeQuarantined: "code_quarantined", WARNING;
    TimersFailing: "timers_failing", WARNING;
    TimersPaused: "timers_paused", WARNING;
    MovesPaused: "moves_paused", WARNING;
    SplitBlocked: "split_blocked", WARNING;
    ShardTooLarge: "shard_too_large", WARNING;
    UpgradeUnfinished: "upgrade_unfinished", WARNING;
}

impl Condition {
    /// The conditions whose messages name accounts, roles or users.
    const FOR_OPERATORS: [Condition; 5] = [
        Condition::ClientCertificateExpired,
        Condition::ClientCertificateExpiring,
        Condition::RoleTooWide,
        Condition::CodeQuarantined,
        Condition::ShardTooLarge,
    ];

    /// Reports that this condition holds. The message says where, and what to do.
    pub fn finding(self, message: String) -> HealthFinding {
        HealthFinding {
            condition: self.name().to_owned(),
            severity: self.severity().to_owned(),
            message,
        }
    }

    /// Returns a finding for each message.
    pub fn findings(self, messages: impl IntoIterator<Item = String>) -> Vec<HealthFinding> {
        let findings = messages.into_iter().map(|message| self.finding(message));
        findings.collect()
    }

    /// Whether only callers with the right `cluster` may see a finding.
    pub fn is_for_operators(finding: &HealthFinding) -> bool {
        let mut conditions = Self::FOR_OPERATORS.iter();
        conditions.any(|condition| condition.name() == finding.condition)
    }

    /// Sets this condition's series of the metric `cirrus_health_condition`.
    pub fn record(self, holds: bool) {
        let labels = [("condition", self.name()), ("severity", self.severity())];
        metrics::gauge!("cirrus_health_condition", &labels).set(u8::from(holds));
    }
}

/// A critical condition that keeps a whole node from serving. The node is then not ready, and with
/// [`Condition::NodeFailed`], it is not live either.
pub struct Fault {
    /// What is wrong.
    pub condition: Condition,
    /// The cause, in one line that does not name the node.
    pub reason: String,
}

/// A part of the node that has something to report. Parts above this crate, such as backups and
/// security, report through it as well.
pub trait HealthSource: Send + Sync {
    /// Fills in this part's fields of the node's details, and adds its findings.
    fn describe(&self, _details: &mut NodeDetails) {}

    /// Returns this part's fault, if it has one. The probes ask several times a second.
    fn fault(&self) -> Option<Fault> {
        None
    }

    /// Returns what this part waits for before the node can serve; `None` if it is ready.
    fn not_ready(&self) -> Option<String> {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_runbook_has_a_section_for_each_condition_under_its_severity() {
        let runbook = include_str!("../../../../docs/operations/runbook.md");
        let (_, conditions) = runbook.split_once("\n## Critical conditions\n").unwrap();
        let (critical, warnings) = conditions.split_once("\n## Warnings\n").unwrap();

        for (severity, text) in [(CRITICAL, critical), (WARNING, warnings)] {
            let sections = text.lines().filter_map(|line| line.strip_prefix("### "));
            let listed = Condition::ALL
                .iter()
                .filter(|condition| condition.severity() == severity)
                .map(|condition| condition.name());
            assert_eq!(Vec::from_iter(sections), Vec::from_iter(listed));
        }
    }
}
