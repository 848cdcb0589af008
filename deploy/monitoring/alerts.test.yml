# Each alert is silent on the first set of series, and fires on the second.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: StraumBrokerDown is silent
    interval: 1m
    input_series:
      - series: up{instance="b",job="straum"}
        values: 1x90
      - series: straum_build_info{instance="b",job="straum"}
        values: 1x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumBrokerDown
  - name: StraumBrokerDown fires
    interval: 1m
    input_series:
      - series: up{instance="b",job="straum"}
        values: 1x5 0x84
      - series: straum_build_info{instance="b",job="straum"}
        values: 1x5
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumBrokerDown
        exp_alerts:
          - exp_labels: {severity: critical, instance: b, job: straum}
            exp_annotations:
              summary: Prometheus cannot reach b
  - name: StraumNoBrokers is silent
    interval: 1m
    input_series:
      - series: up{instance="b",job="straum"}
        values: 1x90
      - series: straum_build_info{instance="b",job="straum"}
        values: 1x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumNoBrokers
  - name: StraumNoBrokers fires
    interval: 1m
    input_series:
      - series: up{instance="b",job="straum"}
        values: 1x5 stale
      - series: straum_build_info{instance="b",job="straum"}
        values: 1x5 stale
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumNoBrokers
        exp_alerts:
          - exp_labels: {severity: critical, job: straum}
            exp_annotations:
              summary: Prometheus finds no broker of straum
  - name: StraumBrokerNotReady is silent
    interval: 1m
    input_series:
      - series: straum_ready{instance="b",job="straum"}
        values: 1x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumBrokerNotReady
  - name: StraumBrokerNotReady fires
    interval: 1m
    input_series:
      - series: straum_ready{instance="b",job="straum"}
        values: 0x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumBrokerNotReady
        exp_alerts:
          - exp_labels: {severity: critical, instance: b, job: straum}
            exp_annotations:
              summary: b serves no clients
  - name: StraumBrokerMissing is silent
    interval: 1m
    input_series:
      - series: straum_live_brokers{instance="b",job="straum"}
        values: 2x90
      - series: straum_ready{instance="b",job="straum"}
        values: 1x90
      - series: straum_ready{instance="c",job="straum"}
        values: 1x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumBrokerMissing
  - name: StraumBrokerMissing fires
    interval: 1m
    input_series:
      - series: straum_live_brokers{instance="b",job="straum"}
        values: 1x90
      - series: straum_ready{instance="b",job="straum"}
        values: 1x90
      - series: straum_ready{instance="c",job="straum"}
        values: 1x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumBrokerMissing
        exp_alerts:
          - exp_labels: {severity: warning, job: straum}
            exp_annotations:
              summary: Not all brokers of straum see each other
  - name: StraumWritesBlocked is silent
    interval: 1m
    input_series:
      - series: straum_writes_blocked{instance="b",job="straum"}
        values: 0x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumWritesBlocked
  - name: StraumWritesBlocked fires
    interval: 1m
    input_series:
      - series: straum_writes_blocked{instance="b",job="straum"}
        values: 1x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumWritesBlocked
        exp_alerts:
          - exp_labels: {severity: critical, instance: b, job: straum}
            exp_annotations:
              summary: b rejects produce requests
  - name: StraumStorageProblem is silent
    interval: 1m
    input_series:
      - series: straum_storage_problem{instance="b",job="straum"}
        values: 0x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumStorageProblem
  - name: StraumStorageProblem fires
    interval: 1m
    input_series:
      - series: straum_storage_problem{instance="b",job="straum"}
        values: 1x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumStorageProblem
        exp_alerts:
          - exp_labels: {severity: warning, instance: b, job: straum}
            exp_annotations:
              summary: /readyz of b names a problem of its storage
  - name: StraumDiskSpaceLow is silent
    interval: 1m
    input_series:
      - series: straum_disk_free_bytes{instance="b",job="straum"}
        values: 11x90
      - series: straum_disk_size_bytes{instance="b",job="straum"}
        values: 100x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumDiskSpaceLow
  - name: StraumDiskSpaceLow fires
    interval: 1m
    input_series:
      - series: straum_disk_free_bytes{instance="b",job="straum"}
        values: 9x90
      - series: straum_disk_size_bytes{instance="b",job="straum"}
        values: 100x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumDiskSpaceLow
        exp_alerts:
          - exp_labels: {severity: warning, instance: b, job: straum}
            exp_annotations:
              summary: The disk of b is over 90 % full
  - name: StraumCorruptData is silent
    interval: 1m
    input_series:
      - series: straum_corrupt_reads_total{instance="b",job="straum"}
        values: 0x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumCorruptData
  - name: StraumCorruptData fires
    interval: 1m
    input_series:
      - series: straum_corrupt_reads_total{instance="b",job="straum"}
        values: 0x40 1x49
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumCorruptData
        exp_alerts:
          - exp_labels: {severity: critical, instance: b, job: straum}
            exp_annotations:
              summary: b has read corrupt data
  - name: StraumServerErrors is silent
    interval: 1m
    input_series:
      - series: straum_errors_total{instance="b",job="straum",error="REQUEST_TIMED_OUT"}
        values: 3x90
      - series: straum_errors_total{instance="b",job="straum",error="UNKNOWN_TOPIC_OR_PARTITION"}
        values: 0+600x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumServerErrors
  - name: StraumServerErrors fires
    interval: 1m
    input_series:
      - series: straum_errors_total{instance="b",job="straum",error="REQUEST_TIMED_OUT"}
        values: 0+60x90
      - series: straum_errors_total{instance="b",job="straum",error="UNKNOWN_TOPIC_OR_PARTITION"}
        values: 0+600x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumServerErrors
        exp_alerts:
          - exp_labels: {severity: warning, instance: b, job: straum, error: REQUEST_TIMED_OUT}
            exp_annotations:
              summary: b responds with REQUEST_TIMED_OUT
  - name: StraumProduceLatencyHigh is silent
    interval: 1m
    input_series:
      - series: straum_request_seconds_bucket{instance="b",job="straum",request="Produce",le="1.6384"}
        values: 0+100x90
      - series: straum_request_seconds_bucket{instance="b",job="straum",request="Produce",le="3.2768"}
        values: 0+100x90
      - series: straum_request_seconds_bucket{instance="b",job="straum",request="Produce",le="+Inf"}
        values: 0+100x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumProduceLatencyHigh
  - name: StraumProduceLatencyHigh fires
    interval: 1m
    input_series:
      - series: straum_request_seconds_bucket{instance="b",job="straum",request="Produce",le="1.6384"}
        values: 0+50x90
      - series: straum_request_seconds_bucket{instance="b",job="straum",request="Produce",le="3.2768"}
        values: 0+100x90
      - series: straum_request_seconds_bucket{instance="b",job="straum",request="Produce",le="+Inf"}
        values: 0+100x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumProduceLatencyHigh
        exp_alerts:
          - exp_labels: {severity: warning, instance: b, job: straum}
            exp_annotations:
              summary: Produce requests to b are slow
  - name: StraumConsumerStalled is silent
    interval: 1m
    input_series:
      - series: straum_group_topic_lag{instance="b",job="straum",group="g",topic="t"}
        values: >-
          900 500 900 500 900 500 900 500 900 500 900 500 900 500 900 500 900 500 900 500 900 500
          900 500 900 500 900 500 900 500 900 500 900 500 900 500 900 500 900 500 900 500 900 500
          900 500 900 500 900 500 900 500 900 500 900 500 900 500 900 500 900 500 900 500 900 500
          900 500 900 500 900 500 900 500 900 500 900 500 900 500 900 500 900 500 900 500 900 500
          900 500
      - series: straum_group_topic_uncommitted_lag{instance="b",job="straum",group="g",topic="t"}
        values: 0x90
      - series: straum_group_topic_lag{instance="b",job="straum",group="latest",topic="t"}
        values: 5000x90
      - series: straum_group_topic_uncommitted_lag{instance="b",job="straum",group="latest",topic="t"}
        values: 5000x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumConsumerStalled
  - name: StraumConsumerStalled fires
    interval: 1m
    input_series:
      - series: straum_group_topic_lag{instance="b",job="straum",group="g",topic="t"}
        values: 500+10x90
      - series: straum_group_topic_uncommitted_lag{instance="b",job="straum",group="g",topic="t"}
        values: 0x90
      - series: straum_group_topic_lag{instance="b",job="straum",group="latest",topic="t"}
        values: 5000x90
      - series: straum_group_topic_uncommitted_lag{instance="b",job="straum",group="latest",topic="t"}
        values: 5000x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumConsumerStalled
        exp_alerts:
          - exp_labels: {severity: warning, job: straum, group: g, topic: t}
            exp_annotations:
              summary: Group g falls behind in t
  - name: StraumConsumerStalled fires on a stuck partition, although the lag falls at times
    interval: 1m
    input_series:
      - series: straum_group_topic_lag{instance="b",job="straum",group="g",topic="t"}
        values: 5000+10x4 5000+10x4 5000+10x4 5000+10x4 5000+10x4
      - series: straum_group_topic_uncommitted_lag{instance="b",job="straum",group="g",topic="t"}
        values: 0x24
      - series: straum_group_lag{instance="b",job="straum",group="g",topic="t",partition="0"}
        values: 5000+10x4 5000+10x4 5000+10x4 5000+10x4 5000+10x4
      - series: straum_group_committed_offset{instance="b",job="straum",group="g",topic="t",partition="0"}
        values: 7x24
    alert_rule_test:
      - eval_time: 24m
        alertname: StraumConsumerStalled
        exp_alerts:
          - exp_labels: {severity: warning, job: straum, group: g, topic: t}
            exp_annotations:
              summary: Group g falls behind in t
  - name: StraumConsumerStalled is silent on the same lag if the group commits
    interval: 1m
    input_series:
      - series: straum_group_topic_lag{instance="b",job="straum",group="g",topic="t"}
        values: 5000+10x4 5000+10x4 5000+10x4 5000+10x4 5000+10x4
      - series: straum_group_topic_uncommitted_lag{instance="b",job="straum",group="g",topic="t"}
        values: 0x24
      - series: straum_group_lag{instance="b",job="straum",group="g",topic="t",partition="0"}
        values: 5000+10x4 5000+10x4 5000+10x4 5000+10x4 5000+10x4
      - series: straum_group_committed_offset{instance="b",job="straum",group="g",topic="t",partition="0"}
        values: 7+900x24
    alert_rule_test:
      - eval_time: 24m
        alertname: StraumConsumerStalled
  - name: StraumConsumerStalled is silent on a transaction marker in each of many partitions
    interval: 1m
    input_series:
      - series: straum_group_topic_lag{instance="b",job="straum",group="g",topic="t"}
        values: 128x24
      - series: straum_group_topic_uncommitted_lag{instance="b",job="straum",group="g",topic="t"}
        values: 0x24
      - series: straum_group_lag{instance="b",job="straum",group="g",topic="t",partition="0"}
        values: 1x24
      - series: straum_group_committed_offset{instance="b",job="straum",group="g",topic="t",partition="0"}
        values: 7x24
    alert_rule_test:
      - eval_time: 24m
        alertname: StraumConsumerStalled
  - name: StraumConsumerNeverCommitted is silent
    interval: 1m
    input_series:
      - series: straum_group_topic_uncommitted_lag{instance="b",job="straum",group="g",topic="t"}
        values: 10000x20 0x69
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumConsumerNeverCommitted
  - name: StraumConsumerNeverCommitted fires
    interval: 1m
    input_series:
      - series: straum_group_topic_uncommitted_lag{instance="b",job="straum",group="g",topic="t"}
        values: 10000x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumConsumerNeverCommitted
        exp_alerts:
          - exp_labels: {severity: info, job: straum, group: g, topic: t}
            exp_annotations:
              summary: Group g has committed nothing in a partition of t
  - name: StraumDeadLettersBlocked is silent while dead letters are written
    interval: 1m
    input_series:
      - series: straum_group_topic_archiving_records{instance="b",job="straum",group="g",topic="t"}
        values: 1+1x4 1+1x4 1+1x4 1+1x4 1+1x4
    alert_rule_test:
      - eval_time: 24m
        alertname: StraumDeadLettersBlocked
  - name: StraumDeadLettersBlocked fires
    interval: 1m
    input_series:
      - series: straum_group_topic_archiving_records{instance="b",job="straum",group="g",topic="t"}
        values: 1x24
    alert_rule_test:
      - eval_time: 24m
        alertname: StraumDeadLettersBlocked
        exp_alerts:
          - exp_labels: {severity: warning, job: straum, group: g, topic: t}
            exp_annotations:
              summary: Share group g cannot write the dead letters of t
  - name: StraumOutboxStalled is silent
    interval: 1m
    input_series:
      - series: straum_outbox_oldest_row_seconds{instance="b",job="straum"}
        values: 2x90
      - series: straum_outbox_problem{instance="b",job="straum"}
        values: 0x78 1x1 0x9
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumOutboxStalled
  - name: StraumOutboxStalled fires for an old row
    interval: 1m
    input_series:
      - series: straum_outbox_oldest_row_seconds{instance="b",job="straum"}
        values: 0+60x90
      - series: straum_outbox_problem{instance="b",job="straum"}
        values: 0x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumOutboxStalled
        exp_alerts:
          - exp_labels: {severity: critical, job: straum}
            exp_annotations:
              summary: The outbox of straum is behind, or cannot be relayed
  - name: StraumOutboxStalled fires for an unreachable database
    interval: 1m
    input_series:
      - series: straum_outbox_problem{instance="b",job="straum"}
        values: 1x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumOutboxStalled
        exp_alerts:
          - exp_labels: {severity: critical, job: straum}
            exp_annotations:
              summary: The outbox of straum is behind, or cannot be relayed
  - name: StraumOutboxRowsFailed is silent
    interval: 1m
    input_series:
      - series: straum_outbox_failed_rows{instance="b",job="straum"}
        values: 0x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumOutboxRowsFailed
  - name: StraumOutboxRowsFailed fires
    interval: 1m
    input_series:
      - series: straum_outbox_failed_rows{instance="b",job="straum"}
        values: 0x75 3x14
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumOutboxRowsFailed
        exp_alerts:
          - exp_labels: {severity: warning, job: straum}
            exp_annotations:
              summary: The outbox of straum has rejected rows
  - name: StraumLagIncomplete is silent
    interval: 1m
    input_series:
      - series: straum_omitted_lag_series{instance="b",job="straum"}
        values: 0x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumLagIncomplete
  - name: StraumLagIncomplete fires
    interval: 1m
    input_series:
      - series: straum_omitted_lag_series{instance="b",job="straum"}
        values: 4x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumLagIncomplete
        exp_alerts:
          - exp_labels: {severity: warning, job: straum, instance: b}
            exp_annotations:
              summary: b omits the lag of some groups
  - name: StraumFrequentRebalances is silent
    interval: 1m
    input_series:
      - series: straum_rebalances_total{instance="b",job="straum"}
        values: 0x40 100x49
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumFrequentRebalances
  - name: StraumFrequentRebalances fires
    interval: 1m
    input_series:
      - series: straum_rebalances_total{instance="b",job="straum"}
        values: 0+10x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumFrequentRebalances
        exp_alerts:
          - exp_labels: {severity: warning, job: straum}
            exp_annotations:
              summary: Groups of straum rebalance continually
  - name: StraumHangingTransaction is silent
    interval: 1m
    input_series:
      - series: straum_oldest_transaction_seconds{instance="b",job="straum"}
        values: 30x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumHangingTransaction
  - name: StraumHangingTransaction fires
    interval: 1m
    input_series:
      - series: straum_oldest_transaction_seconds{instance="b",job="straum"}
        values: 0+60x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumHangingTransaction
        exp_alerts:
          - exp_labels: {severity: warning, instance: b, job: straum}
            exp_annotations:
              summary: A transaction at b has been open for five minutes
  - name: StraumCompactionBehind is silent
    interval: 1m
    input_series:
      - series: straum_topic_compaction_dirty_bytes{instance="b",job="straum",topic="t"}
        values: 4000000000x90
      - series: straum_topic_size_bytes{instance="b",job="straum",topic="t"}
        values: 10000000000x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumCompactionBehind
  - name: StraumCompactionBehind fires
    interval: 1m
    input_series:
      - series: straum_topic_compaction_dirty_bytes{instance="b",job="straum",topic="t"}
        values: 9500000000x90
      - series: straum_topic_size_bytes{instance="b",job="straum",topic="t"}
        values: 10000000000x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumCompactionBehind
        exp_alerts:
          - exp_labels: {severity: warning, job: straum, topic: t}
            exp_annotations:
              summary: Compaction of t falls behind
  - name: StraumObjectStorageFailing is silent
    interval: 1m
    input_series:
      - series: straum_store_failures_total{instance="b",job="straum",kind="Put"}
        values: 0+1x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumObjectStorageFailing
  - name: StraumObjectStorageFailing fires
    interval: 1m
    input_series:
      - series: straum_store_failures_total{instance="b",job="straum",kind="Put"}
        values: 0+60x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumObjectStorageFailing
        exp_alerts:
          - exp_labels: {severity: warning, instance: b, job: straum}
            exp_annotations:
              summary: Object storage requests of b fail
  - name: StraumPostgresFailing is silent
    interval: 1m
    input_series:
      - series: straum_postgres_failures_total{instance="b",job="straum",kind="Append"}
        values: 0x40 10x49
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumPostgresFailing
  - name: StraumPostgresFailing fires
    interval: 1m
    input_series:
      - series: straum_postgres_failures_total{instance="b",job="straum",kind="Append"}
        values: 0+60x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumPostgresFailing
        exp_alerts:
          - exp_labels: {severity: warning, instance: b, job: straum}
            exp_annotations:
              summary: PostgreSQL statements of b fail
  - name: StraumPostgresNotDurable is silent
    interval: 1m
    input_series:
      - series: straum_postgres_fsync{instance="b",job="straum"}
        values: 1x90
      - series: straum_postgres_synchronous_replication{instance="b",job="straum"}
        values: 1x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumPostgresNotDurable
  - name: StraumPostgresNotDurable fires
    interval: 1m
    input_series:
      - series: straum_postgres_fsync{instance="b",job="straum"}
        values: 1x90
      - series: straum_postgres_synchronous_replication{instance="b",job="straum"}
        values: 0x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumPostgresNotDurable
        exp_alerts:
          - exp_labels: {severity: warning, instance: b, job: straum}
            exp_annotations:
              summary: PostgreSQL can lose what b has acknowledged
  - name: StraumPostgresNoStandby is silent
    interval: 1m
    input_series:
      - series: straum_postgres_synchronous_standbys{instance="b",job="straum"}
        values: 1x90
      - series: straum_postgres_synchronous_replication{instance="b",job="straum"}
        values: 1x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumPostgresNoStandby
  - name: StraumPostgresNoStandby fires
    interval: 1m
    input_series:
      - series: straum_postgres_synchronous_standbys{instance="b",job="straum"}
        values: 0x90
      - series: straum_postgres_synchronous_replication{instance="b",job="straum"}
        values: 1x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumPostgresNoStandby
        exp_alerts:
          - exp_labels: {severity: critical, instance: b, job: straum}
            exp_annotations:
              summary: Writes of b wait for a PostgreSQL standby
  - name: StraumSegmentListLong is silent
    interval: 1m
    input_series:
      - series: straum_segment_list_bytes{instance="b",job="straum"}
        values: 50x90
      - series: straum_segment_list_limit_bytes{instance="b",job="straum"}
        values: 100x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumSegmentListLong
  - name: StraumSegmentListLong fires
    interval: 1m
    input_series:
      - series: straum_segment_list_bytes{instance="b",job="straum"}
        values: 90x90
      - series: straum_segment_list_limit_bytes{instance="b",job="straum"}
        values: 100x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumSegmentListLong
        exp_alerts:
          - exp_labels: {severity: warning, instance: b, job: straum}
            exp_annotations:
              summary: The cluster of b retains nearly as much data as it can
  - name: StraumStateMemoryHigh is silent
    interval: 1m
    input_series:
      - series: straum_state_bytes{instance="b",job="straum"}
        values: 50x90
      - series: straum_state_limit_bytes{instance="b",job="straum"}
        values: 100x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumStateMemoryHigh
  - name: StraumStateMemoryHigh fires
    interval: 1m
    input_series:
      - series: straum_state_bytes{instance="b",job="straum"}
        values: 90x90
      - series: straum_state_limit_bytes{instance="b",job="straum"}
        values: 100x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumStateMemoryHigh
        exp_alerts:
          - exp_labels: {severity: warning, instance: b, job: straum}
            exp_annotations:
              summary: Topics, offsets and producers fill the memory of b
  - name: StraumGroupMemoryHigh is silent
    interval: 1m
    input_series:
      - series: straum_group_memory_bytes{instance="b",job="straum"}
        values: 50x90
      - series: straum_group_memory_limit_bytes{instance="b",job="straum"}
        values: 100x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumGroupMemoryHigh
  - name: StraumGroupMemoryHigh fires
    interval: 1m
    input_series:
      - series: straum_group_memory_bytes{instance="b",job="straum"}
        values: 80x90
      - series: straum_group_memory_limit_bytes{instance="b",job="straum"}
        values: 100x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumGroupMemoryHigh
        exp_alerts:
          - exp_labels: {severity: warning, instance: b, job: straum}
            exp_annotations:
              summary: Consumer groups fill the memory of b
  - name: StraumClientsEvicted is silent
    interval: 1m
    input_series:
      - series: straum_memory_evictions_total{instance="b",job="straum"}
        values: 0x70 1x19
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumClientsEvicted
  - name: StraumClientsEvicted fires
    interval: 1m
    input_series:
      - series: straum_memory_evictions_total{instance="b",job="straum"}
        values: 0+1x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumClientsEvicted
        exp_alerts:
          - exp_labels: {severity: warning, instance: b, job: straum}
            exp_annotations:
              summary: b closes slow connections to free memory
  - name: StraumConnectionsRejected is silent
    interval: 1m
    input_series:
      - series: straum_rejected_connections_total{instance="b",job="straum",reason="max.connections"}
        values: 7x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumConnectionsRejected
  - name: StraumConnectionsRejected fires
    interval: 1m
    input_series:
      - series: straum_rejected_connections_total{instance="b",job="straum",reason="max.connections"}
        values: 0+1x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumConnectionsRejected
        exp_alerts:
          - exp_labels: {severity: warning, instance: b, job: straum, reason: max.connections}
            exp_annotations:
              summary: b rejects connections (max.connections)
  - name: StraumClientThrottled is silent
    interval: 1m
    input_series:
      - series: straum_throttled_requests_total{instance="b",job="straum",quota="producer_byte_rate"}
        values: 7x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumClientThrottled
  - name: StraumClientThrottled fires
    interval: 1m
    input_series:
      - series: straum_throttled_requests_total{instance="b",job="straum",quota="producer_byte_rate"}
        values: 0+1x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumClientThrottled
        exp_alerts:
          - exp_labels: {severity: info, instance: b, job: straum, quota: producer_byte_rate}
            exp_annotations:
              summary: A client of b exceeds its producer_byte_rate
  - name: StraumAuthenticationFailures is silent
    interval: 1m
    input_series:
      - series: straum_authentications_total{instance="b",job="straum",outcome="Failed"}
        values: 0+1x90
      - series: straum_authentications_total{instance="b",job="straum",outcome="Succeeded"}
        values: 0+60x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumAuthenticationFailures
  - name: StraumAuthenticationFailures fires
    interval: 1m
    input_series:
      - series: straum_authentications_total{instance="b",job="straum",outcome="Failed"}
        values: 0+60x90
      - series: straum_authentications_total{instance="b",job="straum",outcome="Succeeded"}
        values: 0+60x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumAuthenticationFailures
        exp_alerts:
          - exp_labels: {severity: warning, job: straum}
            exp_annotations:
              summary: Clients of straum fail to authenticate
  - name: StraumRequestsDenied is silent
    interval: 1m
    input_series:
      - series: straum_errors_total{instance="b",job="straum",error="TOPIC_AUTHORIZATION_FAILED"}
        values: 0+1x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumRequestsDenied
  - name: StraumRequestsDenied fires
    interval: 1m
    input_series:
      - series: straum_errors_total{instance="b",job="straum",error="TOPIC_AUTHORIZATION_FAILED"}
        values: 0+60x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumRequestsDenied
        exp_alerts:
          - exp_labels: {severity: info, job: straum}
            exp_annotations:
              summary: Clients of straum lack permissions
  - name: StraumLogLinesDropped is silent
    interval: 1m
    input_series:
      - series: straum_log_lines_dropped_total{instance="b",job="straum"}
        values: 0x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumLogLinesDropped
  - name: StraumLogLinesDropped fires
    interval: 1m
    input_series:
      - series: straum_log_lines_dropped_total{instance="b",job="straum"}
        values: 0x75 9x14
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumLogLinesDropped
        exp_alerts:
          - exp_labels: {severity: warning, instance: b, job: straum}
            exp_annotations:
              summary: b has dropped log lines
  - name: StraumCertificateExpiring is silent
    interval: 1m
    input_series:
      - series: straum_tls_certificate_expires_seconds{instance="b",job="straum"}
        values: 2592000x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumCertificateExpiring
  - name: StraumCertificateExpiring fires
    interval: 1m
    input_series:
      - series: straum_tls_certificate_expires_seconds{instance="b",job="straum"}
        values: 86400x90
    alert_rule_test:
      - eval_time: 80m
        alertname: StraumCertificateExpiring
        exp_alerts:
          - exp_labels: {severity: warning, instance: b, job: straum}
            exp_annotations:
              summary: The TLS certificate of b expires within a week
