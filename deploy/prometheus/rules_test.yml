# Each alert fires once and is silent once: promtool test rules deploy/prometheus/rules_test.yml
rule_files: [rules.yml]
evaluation_interval: 30s
tests:
  - name: one of three nodes sees no majority, two do; the two that are down are named
    interval: 30s
    input_series:
      - {series: 'up{job="oncekeeper",cluster="c",node="n1"}', values: '1x20'}
      - {series: 'up{job="oncekeeper",cluster="c",node="n2"}', values: '1x9 0x10'}
      - {series: 'up{job="oncekeeper",cluster="c",node="n3"}', values: '1x4 0x15'}
      - {series: 'oncekeeper_raft_has_quorum{cluster="c",node="n1"}', values: '1x9 0x10'}
    alert_rule_test:
      - {eval_time: 4m, alertname: OncekeeperNoQuorum, exp_alerts: []}
      - eval_time: 7m
        alertname: OncekeeperNoQuorum
        exp_alerts:
          - exp_labels: {severity: critical, cluster: c}
            exp_annotations:
              summary: "c: no majority of nodes; no task is started"
              runbook: docs/operate/runbook.md#no-majority-of-nodes
      - eval_time: 5m
        alertname: OncekeeperNodeDown
        exp_alerts:
          - exp_labels: {severity: warning, job: oncekeeper, cluster: c, node: n3}
            exp_annotations: {summary: "c: node n3 does not answer", runbook: docs/operate/runbook.md#a-node-is-down}
  - name: no node answers
    interval: 30s
    input_series:
      - {series: 'up{job="oncekeeper",cluster="c",node="n1"}', values: '1x5 0x15'}
      - {series: 'oncekeeper_raft_has_quorum{cluster="c",node="n1"}', values: '1x5 stale'}
    alert_rule_test:
      - {eval_time: 2m, alertname: OncekeeperNoQuorum, exp_alerts: []}
      - eval_time: 5m
        alertname: OncekeeperNoQuorum
        exp_alerts:
          - exp_labels: {severity: critical, cluster: c}
            exp_annotations:
              summary: "c: no majority of nodes; no task is started"
              runbook: docs/operate/runbook.md#no-majority-of-nodes
  - name: nodes that keep losing their leader or lease, and a slow disk
    interval: 1m
    input_series:
      - {series: 'oncekeeper_raft_leader_changes_total{cluster="c",node="n1"}', values: '1x10 2+1x30'}
      - {series: 'oncekeeper_fenced_total{cluster="c",node="n1"}', values: '0x2 1x2 2x2 3x40'}
      - {series: 'oncekeeper_fenced_total{cluster="c",node="n2"}', values: '0x5 1x40'}
      - {series: 'oncekeeper_journal_sync_seconds_bucket{cluster="c",node="n1",le="0.1"}', values: '0x50'}
      - {series: 'oncekeeper_journal_sync_seconds_bucket{cluster="c",node="n1",le="0.5"}', values: '0+60x50'}
      - {series: 'oncekeeper_journal_sync_seconds_bucket{cluster="c",node="n1",le="+Inf"}', values: '0+60x50'}
      - {series: 'oncekeeper_journal_sync_seconds_bucket{cluster="c",node="n2",le="0.1"}', values: '0+60x50'}
      - {series: 'oncekeeper_journal_sync_seconds_bucket{cluster="c",node="n2",le="+Inf"}', values: '0+60x50'}
    alert_rule_test:
      - {eval_time: 9m, alertname: OncekeeperLeaderChanges, exp_alerts: []}
      - eval_time: 30m
        alertname: OncekeeperLeaderChanges
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c}
            exp_annotations:
              summary: "c: 15 leaders in 15 minutes"
              runbook: docs/operate/runbook.md#a-slow-or-overloaded-node
      - eval_time: 12m
        alertname: OncekeeperLeaseFlaps
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, node: n1}
            exp_annotations:
              summary: "c: n1 keeps losing its lease, and starts no tasks meanwhile"
              runbook: docs/operate/runbook.md#a-slow-or-overloaded-node
      - eval_time: 20m
        alertname: OncekeeperSlowDisk
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, node: n1}
            exp_annotations:
              summary: "c: n1 needs 496ms to sync its journal"
              runbook: docs/operate/runbook.md#a-slow-or-overloaded-node
  - name: tasks in doubt that wait for a person, for a while and for hours
    interval: 5m
    input_series:
      - {series: 'oncekeeper_ledger_tasks{cluster="c",node="n1",state="held"}', values: '0x1 2x80'}
      - {series: 'oncekeeper_ledger_tasks{cluster="c",node="n2",state="held"}', values: '0x1 2x80'}
      - {series: 'oncekeeper_oldest_held_timestamp_seconds{cluster="c",node="n1"}', values: '_x1 600x80'}
    alert_rule_test:
      - {eval_time: 10m, alertname: OncekeeperSuspectsWaitForYou, exp_alerts: []}
      - eval_time: 30m
        alertname: OncekeeperSuspectsWaitForYou
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c}
            exp_annotations:
              summary: "c: 2 tasks are in doubt, and a person must resolve them"
              runbook: docs/operate/runbook.md#tasks-in-doubt
      - {eval_time: 4h, alertname: OncekeeperSuspectsForgotten, exp_alerts: []}
      - eval_time: 5h
        alertname: OncekeeperSuspectsForgotten
        exp_alerts:
          - exp_labels: {severity: critical, cluster: c}
            exp_annotations:
              summary: "c: a task in doubt has waited for a person for 4h 50m 0s"
              runbook: docs/operate/runbook.md#tasks-in-doubt
  - name: attempts that went on after they had been resolved
    interval: 1m
    input_series:
      - {series: 'oncekeeper_late_effects{cluster="c",node="n1"}', values: '0x5 2x10'}
      - {series: 'oncekeeper_late_effects{cluster="c",node="n2"}', values: '0x5 2x10'}
    alert_rule_test:
      - {eval_time: 4m, alertname: OncekeeperTookEffectTwice, exp_alerts: []}
      - eval_time: 8m
        alertname: OncekeeperTookEffectTwice
        exp_alerts:
          - exp_labels: {severity: critical, cluster: c}
            exp_annotations:
              summary: "c: 2 tasks may have taken effect twice"
              runbook: docs/operate/runbook.md#a-task-may-have-taken-effect-twice
  - name: a partition whose tasks were deleted unread
    interval: 1m
    input_series:
      - {series: 'oncekeeper_partitions_blocked{cluster="c",node="n1"}', values: '0x5 1x10'}
    alert_rule_test:
      - {eval_time: 4m, alertname: OncekeeperPartitionBlocked, exp_alerts: []}
      - eval_time: 8m
        alertname: OncekeeperPartitionBlocked
        exp_alerts:
          - exp_labels: {severity: critical, cluster: c}
            exp_annotations:
              summary: "c: the log deleted tasks unread; 1 partitions wait for a person"
              runbook: docs/operate/runbook.md#a-partition-waits-for-a-person
  - name: a backlog that drains within the hour is silent, one that does not is told
    interval: 1m
    input_series:
      - {series: 'oncekeeper_tasks_waiting{cluster="quick",node="n1"}', values: '100000x60'}
      - {series: 'oncekeeper_attempts_total{cluster="quick",node="n1",queue="q",handler="h",ending="done"}', values: '0+6000x60'}
      - {series: 'oncekeeper_tasks_waiting{cluster="slow",node="n1"}', values: '60000x60'}
      - {series: 'oncekeeper_tasks_waiting{cluster="slow",node="n2"}', values: '40000x60'}
      - {series: 'oncekeeper_attempts_total{cluster="slow",node="n1",queue="q",handler="h",ending="done"}', values: '0+60x60'}
    alert_rule_test:
      - eval_time: 40m
        alertname: OncekeeperBacklogGrows
        exp_alerts:
          - exp_labels: {severity: warning, cluster: slow}
            exp_annotations:
              summary: "slow: 100k tasks wait; at this pace for more than an hour"
              runbook: docs/operate/runbook.md#tasks-wait-too-long
  - name: a task that waits too long, but not in a paused queue; delayed tasks that start late
    interval: 1m
    input_series:
      - {series: 'oncekeeper_oldest_waiting_timestamp_seconds{cluster="c",node="n1",queue="q"}', values: '60x40'}
      - {series: 'oncekeeper_oldest_waiting_timestamp_seconds{cluster="c",node="n1",queue="off"}', values: '60x40'}
      - {series: 'oncekeeper_queue_paused{cluster="c",node="n1",queue="off"}', values: '1x40'}
      - {series: 'oncekeeper_task_lateness_seconds_bucket{cluster="c",node="n1",le="2"}', values: '0x10 0x40'}
      - {series: 'oncekeeper_task_lateness_seconds_bucket{cluster="c",node="n1",le="10"}', values: '0x10 0+10x40'}
      - {series: 'oncekeeper_task_lateness_seconds_bucket{cluster="c",node="n1",le="+Inf"}', values: '0x10 0+10x40'}
    alert_rule_test:
      - {eval_time: 10m, alertname: OncekeeperOldestWaiting, exp_alerts: []}
      - eval_time: 20m
        alertname: OncekeeperOldestWaiting
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, queue: q}
            exp_annotations:
              summary: "c: a task waits in q for 19m 0s"
              runbook: docs/operate/runbook.md#tasks-wait-too-long
      - {eval_time: 10m, alertname: OncekeeperDelayedTasksLate, exp_alerts: []}
      - eval_time: 35m
        alertname: OncekeeperDelayedTasksLate
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c}
            exp_annotations:
              summary: "c: one delayed task in a hundred starts 9.92s late"
              runbook: docs/operate/runbook.md#tasks-wait-too-long
  - name: a queue that no live node serves for ten minutes
    interval: 1m
    input_series:
      - {series: 'oncekeeper_queue_unserved{cluster="c",node="n1",queue="q"}', values: '1x40'}
      - {series: 'oncekeeper_queue_unserved{cluster="c",node="n1",queue="restarted"}', values: '1x5 0x35'}
    alert_rule_test:
      - {eval_time: 9m, alertname: OncekeeperQueueUnserved, exp_alerts: []}
      - eval_time: 12m
        alertname: OncekeeperQueueUnserved
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, queue: q}
            exp_annotations:
              summary: "c: no live node takes tasks of q"
              runbook: docs/operate/cluster.md#nodes-for-some-queues-only
  - name: a log that is away is one alert for all nodes, and for the tasks that wait for it
    interval: 1m
    input_series:
      - {series: 'oncekeeper_cannot_work{cluster="c",node="n1",lacks="log"}', values: '1x20'}
      - {series: 'oncekeeper_cannot_work{cluster="c",node="n2",lacks="log"}', values: '1x20'}
      - {series: 'oncekeeper_cannot_work{cluster="c",node="n2",lacks="workers"}', values: '0x20'}
      - {series: 'oncekeeper_tasks_stuck{cluster="c",node="n1",cause="log"}', values: '1x20'}
    alert_rule_test:
      - {eval_time: 1m, alertname: OncekeeperNodesCannotWork, exp_alerts: []}
      - {eval_time: 10m, alertname: OncekeeperTasksStuck, exp_alerts: []}
      - eval_time: 3m
        alertname: OncekeeperNodesCannotWork
        exp_alerts:
          - exp_labels: {severity: critical, cluster: c, lacks: log}
            exp_annotations:
              summary: "c: 2 of the nodes cannot work, without log"
              runbook: docs/operate/runbook.md#a-node-cannot-work
  - name: stuck tasks are told once for each cause, and not if they go on within minutes
    interval: 1m
    input_series:
      - {series: 'oncekeeper_tasks_stuck{cluster="c",node="n1",cause="outbox"}', values: '3x20'}
      - {series: 'oncekeeper_tasks_stuck{cluster="c",node="n2",cause="outbox"}', values: '3x20'}
      - {series: 'oncekeeper_tasks_stuck{cluster="c",node="n1",cause="cancelled"}', values: '1x3 0x17'}
    alert_rule_test:
      - {eval_time: 3m, alertname: OncekeeperTasksStuck, exp_alerts: []}
      - eval_time: 7m
        alertname: OncekeeperTasksStuck
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, cause: outbox}
            exp_annotations:
              summary: "c: tasks will not move without a person (cause: outbox)"
              runbook: docs/operate/runbook.md#tasks-that-are-stuck
  - name: the first dead letter is told, because its series was there with 0; so is a task killed at its time limit
    interval: 1m
    input_series:
      - {series: 'oncekeeper_attempts_total{cluster="c",node="n1",queue="q",handler="h",ending="dead"}', values: '0x5 1x30'}
      - {series: 'oncekeeper_killed_at_ttr_total{cluster="c",node="n1",handler="h"}', values: '0x5 1x30'}
    alert_rule_test:
      - {eval_time: 5m, alertname: OncekeeperDeadLetters, exp_alerts: []}
      - eval_time: 8m
        alertname: OncekeeperDeadLetters
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, queue: q, handler: h}
            exp_annotations:
              summary: "c: h gave up 1 tasks in 10 minutes"
              runbook: docs/operate/runbook.md#dead-letters
      - {eval_time: 25m, alertname: OncekeeperDeadLetters, exp_alerts: []}
      - {eval_time: 5m, alertname: OncekeeperKilledAtTtr, exp_alerts: []}
      - eval_time: 8m
        alertname: OncekeeperKilledAtTtr
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, handler: h}
            exp_annotations:
              summary: "c: h was killed at its time limit 1 times"
              runbook: docs/operate/runbook.md#tasks-that-hit-their-time-limit
  - name: the same ledger on a small node and on a large one
    interval: 1m
    input_series:
      - {series: 'oncekeeper_ledger_bytes{cluster="c",node="n1"}', values: '1e9x20'}
      - {series: 'oncekeeper_ledger_bytes{cluster="c",node="n2"}', values: '1e9x20'}
      - {series: 'oncekeeper_memory_limit_bytes{cluster="c",node="n1"}', values: '2e9x20'}
      - {series: 'oncekeeper_memory_limit_bytes{cluster="c",node="n2"}', values: '8e9x20'}
    alert_rule_test:
      - eval_time: 15m
        alertname: OncekeeperLedgerLarge
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, node: n1}
            exp_annotations:
              summary: "c: the ledger needs 50% of the memory of n1"
              runbook: docs/operate/runbook.md#a-large-ledger
  - name: a tenth of a handler's attempts fails, a hundredth of another's
    interval: 1m
    input_series:
      - {series: 'oncekeeper_attempts_total{cluster="c",node="n1",queue="q",handler="bad",ending="done"}', values: '0+90x40'}
      - {series: 'oncekeeper_attempts_total{cluster="c",node="n1",queue="q",handler="bad",ending="retry"}', values: '0+10x40'}
      - {series: 'oncekeeper_attempts_total{cluster="c",node="n1",queue="q",handler="good",ending="done"}', values: '0+990x40'}
      - {series: 'oncekeeper_attempts_total{cluster="c",node="n1",queue="q",handler="good",ending="retry"}', values: '0+10x40'}
    alert_rule_test:
      - eval_time: 20m
        alertname: OncekeeperFailureRate
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, handler: bad}
            exp_annotations: {summary: "c: 10% of bad fail", runbook: docs/operate/runbook.md#dead-letters}
  - name: a schedule that missed a run, a full disk, a certificate that ends, history that waits
    interval: 1m
    input_series:
      - {series: 'oncekeeper_schedule_missed_total{cluster="c",node="n1",schedule="morning"}', values: '0x5 1x30'}
      - {series: 'oncekeeper_schedule_missed_total{cluster="c",node="n2",schedule="morning"}', values: '0x5 1x30'}
      - {series: 'oncekeeper_disk_free_bytes{cluster="c",node="n1",use="log"}', values: '5e9x40'}
      - {series: 'oncekeeper_disk_size_bytes{cluster="c",node="n1",use="log"}', values: '100e9x40'}
      - {series: 'oncekeeper_disk_free_bytes{cluster="c",node="n2",use="log"}', values: '50e9x40'}
      - {series: 'oncekeeper_disk_size_bytes{cluster="c",node="n2",use="log"}', values: '100e9x40'}
      - {series: 'oncekeeper_history_unshipped_timestamp_seconds{cluster="c",node="n1"}', values: '60x40'}
      - {series: 'oncekeeper_certificate_expiry_timestamp_seconds{cluster="c",node="n1"}', values: '864600x40'}
      - {series: 'oncekeeper_certificate_expiry_timestamp_seconds{cluster="c",node="n2"}', values: '86400000x40'}
    alert_rule_test:
      - {eval_time: 4m, alertname: OncekeeperScheduleMissed, exp_alerts: []}
      - eval_time: 8m
        alertname: OncekeeperScheduleMissed
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, schedule: morning}
            exp_annotations:
              summary: "c: schedule morning missed a run"
              runbook: docs/operate/runbook.md#a-schedule-missed-a-run
      - {eval_time: 15m, alertname: OncekeeperHistoryBehind, exp_alerts: []}
      - eval_time: 25m
        alertname: OncekeeperHistoryBehind
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, node: n1}
            exp_annotations:
              summary: "c: history of n1 has waited for PostgreSQL for 24m 0s"
              runbook: docs/operate/history.md#while-postgresql-is-down
      - {eval_time: 5m, alertname: OncekeeperDiskFills, exp_alerts: []}
      - eval_time: 15m
        alertname: OncekeeperDiskFills
        exp_alerts:
          - exp_labels: {severity: critical, cluster: c, node: n1, use: log}
            exp_annotations:
              summary: "c: the disk of n1 for log is full, or is within 4 hours"
              runbook: docs/operate/runbook.md#a-full-disk
      - eval_time: 10m
        alertname: OncekeeperCertificateEnds
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, node: n1}
            exp_annotations:
              summary: "c: the certificate of n1 expires in 10d 0h 0m 0s"
              runbook: docs/operate/security.md#how-to-renew-and-change
  - name: a series that appears with its value counts with all of it
    interval: 1m
    input_series:
      - {series: 'oncekeeper_ledger_tasks{cluster="c",node="n1",state="dead"}', values: '0x40'}
      - {series: 'oncekeeper_attempts_total{cluster="c",node="n1",queue="q",handler="h",ending="dead"}', values: '_x4 30x35'}
      - {series: 'oncekeeper_killed_at_ttr_total{cluster="c",node="n1",handler="h"}', values: '_x4 2x35'}
    alert_rule_test:
      - eval_time: 5m
        alertname: OncekeeperDeadLetters
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, queue: q, handler: h}
            exp_annotations:
              summary: "c: h gave up 30 tasks in 10 minutes"
              runbook: docs/operate/runbook.md#dead-letters
      - eval_time: 5m
        alertname: OncekeeperKilledAtTtr
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, handler: h}
            exp_annotations:
              summary: "c: h was killed at its time limit 2 times"
              runbook: docs/operate/runbook.md#tasks-that-hit-their-time-limit
      - eval_time: 11m
        alertname: OncekeeperFailureRate
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, handler: h}
            exp_annotations:
              summary: "c: 100% of h fail"
              runbook: docs/operate/runbook.md#dead-letters
      - {eval_time: 16m, alertname: OncekeeperDeadLetters, exp_alerts: []}
  - name: old dead letters are not told when Prometheus starts, but as many new ones after a restart of the node are
    interval: 1m
    input_series:
      - {series: 'oncekeeper_ledger_tasks{cluster="c",node="n1",state="dead"}', values: '20x40'}
      - {series: 'oncekeeper_attempts_total{cluster="c",node="n1",queue="q",handler="h",ending="dead"}', values: '20x40'}
      - {series: 'oncekeeper_start_time_seconds{cluster="c",node="n1"}', values: '-86400x19 1190x20'}
    alert_rule_test:
      - {eval_time: 5m, alertname: OncekeeperDeadLetters, exp_alerts: []}
      - eval_time: 21m
        alertname: OncekeeperDeadLetters
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, queue: q, handler: h}
            exp_annotations:
              summary: "c: h gave up 20 tasks in 10 minutes"
              runbook: docs/operate/runbook.md#dead-letters
      - {eval_time: 32m, alertname: OncekeeperDeadLetters, exp_alerts: []}
  - name: a backlog is told although no worker has ever declared a handler
    interval: 1m
    input_series:
      - {series: 'oncekeeper_tasks_waiting{cluster="c",node="n1"}', values: '5000x20'}
    alert_rule_test:
      - eval_time: 16m
        alertname: OncekeeperBacklogGrows
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c}
            exp_annotations:
              summary: "c: 5k tasks wait; at this pace for more than an hour"
              runbook: docs/operate/runbook.md#tasks-wait-too-long
  - name: firings that were missed while all nodes were down for hours
    interval: 5m
    input_series:
      - {series: 'oncekeeper_schedule_missed_total{cluster="c",node="n1",schedule="morning"}', values: '3x5 _x30 4x20'}
    alert_rule_test:
      - {eval_time: 20m, alertname: OncekeeperScheduleMissed, exp_alerts: []}
      - eval_time: 185m
        alertname: OncekeeperScheduleMissed
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, schedule: morning}
            exp_annotations:
              summary: "c: schedule morning missed a run"
              runbook: docs/operate/runbook.md#a-schedule-missed-a-run
      - {eval_time: 250m, alertname: OncekeeperScheduleMissed, exp_alerts: []}
  - name: a new schedule that has missed a run before its first scrape
    interval: 5m
    input_series:
      - {series: 'oncekeeper_start_time_seconds{cluster="c",node="n1"}', values: '0x40'}
      - {series: 'oncekeeper_schedule_missed_total{cluster="c",node="n1",schedule="new"}', values: '_x15 1x20'}
    alert_rule_test:
      - eval_time: 80m
        alertname: OncekeeperScheduleMissed
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, schedule: new}
            exp_annotations:
              summary: "c: schedule new missed a run"
              runbook: docs/operate/runbook.md#a-schedule-missed-a-run
      - {eval_time: 150m, alertname: OncekeeperScheduleMissed, exp_alerts: []}
  - name: Prometheus finds no node
    interval: 1m
    input_series:
      - {series: 'up{job="oncekeeper",cluster="c",node="n1"}', values: '1x5 stale'}
    alert_rule_test:
      - {eval_time: 5m, alertname: OncekeeperNotScraped, exp_alerts: []}
      - eval_time: 12m
        alertname: OncekeeperNotScraped
        exp_alerts:
          - exp_labels: {severity: critical, job: oncekeeper}
            exp_annotations:
              summary: "Prometheus has found no node, so no other alert can fire"
              runbook: docs/operate/monitoring.md#prometheus
  - name: containers whose lead moves often are stopped on purpose, and a task in doubt stays
    interval: 1m
    input_series:
      - {series: 'up{job="oncekeeper",cluster="c",node="a"}', values: '1x12 0 stale'}
      - {series: 'oncekeeper_diskless{cluster="c",node="a"}', values: '1x12 stale'}
      - {series: 'oncekeeper_raft_has_quorum{cluster="c",node="a"}', values: '0 1x11 stale'}
      - {series: 'oncekeeper_raft_leader_changes_total{cluster="c",node="a"}', values: '1+2x12 stale'}
      - {series: 'oncekeeper_ledger_tasks{cluster="c",node="a",state="held"}', values: '0x10 1 1 stale'}
      - {series: 'oncekeeper_oldest_held_timestamp_seconds{cluster="c",node="a"}', values: '_x11 660 660 stale'}
    alert_rule_test:
      - {eval_time: 2m, alertname: OncekeeperDatabaseAway, exp_alerts: []}
      - {eval_time: 12m, alertname: OncekeeperLeaderChanges, exp_alerts: []}
      - {eval_time: 13m30s, alertname: OncekeeperNoQuorum, exp_alerts: []}
      - eval_time: 5h
        alertname: OncekeeperSuspectsForgotten
        exp_alerts:
          - exp_labels: {severity: critical, cluster: c}
            exp_annotations:
              summary: "c: a task in doubt has waited for a person for 4h 49m 0s"
              runbook: docs/operate/runbook.md#tasks-in-doubt
    promql_expr_test:
      - expr: count by (alertname) (max_over_time(ALERTS{alertstate="firing"}[5h]))
        eval_time: 5h
        exp_samples:
          - {labels: '{alertname="OncekeeperSuspectsWaitForYou"}', value: 1}
          - {labels: '{alertname="OncekeeperSuspectsForgotten"}', value: 1}
  - name: a container exits because its password is refused, and only much later one starts with the new one
    interval: 1m
    input_series:
      - {series: 'oncekeeper_diskless{cluster="c",node="a"}', values: '1 1 1 stale'}
      - {series: 'oncekeeper_raft_has_quorum{cluster="c",node="a"}', values: '1 1 0 stale'}
      - {series: 'oncekeeper_troubles{cluster="c",node="a",part="login"}', values: '0 0 1 stale'}
      - {series: 'oncekeeper_diskless{cluster="c",node="b"}', values: '_x20 1 1 stale'}
      - {series: 'oncekeeper_troubles{cluster="c",node="b",part="login"}', values: '_x20 0 0 stale'}
    alert_rule_test:
      - eval_time: 15m
        alertname: OncekeeperDatabaseAway
        exp_alerts:
          - exp_labels: {severity: critical, cluster: c}
            exp_annotations:
              summary: "c: 1 containers cannot use the database, and start no task"
              runbook: docs/operate/runbook.md#the-database-is-away
      - {eval_time: 30m, alertname: OncekeeperDatabaseAway, exp_alerts: []}
  - name: the database of two containers is away, and later they move to a Raft node that has no majority
    interval: 1m
    input_series:
      - {series: 'up{job="oncekeeper",cluster="c",node="a"}', values: '1x10 stale'}
      - {series: 'oncekeeper_diskless{cluster="c",node="a"}', values: '1x10 stale'}
      - {series: 'oncekeeper_diskless{cluster="c",node="b"}', values: '1x10 stale'}
      - {series: 'oncekeeper_raft_has_quorum{cluster="c",node="a"}', values: '1 1 0x8 stale'}
      - {series: 'oncekeeper_raft_has_quorum{cluster="c",node="b"}', values: '0x10 stale'}
      - {series: 'oncekeeper_cannot_work{cluster="c",node="a",lacks="log"}', values: '0 0 1x8 stale'}
      - {series: 'oncekeeper_diskless{cluster="c",node="n1"}', values: '_x12 0x5'}
      - {series: 'oncekeeper_raft_has_quorum{cluster="c",node="n1"}', values: '_x12 0x5'}
    alert_rule_test:
      - {eval_time: 8m, alertname: OncekeeperNoQuorum, exp_alerts: []}
      - {eval_time: 8m, alertname: OncekeeperNodesCannotWork, exp_alerts: []}
      - eval_time: 8m
        alertname: OncekeeperDatabaseAway
        exp_alerts:
          - exp_labels: {severity: critical, cluster: c}
            exp_annotations:
              summary: "c: 2 containers cannot use the database, and start no task"
              runbook: docs/operate/runbook.md#the-database-is-away
      - {eval_time: 16m, alertname: OncekeeperDatabaseAway, exp_alerts: []}
      - eval_time: 16m
        alertname: OncekeeperNoQuorum
        exp_alerts:
          - exp_labels: {severity: critical, cluster: c}
            exp_annotations:
              summary: "c: no majority of nodes; no task is started"
              runbook: docs/operate/runbook.md#no-majority-of-nodes
