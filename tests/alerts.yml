# For `promtool test rules`: all is well for ten minutes, and then everything goes wrong.
rule_files: [../docs/monitoring/alerts.yml]
tests:
  - interval: 1m
    input_series:
      - { series: 'up{job="cirrus"}', values: 1x9 0x20 }
      - { series: 'cirrus_shard_has_leader{job="cirrus"}', values: 1x9 0x20 }
      - { series: 'cirrus_shard_missing_replicas{job="cirrus"}', values: 0x9 1x20 }
      - { series: 'cirrus_moves_paused{job="cirrus"}', values: 0x9 1x20 }
      - { series: 'cirrus_quarantine_incidents{job="cirrus"}', values: 0x9 1x20 }
      - { series: 'cirrus_message_queues_blocked{job="cirrus"}', values: 0x9 1x20 }
      - { series: 'cirrus_timers_stuck{job="cirrus",state="failed"}', values: 0x9 1x20 }
      - { series: 'cirrus_timer_pauses{job="cirrus"}', values: 0x9 1x20 }
      - { series: 'cirrus_replica_lag_entries{job="cirrus"}', values: 900x9 20000x20 }
      - { series: 'cirrus_oldest_lock_seconds{job="cirrus"}', values: 1x9 40x20 }
      - { series: 'cirrus_disk_free_bytes{job="cirrus"}', values: 21x9 19x20 }
      - { series: 'cirrus_disk_size_bytes{job="cirrus"}', values: 100x30 }
      - { series: 'cirrus_log_failures_total{job="cirrus"}', values: 0x9 1x20 }
      - { series: 'cirrus_state_damages_total{job="cirrus"}', values: 0x9 1x20 }
      - { series: 'cirrus_node_slow{job="cirrus",resource="disk"}', values: 0x9 1x20 }
      - { series: 'cirrus_group_failures_total{job="cirrus"}', values: 0x9 1x20 }
      - { series: 'cirrus_clock_skew_seconds{job="cirrus"}', values: 0.1x9 -2x20 }
      - { series: 'cirrus_archive_lag_seconds{job="cirrus"}', values: 4x9 100x20 }
      - { series: 'cirrus_archive_gaps_total{job="cirrus"}', values: 0x9 1x20 }
      - { series: 'cirrus_backup_age_seconds{job="cirrus"}', values: 4000x9 8000x20 }
      - { series: 'cirrus_backup_interval_seconds{job="cirrus"}', values: 3600x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 9m, exp_samples: [] }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 28m
        exp_samples:
          - { labels: '{alertname="CirrusNodeDown"}', value: 1 }
          - { labels: '{alertname="CirrusShardWithoutLeader"}', value: 1 }
          - { labels: '{alertname="CirrusReplicaMissing"}', value: 1 }
          - { labels: '{alertname="CirrusMovesPaused"}', value: 1 }
          - { labels: '{alertname="CirrusCodeQuarantined"}', value: 1 }
          - { labels: '{alertname="CirrusMessagesBlocked"}', value: 1 }
          - { labels: '{alertname="CirrusTimersFailed"}', value: 1 }
          - { labels: '{alertname="CirrusTimersPaused"}', value: 1 }
          - { labels: '{alertname="CirrusReplicaBehind"}', value: 1 }
          - { labels: '{alertname="CirrusLockOld"}', value: 1 }
          - { labels: '{alertname="CirrusDiskFilling"}', value: 1 }
          - { labels: '{alertname="CirrusDiskFailed"}', value: 1 }
          - { labels: '{alertname="CirrusReplicaDamaged"}', value: 1 }
          - { labels: '{alertname="CirrusNodeSlow"}', value: 1 }
          - { labels: '{alertname="CirrusGroupFailed"}', value: 1 }
          - { labels: '{alertname="CirrusClockSkew"}', value: 1 }
          - { labels: '{alertname="CirrusArchiveBehind"}', value: 1 }
          - { labels: '{alertname="CirrusArchiveGap"}', value: 1 }
          - { labels: '{alertname="CirrusBackupOld"}', value: 1 }
