//! The one list of what can be wrong with a cluster. The status, the probes, the console, the
//! metric `cirrus_health_condition` and the alerts all derive from it.
//!
//! To add a condition, add a row below, and one place that raises it: a rule in
//! `status/warnings.rs` if it follows from the status or the layout, and otherwise a
//! [`HealthSource`]. The row's comment gives the meaning in its first paragraph, and then the
//! remedy. `scripts/ci/reference` generates docs/operations/runbook.md from these comments.

use cirrus_proto::status::{CRITICAL, WARNING};
use cirrus_proto::v1::{HealthFinding, NodeDetails};

macro_rules! conditions {
    ($($(#[$doc:meta])* $variant:ident: $name:literal, $severity:ident;)+) => {
        /// Something that can be wrong. It is critical if clients fail, or backups have stopped.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Condition {
            $($(#[$doc])* $variant,)+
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
    /// A shard has had no leader for longer than an election takes, so requests to the shard fail.
    /// A node that is cut off from the other nodes also reports this condition.
    ///
    /// Start the nodes that are down, and repair the network between the nodes. Use
    /// `cirrus recover` only after permanent quorum loss, because **a recovery can lose writes**.
    /// See docs/operations/restore.md.
    NoLeader: "no_leader", CRITICAL;
    /// Most replicas of a shard are out of disk space, so writes fail with `DISK_FULL`. Reads and
    /// deletions of keys still work, unless another program has filled the disks completely.
    ///
    /// Free some space, or enlarge the disks. The nodes need no restart.
    DisksFull: "disks_full", CRITICAL;
    /// A node cannot write its log, or its disk has not responded for 3 seconds. Other nodes take
    /// over as the leaders of the node's shards.
    ///
    /// Repair the disk and restart the node, or replace the node. See
    /// docs/operations/replace-node.md.
    DiskFailed: "disk_failed", CRITICAL;
    /// A node needs a restart, because its log has failed, one of its replicas keeps failing, or
    /// the node is stuck. The probe `/livez` fails, so systemd and Kubernetes restart the node.
    ///
    /// If the condition returns after the restart, remove the cause that the node's log names.
    NodeFailed: "node_failed", CRITICAL;
    /// A node was started on an older copy of its data directory, and has stopped its replicas.
    ///
    /// If the other nodes have a quorum, remove the node's data directory, and start the node
    /// again. **If most nodes report this condition, keep all data directories.** See
    /// docs/operations/troubleshooting.md.
    DataOutdated: "data_outdated", CRITICAL;
    /// Every replica of a shard has a corrupt block on disk, so requests that need the block fail.
    ///
    /// Check the disks, and restore a backup into a new cluster. See docs/operations/restore.md.
    DataDamaged: "data_damaged", CRITICAL;
    /// A node cannot open or fetch its encryption keys (the key ring), so the node serves no data.
    ///
    /// Mount the key directory, or repair the node's access to the key service. The node keeps
    /// trying, and needs no restart. See docs/security/encryption.md.
    KeysUnavailable: "keys_unavailable", CRITICAL;
    /// A node has not been able to read the identity provider's public keys since the node started.
    /// On that node, every request with a JWT fails with `NOT_READY`, while other clients are
    /// served.
    ///
    /// Check the settings under `[jwt]`, and the node's access to the identity provider. The node
    /// keeps trying. Do not restart other nodes meanwhile, because a restart drops the keys that a
    /// node has fetched.
    JwtKeysUnavailable: "jwt_keys_unavailable", CRITICAL;
    /// A node's TLS certificate has expired, so nobody can connect to the node. The condition also
    /// holds if all certificate authorities in `ca.crt` have expired, or if the web certificate in
    /// `tls.web_dir` has expired.
    ///
    /// Replace the files that the message names. The node loads new files within a second. If the
    /// node should have renewed its certificate automatically, its log says why the renewal failed.
    /// See docs/security/tls.md.
    CertificateExpired: "certificate_expired", CRITICAL;
    /// A node has refused a client in the last five minutes, because the client's TLS certificate
    /// has expired.
    ///
    /// Give the client a new certificate from `cirrus cert issue`. The condition ends at most an
    /// hour after the expiry, even if the client still fails.
    ClientCertificateExpired: "client_certificate_expired", CRITICAL;
    /// One of a node's ports could not accept a connection in the last 10 seconds.
    ///
    /// Raise the node's limit on open files (`ulimit -n`), and check the machine's free memory.
    ConnectionsRefused: "connections_refused", CRITICAL;
    /// A transaction across shards has held a lock for more than 5 seconds, so requests for the
    /// locked users wait. The lock is released as soon as the shard of the transaction's first key
    /// responds.
    ///
    /// Start the nodes that are down, and repair the network between the nodes.
    LockStuck: "lock_stuck", CRITICAL;
    /// A node of another cluster is trying to reach one of its own peers at the address of a node
    /// of this cluster.
    ///
    /// If nodes have started without their disks and have created a new cluster, **stop those nodes
    /// now**, because clients are writing to the wrong cluster. Otherwise, stop the node of the
    /// other cluster.
    ForeignCluster: "foreign_cluster", CRITICAL;
    /// Recent changes may be in no backup, although clients notice nothing. Either a node cannot
    /// write to the backup store, the continuous archive has a gap or is more than a minute late,
    /// a scheduled backup is overdue, or backups have not resumed after `cirrus recover`.
    ///
    /// Run `cirrus backup status` for the details. Repair the backup store or the nodes'
    /// credentials for the store, and the nodes catch up automatically. See
    /// docs/operations/backups.md.
    BackupsStopped: "backups_stopped", CRITICAL;
    /// The cluster is being restored from a backup, and refuses requests until the restore is
    /// complete.
    ///
    /// `cirrus jobs` shows the progress and any problem. If the restore has failed, repeat the
    /// restore, or restore another backup. `cirrus jobs cancel` gives up instead, and leaves an
    /// empty cluster that accepts requests. See docs/operations/restore.md.
    RestoreUnfinished: "restore_unfinished", CRITICAL;
    /// A recovery from quorum loss is incomplete, so some shards may not serve requests.
    ///
    /// If `cirrus recover` is no longer running, repeat that command. See
    /// docs/operations/restore.md.
    RecoveryUnfinished: "recovery_unfinished", CRITICAL;

    /// A node does not respond.
    ///
    /// Start the node, or replace the node. Do not stop another node until then. See
    /// docs/operations/replace-node.md.
    NodeDown: "node_down", WARNING;
    /// A node is running, but its readiness probe `/readyz` fails, for example because the node is
    /// catching up after a restart.
    ///
    /// The message says what the node is waiting for. If the condition persists, remove that cause.
    NotReady: "not_ready", WARNING;
    /// A node's disk or CPU is much slower than the disks or CPUs of the other nodes.
    ///
    /// Check what else runs on the machine, or drain the node. See docs/operations/scaling.md.
    NodeSlow: "node_slow", WARNING;
    /// Two running nodes cannot connect to each other, or one node refuses the other node.
    ///
    /// Check the firewalls, routes and DNS names between the two nodes. Do not stop a node until
    /// the link works again.
    LinkBroken: "link_broken", WARNING;
    /// A shard has fewer working replicas than it should have, or a replica is waiting for a
    /// snapshot.
    ///
    /// Do not stop another node. `cirrus cluster plan` shows why the replica has not been rebuilt.
    /// If the cluster has too few nodes, add a node. See docs/operations/scaling.md.
    ReplicaMissing: "replica_missing", WARNING;
    /// A node's replication lag is more than 10,000 log entries.
    ///
    /// Check the node's disk and network. If the node does not catch up, drain the node. See
    /// docs/operations/scaling.md.
    ReplicaBehind: "replica_behind", WARNING;
    /// A replica has lost its data, has a corrupt block, cannot be created, or has failed and
    /// restarted in the last 30 minutes. A replica also counts as lost if it needs a snapshot for
    /// which its disk has no room.
    ///
    /// The cluster rebuilds replicas automatically. Check the node's disk, free space and log, and
    /// do not stop another node meanwhile. If a shard has lost its quorum because of a full disk,
    /// free some space. The shard then goes on by itself.
    ReplicaFailed: "replica_failed", WARNING;
    /// A disk is over 80% full, will be full within a day, or is so full that its node stores no
    /// new data.
    ///
    /// Free some space, enlarge the disk, or add a node. Replicas move to emptier disks
    /// automatically, as far as the zones allow. See docs/operations/scaling.md.
    DiskFilling: "disk_filling", WARNING;
    /// A node's clock differs from the other nodes' clocks by more than half a second. The node
    /// uses a corrected time meanwhile.
    ///
    /// Synchronize the clocks with NTP, for example with chrony.
    ClockSkew: "clock_skew", WARNING;
    /// A node's TLS certificate expires within a week, and will not be renewed automatically in
    /// time. The condition also holds if a certificate authority in `ca.crt` expires within 30
    /// days, or the web certificate in `tls.web_dir` within a week.
    ///
    /// Replace the certificate, or rotate the certificate authority. See docs/security/tls.md.
    CertificateExpiring: "certificate_expiring", WARNING;
    /// A client has used a TLS certificate that expires within a week. The message names the
    /// account, so `cirrus status` shows this condition only to callers with the permission
    /// `cluster`.
    ///
    /// Give the client a new certificate from `cirrus cert issue`. If your own certificate
    /// authority issues certificates for less than a week, this warning is permanent, so silence
    /// the alert.
    ClientCertificateExpiring: "client_certificate_expiring", WARNING;
    /// Old backups could not be pruned, or a single backup (`--once`) cannot be written. The
    /// continuous archive is not affected.
    ///
    /// Run `cirrus backup status` for the details, and repair the backup store or the nodes'
    /// permissions. A warning about pruning stays until the next backup. `cirrus backup stop URL`
    /// gives up a single backup.
    BackupProblem: "backup_problem", WARNING;
    /// A node still serves requests, but cannot renew its TLS certificate, cannot update its
    /// encryption keys (the key ring), or cannot store the key ring with the backups.
    ///
    /// Run `cirrus cert status` and `cirrus key status` for the details. Repair the cause before
    /// the node restarts.
    CredentialsOutdated: "credentials_outdated", WARNING;
    /// `cirrus key rotate` or `cirrus erase-user` has replaced the cluster keys (master keys) in
    /// the nodes' key directories, and you have not confirmed a new copy. Meanwhile, the backups
    /// stay readable with your previous copy, and so does the data of erased users.
    ///
    /// Copy one node's `--key-dir` to a safe place, run `cirrus key saved DIR` with that copy, and
    /// destroy your earlier copies. See docs/security/encryption.md.
    KeysNotSaved: "keys_not_saved", WARNING;
    /// The cluster has erased at least 15,000 users with `cirrus erase-user`, and refuses to erase
    /// more than 25,000. `cirrus key status` shows the count. Nothing else fails at the limit.
    /// `cirrus delete-user` has no limit, so use that command for users whose data may stay in the
    /// backups until the backups are pruned.
    ///
    /// Only a restore into a new cluster resets the count. Clients cannot write during the move, so
    /// rehearse steps 1 and 3 to measure the downtime. Destroy the rehearsal cluster and its
    /// encryption keys afterwards, because later erasures do not reach that copy of the data.
    ///
    /// 1. Start a new cluster with encryption at rest, and give the new cluster the old cluster
    ///    keys. **Do not copy the file `KEYRING`**, which would carry over all erasures. See
    ///    docs/security/encryption.md.
    /// 2. Stop the clients' writes, and run `cirrus proc timers pause --all`. Then run
    ///    `cirrus backup create`, and stop the old cluster.
    /// 3. Run `cirrus restore URL` in the new cluster. The erased users stay erased. Set the
    ///    cluster settings again, because a restore does not include them.
    /// 4. Run `cirrus proc timers resume --all`, start backups to a new URL, and move the clients
    ///    to the new cluster. The clients need new tokens.
    /// 5. Destroy the old cluster keys, and run `cirrus key forget ID` for each key. **The old
    ///    backups become unreadable.** Until then, the old backups still hold the data of users
    ///    whom you erase in the new cluster, and `erase-user` exits with status 1.
    ErasuresRunningOut: "erasures_running_out", WARNING;
    /// The nodes differ in a setting that should be the same everywhere. Or a node has no zone,
    /// accepts connections without TLS, or would create a second cluster if the node lost its disk.
    ///
    /// Change the setting that the message names, and restart the nodes one at a time with
    /// `cirrus upgrade run`. See docs/operations/upgrade.md.
    Misconfigured: "misconfigured", WARNING;
    /// A node can no longer read the identity provider's public keys, and uses the keys that the
    /// node has read earlier. JWTs with a new key fail with `NOT_READY`, and withdrawn keys stay
    /// valid.
    ///
    /// Repair the node's access to the identity provider. The node keeps trying. Do not restart the
    /// node meanwhile, because a restart drops the keys.
    JwtKeysStale: "jwt_keys_stale", WARNING;
    /// Lua or SQL code has crashed or stalled a node, so requests with that code fail with
    /// `QUARANTINED`. `cirrus status` shows this condition only to callers with the permission
    /// `cluster`.
    ///
    /// Find the incident with `cirrus status`, repair the code, and run `cirrus cluster lift`. See
    /// docs/operations/troubleshooting.md.
    CodeQuarantined: "code_quarantined", WARNING;
    /// Timers or messages have failed permanently, are blocking their queues, or were set aside by
    /// a restore.
    ///
    /// List the failures with `cirrus proc timers --state failed`, and repair their handlers. See
    /// docs/procedures/timers.md.
    TimersFailing: "timers_failing", WARNING;
    /// An operator has paused timers and messages.
    ///
    /// `cirrus proc timers pauses` lists the pauses, and `cirrus proc timers resume` ends a pause.
    TimersPaused: "timers_paused", WARNING;
    /// An operator has paused the moves of replicas, so the replicas of a dead node are not rebuilt
    /// elsewhere.
    ///
    /// Run `cirrus cluster resume` when your maintenance is over.
    MovesPaused: "moves_paused", WARNING;
    /// A shard should split, but cannot.
    ///
    /// The message says what the split is waiting for. Remove that cause. See
    /// docs/operations/scaling.md.
    SplitBlocked: "split_blocked", WARNING;
    /// A shard is large enough to split, but one half would get over 90% of the data. A user
    /// (tenant) never spans shards, and a Redis database counts as one user, so more nodes do not
    /// help. The shard keeps serving, but must fit on one disk, and its replicas take longer and
    /// longer to rebuild.
    ///
    /// The message names the largest user, so `cirrus status` shows this condition only to callers
    /// with the permission `cluster`. Choose one of these remedies:
    ///
    /// - Spread the user's data over several hash tags or Redis databases.
    /// - Delete data. The condition ends once the shard's files have shrunk.
    /// - If several large users share the shard, separate the users with
    ///   `cirrus cluster split SHARD`. You may need more than one split.
    /// - To accept the size, raise the cluster setting `split_mib`, which applies to all shards.
    ShardTooLarge: "shard_too_large", WARNING;
    /// The nodes run different versions, or a rolling upgrade has not been finalized.
    ///
    /// Upgrade the remaining nodes. Once you trust the new version, run `cirrus upgrade finalize`,
    /// **after which you cannot downgrade**. See docs/operations/upgrade.md.
    UpgradeUnfinished: "upgrade_unfinished", WARNING;
}

impl Condition {
    /// The conditions whose messages name accounts, roles or users.
    const FOR_OPERATORS: [Condition; 4] = [
        Condition::ClientCertificateExpired,
        Condition::ClientCertificateExpiring,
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
        // Nodes of version 0.4 report this during an upgrade, with the names of roles.
        if finding.condition == "role_too_wide" {
            return true;
        }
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
