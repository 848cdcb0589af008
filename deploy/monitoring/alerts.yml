# Prometheus alert rules for Straum. docs/operations/monitoring.md explains each alert. They assume
# that each cluster is one job. Test them with `promtool test rules alerts.test.yml`.
groups:
  - name: straum
    rules:
      - alert: StraumBrokerDown
        expr: up == 0 and on (job) last_over_time(straum_build_info[1d])
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus cannot reach {{ $labels.instance }}"
      - alert: StraumNoBrokers
        expr: max by (job) (last_over_time(straum_build_info[1d])) unless on (job) up
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus finds no broker of {{ $labels.job }}"
      - alert: StraumBrokerNotReady
        expr: straum_ready == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} serves no clients"
      - alert: StraumBrokerMissing
        expr: min by (job) (straum_live_brokers) < sum by (job) (straum_ready)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Not all brokers of {{ $labels.job }} see each other"
      - alert: StraumWritesBlocked
        expr: straum_writes_blocked > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} rejects produce requests"
      - alert: StraumStorageProblem
        expr: straum_storage_problem > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "/readyz of {{ $labels.instance }} names a problem of its storage"
      - alert: StraumDiskSpaceLow
        expr: straum_disk_free_bytes < 0.1 * straum_disk_size_bytes
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is over 90 % full"
      - alert: StraumCorruptData
        expr: increase(straum_corrupt_reads_total[1h]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has read corrupt data"
      - alert: StraumServerErrors
        expr: |
          sum by (job, instance, error) (
            rate(straum_errors_total{error=~"KAFKA_STORAGE_ERROR|REQUEST_TIMED_OUT|COORDINATOR_NOT_AVAILABLE|UNKNOWN_SERVER_ERROR"}[5m])
          ) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} responds with {{ $labels.error }}"
      - alert: StraumProduceLatencyHigh
        expr: |
          histogram_quantile(0.99, sum by (job, instance, le) (
            rate(straum_request_seconds_bucket{request="Produce"}[5m])
          )) > 2
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Produce requests to {{ $labels.instance }} are slow"
      - alert: StraumConsumerStalled
        expr: |
          max by (job, group, topic) (
            # One partition is stuck.
            (straum_group_lag > 100 and changes(straum_group_committed_offset[10m]) == 0)
            or (
              # The group gains no ground, and its lag is more than trailing transaction markers.
              (
                straum_group_topic_lag - straum_group_topic_uncommitted_lag > 100
                or delta(straum_group_topic_uncommitted_lag[10m]) > 100
              )
              and resets(straum_group_topic_lag[10m]) == 0
              unless on (job, group, topic) max by (job, group, topic) (straum_group_lag) <= 2
            )
          )
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Group {{ $labels.group }} falls behind in {{ $labels.topic }}"
      - alert: StraumConsumerNeverCommitted
        expr: max by (job, group, topic) (straum_group_topic_uncommitted_lag) > 0
        for: 30m
        labels: {severity: info}
        annotations:
          summary: "Group {{ $labels.group }} has committed nothing in a partition of {{ $labels.topic }}"
      - alert: StraumDeadLettersBlocked
        expr: |
          max by (job, group, topic) (
            straum_group_topic_archiving_records > 0
            and resets(straum_group_topic_archiving_records[10m]) == 0
          )
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Share group {{ $labels.group }} cannot write the dead letters of {{ $labels.topic }}"
      - alert: StraumOutboxStalled
        expr: max by (job) (straum_outbox_oldest_row_seconds > 60 or straum_outbox_problem == 1)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The outbox of {{ $labels.job }} is behind, or cannot be relayed"
      - alert: StraumOutboxRowsFailed
        expr: max by (job) (straum_outbox_failed_rows) > 0
        labels: {severity: warning}
        annotations:
          summary: "The outbox of {{ $labels.job }} has rejected rows"
      - alert: StraumLagIncomplete
        expr: straum_omitted_lag_series > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} omits the lag of some groups"
      - alert: StraumFrequentRebalances
        expr: sum by (job) (increase(straum_rebalances_total[10m])) > 30
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Groups of {{ $labels.job }} rebalance continually"
      - alert: StraumHangingTransaction
        expr: straum_oldest_transaction_seconds > 300
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A transaction at {{ $labels.instance }} has been open for five minutes"
      - alert: StraumCompactionBehind
        expr: |
          sum by (job, topic) (
            straum_topic_compaction_dirty_bytes > 1e9
            and straum_topic_compaction_dirty_bytes > 0.9 * straum_topic_size_bytes
          )
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "Compaction of {{ $labels.topic }} falls behind"
      - alert: StraumObjectStorageFailing
        expr: sum by (job, instance) (rate(straum_store_failures_total[5m])) > 0.2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Object storage requests of {{ $labels.instance }} fail"
      - alert: StraumPostgresFailing
        expr: sum by (job, instance) (rate(straum_postgres_failures_total{kind!="Monitor"}[5m])) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "PostgreSQL statements of {{ $labels.instance }} fail"
      - alert: StraumPostgresNotDurable
        expr: straum_postgres_fsync == 0 or straum_postgres_synchronous_replication == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "PostgreSQL can lose what {{ $labels.instance }} has acknowledged"
      - alert: StraumPostgresNoStandby
        expr: |
          straum_postgres_synchronous_standbys == 0 and straum_postgres_synchronous_replication == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Writes of {{ $labels.instance }} wait for a PostgreSQL standby"
      - alert: StraumSegmentListLong
        expr: straum_segment_list_bytes > 0.8 * straum_segment_list_limit_bytes
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The cluster of {{ $labels.instance }} retains nearly as much data as it can"
      - alert: StraumStateMemoryHigh
        expr: straum_state_bytes > 0.8 * straum_state_limit_bytes
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Topics, offsets and producers fill the memory of {{ $labels.instance }}"
      - alert: StraumGroupMemoryHigh
        expr: straum_group_memory_bytes > 0.7 * straum_group_memory_limit_bytes
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Consumer groups fill the memory of {{ $labels.instance }}"
      - alert: StraumClientsEvicted
        expr: increase(straum_memory_evictions_total[15m]) > 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} closes slow connections to free memory"
      - alert: StraumConnectionsRejected
        expr: rate(straum_rejected_connections_total[5m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} rejects connections ({{ $labels.reason }})"
      - alert: StraumClientThrottled
        expr: rate(straum_throttled_requests_total[5m]) > 0
        for: 15m
        labels: {severity: info}
        annotations:
          summary: "A client of {{ $labels.instance }} exceeds its {{ $labels.quota }}"
      - alert: StraumAuthenticationFailures
        expr: sum by (job) (rate(straum_authentications_total{outcome="Failed"}[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Clients of {{ $labels.job }} fail to authenticate"
      - alert: StraumRequestsDenied
        expr: sum by (job) (rate(straum_errors_total{error=~".*_AUTHORIZATION_FAILED"}[5m])) > 0.1
        for: 10m
        labels: {severity: info}
        annotations:
          summary: "Clients of {{ $labels.job }} lack permissions"
      - alert: StraumLogLinesDropped
        expr: increase(straum_log_lines_dropped_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has dropped log lines"
      - alert: StraumCertificateExpiring
        expr: straum_tls_certificate_expires_seconds - time() < 7 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The TLS certificate of {{ $labels.instance }} expires within a week"
