# Alerts for Oncekeeper. docs/operate/monitoring.md says how to load them, and docs/operate/runbook.md what to do for each (`runbook`).
# The scrape job must be named oncekeeper; each series needs the labels `cluster` and `node`.
groups:
  - name: oncekeeper
    rules:
      # increase() does not count the first value of a series. So the whole value counts if the series has appeared within these ten
      # minutes (the node was scraped more often than it), or if its node has started within them.
      - record: oncekeeper:attempts:increase10m
        expr: |
          oncekeeper_attempts_total > 0 and count_over_time(oncekeeper_attempts_total[10m])
            < on (cluster, node) group_left () max by (cluster, node) (count_over_time(oncekeeper_ledger_tasks[10m]))
          or oncekeeper_attempts_total > 0 and on (cluster, node) time() - oncekeeper_start_time_seconds < 600
          or increase(oncekeeper_attempts_total[10m])
      - record: oncekeeper:killed_at_ttr:increase10m
        expr: |
          oncekeeper_killed_at_ttr_total > 0 and count_over_time(oncekeeper_killed_at_ttr_total[10m])
            < on (cluster, node) group_left () max by (cluster, node) (count_over_time(oncekeeper_ledger_tasks[10m]))
          or oncekeeper_killed_at_ttr_total > 0 and on (cluster, node) time() - oncekeeper_start_time_seconds < 600
          or increase(oncekeeper_killed_at_ttr_total[10m])
      # An autoscaler may stop all containers. These rules remember a cluster of containers meanwhile, and what waits for a person there.
      - record: oncekeeper:containers
        expr: |
          max by (cluster) (oncekeeper_diskless) == 1
          or max by (cluster) (last_over_time(oncekeeper:containers[1d])) unless on (cluster) oncekeeper_diskless
      # A container exits soon after its login was refused, and the next one may not start.
      - record: oncekeeper:refused
        expr: |
          sum by (cluster) (oncekeeper_troubles{part="login"})
          or max by (cluster) (last_over_time(oncekeeper:refused[1d])) and on (cluster) oncekeeper:containers
      - record: oncekeeper:held
        expr: |
          max by (cluster) (oncekeeper_ledger_tasks{state="held"})
          or max by (cluster) (last_over_time(oncekeeper:held[1d])) and on (cluster) oncekeeper:containers
      - record: oncekeeper:oldest_held
        expr: |
          min by (cluster) (oncekeeper_oldest_held_timestamp_seconds)
          or min by (cluster) (last_over_time(oncekeeper:oldest_held[1d])) and on (cluster) oncekeeper:containers
            and on (cluster) oncekeeper:held > 0
      - record: oncekeeper:late_effects
        expr: |
          max by (cluster) (oncekeeper_late_effects)
          or max by (cluster) (last_over_time(oncekeeper:late_effects[1d])) and on (cluster) oncekeeper:containers
      - alert: OncekeeperNotScraped
        expr: absent(up{job="oncekeeper"}) unless on () oncekeeper:containers
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus has found no node, so no other alert can fire"
          runbook: docs/operate/monitoring.md#prometheus
      - alert: OncekeeperNoQuorum
        expr: |
          (sum by (cluster) (up{job="oncekeeper"}) == 0 or max by (cluster) (oncekeeper_raft_has_quorum) == 0)
          unless on (cluster) oncekeeper:containers
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.cluster }}: no majority of nodes; no task is started"
          runbook: docs/operate/runbook.md#no-majority-of-nodes
      - alert: OncekeeperDatabaseAway
        expr: |
          count by (cluster) (oncekeeper_raft_has_quorum == 0 and on (cluster, node) oncekeeper_diskless == 1)
          or oncekeeper:refused > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.cluster }}: {{ $value }} containers cannot use the database, and start no task"
          runbook: docs/operate/runbook.md#the-database-is-away
      - alert: OncekeeperNodeDown
        expr: up{job="oncekeeper"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.cluster }}: node {{ $labels.node }} does not answer"
          runbook: docs/operate/runbook.md#a-node-is-down
      - alert: OncekeeperLeaderChanges
        # The lead of containers moves whenever they are replaced.
        expr: max by (cluster) (increase(oncekeeper_raft_leader_changes_total[15m])) >= 4 unless on (cluster) oncekeeper:containers
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.cluster }}: {{ $value | printf \"%.0f\" }} leaders in 15 minutes"
          runbook: docs/operate/runbook.md#a-slow-or-overloaded-node
      - alert: OncekeeperLeaseFlaps
        expr: sum by (cluster, node) (increase(oncekeeper_fenced_total[30m])) > 2.5
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.cluster }}: {{ $labels.node }} keeps losing its lease, and starts no tasks meanwhile"
          runbook: docs/operate/runbook.md#a-slow-or-overloaded-node
      - alert: OncekeeperSlowDisk
        expr: |
          histogram_quantile(0.99, sum by (cluster, node, le) (rate(oncekeeper_journal_sync_seconds_bucket[5m]))) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.cluster }}: {{ $labels.node }} needs {{ $value | humanizeDuration }} to sync its journal"
          runbook: docs/operate/runbook.md#a-slow-or-overloaded-node
      - alert: OncekeeperSuspectsWaitForYou
        expr: oncekeeper:held > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.cluster }}: {{ $value }} tasks are in doubt, and a person must resolve them"
          runbook: docs/operate/runbook.md#tasks-in-doubt
      - alert: OncekeeperSuspectsForgotten
        expr: time() - oncekeeper:oldest_held > 4 * 3600
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.cluster }}: a task in doubt has waited for a person for {{ $value | humanizeDuration }}"
          runbook: docs/operate/runbook.md#tasks-in-doubt
      - alert: OncekeeperTookEffectTwice
        expr: oncekeeper:late_effects > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.cluster }}: {{ $value }} tasks may have taken effect twice"
          runbook: docs/operate/runbook.md#a-task-may-have-taken-effect-twice
      - alert: OncekeeperPartitionBlocked
        expr: sum by (cluster) (oncekeeper_partitions_blocked) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.cluster }}: the log deleted tasks unread; {{ $value }} partitions wait for a person"
          runbook: docs/operate/runbook.md#a-partition-waits-for-a-person
      - alert: OncekeeperBacklogGrows
        expr: |
          sum by (cluster) (oncekeeper_tasks_waiting) > 1000
          unless sum by (cluster) (oncekeeper_tasks_waiting) <= 6 * sum by (cluster) (oncekeeper:attempts:increase10m{ending=~"done|dead"})
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.cluster }}: {{ $value | humanize }} tasks wait; at this pace for more than an hour"
          runbook: docs/operate/runbook.md#tasks-wait-too-long
      - alert: OncekeeperOldestWaiting
        expr: |
          time() - min by (cluster, queue) (oncekeeper_oldest_waiting_timestamp_seconds) > 600
          unless max by (cluster, queue) (oncekeeper_queue_paused) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.cluster }}: a task waits in {{ $labels.queue }} for {{ $value | humanizeDuration }}"
          runbook: docs/operate/runbook.md#tasks-wait-too-long
      - alert: OncekeeperNodesCannotWork
        expr: |
          sum by (cluster, lacks) (
            oncekeeper_cannot_work unless on (cluster, node) (oncekeeper_diskless == 1 and on (cluster, node) oncekeeper_raft_has_quorum == 0)
          ) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.cluster }}: {{ $value }} of the nodes cannot work, without {{ $labels.lacks }}"
          runbook: docs/operate/runbook.md#a-node-cannot-work
      - alert: OncekeeperTasksStuck
        expr: max by (cluster, cause) (oncekeeper_tasks_stuck unless on (cluster, node) oncekeeper_cannot_work == 1) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.cluster }}: tasks will not move without a person (cause: {{ $labels.cause }})"
          runbook: docs/operate/runbook.md#tasks-that-are-stuck
      - alert: OncekeeperQueueUnserved
        expr: max by (cluster, queue) (oncekeeper_queue_unserved) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.cluster }}: no live node takes tasks of {{ $labels.queue }}"
          runbook: docs/operate/cluster.md#nodes-for-some-queues-only
      - alert: OncekeeperDelayedTasksLate
        expr: |
          histogram_quantile(0.99, sum by (cluster, le) (rate(oncekeeper_task_lateness_seconds_bucket[10m]))) > 5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.cluster }}: one delayed task in a hundred starts {{ $value | humanizeDuration }} late"
          runbook: docs/operate/runbook.md#tasks-wait-too-long
      - alert: OncekeeperDeadLetters
        expr: sum by (cluster, queue, handler) (oncekeeper:attempts:increase10m{ending="dead"}) > 0.5
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.cluster }}: {{ $labels.handler }} gave up {{ $value | printf \"%.0f\" }} tasks in 10 minutes"
          runbook: docs/operate/runbook.md#dead-letters
      - alert: OncekeeperFailureRate
        expr: |
          sum by (cluster, handler) (oncekeeper:attempts:increase10m{ending=~"retry|dead"})
            / sum by (cluster, handler) (oncekeeper:attempts:increase10m{ending=~"done|retry|dead"}) > 0.05
          and sum by (cluster, handler) (oncekeeper:attempts:increase10m{ending=~"retry|dead"}) > 20
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.cluster }}: {{ $value | humanizePercentage }} of {{ $labels.handler }} fail"
          runbook: docs/operate/runbook.md#dead-letters
      - alert: OncekeeperKilledAtTtr
        expr: sum by (cluster, handler) (oncekeeper:killed_at_ttr:increase10m) > 0.5
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.cluster }}: {{ $labels.handler }} was killed at its time limit {{ $value | printf \"%.0f\" }} times"
          runbook: docs/operate/runbook.md#tasks-that-hit-their-time-limit
      - alert: OncekeeperHistoryBehind
        expr: time() - min by (cluster, node) (oncekeeper_history_unshipped_timestamp_seconds) > 900
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.cluster }}: history of {{ $labels.node }} has waited for PostgreSQL for {{ $value | humanizeDuration }}"
          runbook: docs/operate/history.md#while-postgresql-is-down
      - alert: OncekeeperScheduleMissed
        # Firings are mostly missed while all nodes are down. So compare with the last value before that, or with 0 for a new schedule.
        expr: |
          max by (cluster, schedule) (increase(oncekeeper_schedule_missed_total[1h])) > 0.5
          or max by (cluster, schedule) (oncekeeper_schedule_missed_total)
            > max by (cluster, schedule) (last_over_time(oncekeeper_schedule_missed_total[1w] offset 1h))
          or max by (cluster, schedule) (oncekeeper_schedule_missed_total) > 0
            and on (cluster) oncekeeper_start_time_seconds offset 1h
            unless on (cluster, schedule) last_over_time(oncekeeper_schedule_missed_total[1w] offset 1h)
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.cluster }}: schedule {{ $labels.schedule }} missed a run"
          runbook: docs/operate/runbook.md#a-schedule-missed-a-run
      - alert: OncekeeperDiskFills
        expr: |
          oncekeeper_disk_free_bytes / oncekeeper_disk_size_bytes < 0.1
          or predict_linear(oncekeeper_disk_free_bytes[2h], 4 * 3600) < 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.cluster }}: the disk of {{ $labels.node }} for {{ $labels.use }} is full, or is within 4 hours"
          runbook: docs/operate/runbook.md#a-full-disk
      - alert: OncekeeperLedgerLarge
        # A node that was far behind holds two ledgers for a while, and its workers need memory, too.
        expr: max by (cluster, node) (oncekeeper_ledger_bytes / oncekeeper_memory_limit_bytes) > 0.3
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.cluster }}: the ledger needs {{ $value | humanizePercentage }} of the memory of {{ $labels.node }}"
          runbook: docs/operate/runbook.md#a-large-ledger
      - alert: OncekeeperCertificateEnds
        expr: min by (cluster, node) (oncekeeper_certificate_expiry_timestamp_seconds) - time() < 21 * 86400
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.cluster }}: the certificate of {{ $labels.node }} expires in {{ $value | humanizeDuration }}"
          runbook: docs/operate/security.md#how-to-renew-and-change
