# Alerts for Prometheus. List this file under `rule_files`, and name the job that scrapes the nodes "cirrus".
groups:
  - name: cirrus
    rules:
      - alert: CirrusNodeDown
        expr: up{job="cirrus"} == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} does not answer. Start it, or use `cirrus cluster replace`."
      - alert: CirrusShardWithoutLeader
        expr: max by (job, shard) (cirrus_shard_has_leader) == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "Shard {{ $labels.shard }} serves no writes. Start the nodes that `cirrus status` names."
      - alert: CirrusReplicaMissing
        expr: max by (job, shard) (cirrus_shard_missing_replicas) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Shard {{ $labels.shard }} lacks a replica. `cirrus cluster plan` shows why it is not rebuilt."
      - alert: CirrusMovesPaused
        expr: max by (job) (cirrus_moves_paused) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Moves are paused, so no dead node is replaced. Use `cirrus cluster resume`."
      - alert: CirrusCodeQuarantined
        expr: max by (job) (cirrus_quarantine_incidents) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Lua or SQL has crashed or stalled a node, and is refused. `cirrus status` shows whose it is."
      - alert: CirrusMessagesBlocked
        expr: sum by (job) (cirrus_message_queues_blocked) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Messages wait behind one that keeps failing. `cirrus status` says what to do."
      - alert: CirrusTimersFailed
        expr: sum by (job) (cirrus_timers_stuck{state="failed"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Timers or messages have failed for good. See `cirrus proc timers show --state failed`."
      - alert: CirrusTimersPaused
        expr: max by (job) (cirrus_timer_pauses) > 0 or sum by (job) (cirrus_timers_stuck{state="paused"}) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Timers and messages are paused. `cirrus status` says how to resume them."
      - alert: CirrusReplicaBehind
        expr: max by (job, shard) (cirrus_replica_lag_entries) > 10000
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A replica of shard {{ $labels.shard }} does not keep up. `cirrus status` names its node."
      - alert: CirrusLockOld
        expr: max by (job, shard) (cirrus_oldest_lock_seconds) > 5
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "Users of shard {{ $labels.shard }} wait for a transaction whose first shard does not answer. See `cirrus status`."
      - alert: CirrusOverloaded
        expr: sum by (job, instance) (rate(cirrus_requests_shed_total[1m])) + sum by (job, instance) (rate(cirrus_requests_too_late_total[1m])) > 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} refuses requests that it could not answer in time. Send less, split the busy shard, or use `cirrus cluster add`."
      - alert: CirrusDiskFilling
        expr: cirrus_disk_free_bytes / cirrus_disk_size_bytes < 0.2
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.instance }} is over 80 % full. Free some space, or use `cirrus cluster add`."
      - alert: CirrusDiskFailed
        expr: cirrus_log_failures_total > 0 or cirrus_disk_wait_seconds > 10
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} cannot write its log. Repair its disk, and restart it."
      - alert: CirrusReplicaDamaged
        expr: cirrus_replicas_damaged > 0 or increase(cirrus_state_damages_total[30m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has found a damaged block. Check its disk. `cirrus status` says whether an intact replica is left."
      - alert: CirrusNodeSlow
        expr: cirrus_node_slow > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "The {{ $labels.resource }} of {{ $labels.instance }} is much slower than those of its peers. Repair it, or use `cirrus cluster drain`."
      - alert: CirrusGroupFailed
        expr: increase(cirrus_group_failures_total[30m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "Shard {{ $labels.shard }} failed on {{ $labels.instance }}. The log of that node has the reason."
      - alert: CirrusClockSkew
        expr: abs(cirrus_clock_skew_seconds) > 0.5
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The clock of {{ $labels.instance }} differs from the others. Synchronise it."
      - alert: CirrusArchiveBehind
        expr: cirrus_archive_lag_seconds > 60
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The latest changes on {{ $labels.instance }} are in no backup. `cirrus backup status` has the reason."
      - alert: CirrusArchiveGap
        expr: increase(cirrus_archive_gaps_total[30m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "The archive has a gap, whose moments cannot be restored. Check that `cirrus backup list` shows a new backup."
      - alert: CirrusBackupOld
        expr: cirrus_backup_age_seconds > 2 * (cirrus_backup_interval_seconds > 0)
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The last backup is twice as old as its schedule allows. See `cirrus backup status`."
      - alert: CirrusCertificateExpires
        expr: (cirrus_certificate_expiry_timestamp_seconds > 0) - time() < 7 * 86400
        labels: { severity: warning }
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires within a week. See `cirrus cert status`."
