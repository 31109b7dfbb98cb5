# Prometheus alerting rules for one dkv cluster. See docs/operations/monitoring.md.
#
# Each alert links to its section in docs/operations/runbooks.md. To get clickable links, host that
# page and set its URL in the Prometheus external label `dkv_runbook_url`, or in the Helm value
# `monitoring.runbookUrl`.
groups:
  - name: dkv
    rules:
      - alert: DkvNoLeader
        expr: absent(dkv_raft_is_leader == 1)
        for: 15s
        labels: {severity: page}
        annotations:
          summary: dkv cluster has no leader.
          description: >-
            No node reports being the leader. Either the cluster has lost quorum and cannot accept writes, or
            Prometheus cannot scrape the leader.
          runbook_url: '{{ or $externalLabels.dkv_runbook_url "docs/operations/runbooks.md" }}#dkvnoleader'

      - alert: DkvMembersDown
        # The `up` metric is not enough: a node that has lost its data still serves an empty /metrics.
        expr: max(dkv_raft_members) - count(dkv_raft_members) > 0
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: dkv cluster members are down.
          description: >-
            {{ $value }} member(s) are down, unreachable or waiting to join. Another failure may cause a loss
            of quorum.
          runbook_url: '{{ or $externalLabels.dkv_runbook_url "docs/operations/runbooks.md" }}#dkvmembersdown'

      - alert: DkvFrequentElections
        expr: max(dkv_raft_term) - max(dkv_raft_term offset 10m) > 3
        labels: {severity: ticket}
        annotations:
          summary: dkv cluster has frequent leader elections.
          description: >-
            There were {{ $value }} leader elections in the last 10 minutes. Check disk latency, CPU load and
            the network.
          runbook_url: '{{ or $externalLabels.dkv_runbook_url "docs/operations/runbooks.md" }}#dkvfrequentelections'

      - alert: DkvReplicationLag
        expr: scalar(max(dkv_raft_commit_index)) - dkv_state_applied_index > 10000
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: dkv node is lagging behind the leader.
          description: >-
            {{ $labels.instance }} is {{ $value }} log entries behind the leader.
          runbook_url: '{{ or $externalLabels.dkv_runbook_url "docs/operations/runbooks.md" }}#dkvreplicationlag'

      - alert: DkvReplicasDiverged
        expr: max(max_over_time(dkv_raft_diverged_members[1m])) > 0
        labels: {severity: page}
        annotations:
          summary: dkv members have inconsistent data.
          description: >-
            The data on {{ $value }} voters has diverged, and no copy has a majority. Clients may get
            different results from different nodes.
          runbook_url: '{{ or $externalLabels.dkv_runbook_url "docs/operations/runbooks.md" }}#dkvreplicasdiverged'

      - alert: DkvDuplicateNode
        expr: rate(dkv_actor_events_total{event="peer_duplicate_process"}[1m]) > 0
        for: 3m
        labels: {severity: page}
        annotations:
          summary: Two dkv processes are running as the same member.
          description: >-
            {{ $labels.instance }} is receiving messages from two processes that use copies of the same data
            directory. Stop the cloned node.
          runbook_url: '{{ or $externalLabels.dkv_runbook_url "docs/operations/runbooks.md" }}#dkvduplicatenode'

      - alert: DkvClusterReplaced
        # An id has appeared within the last hour, and it is not the only one of the last two days.
        expr: |-
          (count by (cluster_id) (dkv_cluster_info)
            unless on (cluster_id) last_over_time(dkv_cluster_info[2d] offset 1h))
          and on () count(count by (cluster_id) (last_over_time(dkv_cluster_info[2d]))) > 1
        labels: {severity: page}
        annotations:
          summary: dkv cluster was restored or recreated.
          description: >-
            The cluster has the new id {{ $labels.cluster_id }}. Unless this was planned, it may have lost
            writes.
          runbook_url: '{{ or $externalLabels.dkv_runbook_url "docs/operations/runbooks.md" }}#dkvclusterreplaced'

      - alert: DkvStalled
        expr: dkv_stalled == 1
        for: 15s
        labels: {severity: page}
        annotations:
          summary: dkv node is stalled.
          description: >-
            The "{{ $labels.part }}" component of {{ $labels.instance }} has stopped making progress. Run
            `dkvctl health` for details.
          runbook_url: '{{ or $externalLabels.dkv_runbook_url "docs/operations/runbooks.md" }}#dkvstalled'

      - alert: DkvHighErrorRate
        # Only server-side failures count, not application errors such as a failed condition. Connection setup
        # and status polling are excluded, as are questions to witnesses, because they succeed even during an outage.
        expr: |-
          sum without (op, outcome) (rate(dkv_gateway_requests_total{
            op!~"members|authenticate|status|witness",
            outcome=~"busy|timeout|no_leader|not_leader|not_ready|bootstrapping|disk_low|quota_exceeded|too_many_sessions|lease_limit_exceeded"
          }[5m]))
          / sum without (op, outcome) (rate(dkv_gateway_requests_total{op!~"members|authenticate|status|witness"}[5m]))
          > 0.05
        for: 10m
        labels: {severity: page}
        annotations:
          summary: dkv node has a high error rate.
          description: >-
            {{ $value | humanizePercentage }} of the requests to {{ $labels.instance }} are failing with
            server-side errors.
          runbook_url: '{{ or $externalLabels.dkv_runbook_url "docs/operations/runbooks.md" }}#dkvhigherrorrate'

      - alert: DkvHighRequestLatency
        # Nodes do not record long polls, such as watches, in this histogram.
        expr: histogram_quantile(0.99, rate(dkv_gateway_request_seconds_bucket{kind=~"read|write"}[5m])) > 0.5
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: dkv requests are slow.
          description: >-
            The 99th percentile {{ $labels.kind }} latency on {{ $labels.instance }} is
            {{ $value | humanizeDuration }}.
          runbook_url: '{{ or $externalLabels.dkv_runbook_url "docs/operations/runbooks.md" }}#dkvhighrequestlatency'

      - alert: DkvHighFsyncLatency
        expr: histogram_quantile(0.99, rate(dkv_log_sync_seconds_bucket[5m])) > 0.25
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: dkv node has a slow disk.
          description: >-
            The 99th percentile fsync latency on {{ $labels.instance }} is {{ $value | humanizeDuration }}.
            The disk may be overloaded or failing.
          runbook_url: '{{ or $externalLabels.dkv_runbook_url "docs/operations/runbooks.md" }}#dkvhighfsynclatency'

      - alert: DkvDiskLow
        expr: dkv_log_disk_pressure > 0
        labels: {severity: page}
        annotations:
          summary: dkv node is running out of disk space.
          description: >-
            The data volume of {{ $labels.instance }} is almost full. Puts are rejected unless a quorum of
            nodes has enough space.
          runbook_url: '{{ or $externalLabels.dkv_runbook_url "docs/operations/runbooks.md" }}#dkvdisklow'

      - alert: DkvQuotaNearlyFull
        expr: dkv_state_live_bytes / (dkv_state_quota_bytes > 0) > 0.8
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: dkv database is approaching its storage quota.
          description: >-
            {{ $labels.instance }} is using {{ $value | humanizePercentage }} of its storage quota. Delete
            keys or raise --quota.
          runbook_url: '{{ or $externalLabels.dkv_runbook_url "docs/operations/runbooks.md" }}#dkvquotanearlyfull'

      - alert: DkvQuotaReached
        expr: dkv_state_quota_reached == 1
        labels: {severity: page}
        annotations:
          summary: dkv storage quota exceeded.
          description: >-
            {{ $labels.instance }} has exceeded its storage quota. Puts are rejected while the leader is over
            quota. Delete keys or raise --quota.
          runbook_url: '{{ or $externalLabels.dkv_runbook_url "docs/operations/runbooks.md" }}#dkvquotareached'

      - alert: DkvLeasesNearlyExhausted
        expr: dkv_state_lease_usage_ratio > 0.7
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: dkv is approaching its lease limit.
          description: >-
            {{ $labels.instance }} reports that the cluster or one user has {{ $value | humanizePercentage }}
            of the leases it may have. At 100%, leases of more than 60 s are refused.
          runbook_url: '{{ or $externalLabels.dkv_runbook_url "docs/operations/runbooks.md" }}#dkvleasesnearlyexhausted'

      - alert: DkvEtcdPortRestarts
        expr: increase(dkv_etcd_restarts_total[15m]) > 0
        labels: {severity: ticket}
        annotations:
          summary: dkv restarted its etcd API process.
          description: >-
            The process that serves the etcd API on {{ $labels.instance }} exited or hung in the last 15
            minutes. Its clients were disconnected.
          runbook_url: '{{ or $externalLabels.dkv_runbook_url "docs/operations/runbooks.md" }}#dkvetcdportrestarts'

      - alert: DkvEtcdResponseTooLarge
        expr: increase(dkv_etcd_oversized_responses_total[15m]) > 0
        labels: {severity: ticket}
        annotations:
          summary: An etcd client requested more data than dkv can return at once.
          description: >-
            In the last 15 minutes, a response of {{ $labels.instance }} did not fit in memory. Raise
            --etcd-memory-max, or make the client read smaller pages.
          runbook_url: '{{ or $externalLabels.dkv_runbook_url "docs/operations/runbooks.md" }}#dkvetcdresponsetoolarge'

      - alert: DkvCertificateExpiring
        expr: dkv_certificate_expiry_timestamp_seconds < time() + 14 * 86400
        labels: {severity: ticket}
        annotations:
          summary: A dkv node, server or CA certificate expires within 14 days.
          description: >-
            On {{ $labels.instance }}, the certificate {{ $labels.certificate }} is valid only until
            {{ $value | humanizeTimestamp }}.
          runbook_url: '{{ or $externalLabels.dkv_runbook_url "docs/operations/runbooks.md" }}#dkvcertificateexpiring'

      - alert: DkvClientCertificateExpiring
        # The 10-minute window keeps the alert from flapping when a client reconnects.
        expr: min_over_time(dkv_client_certificate_expiry_timestamp_seconds[10m]) < time() + 14 * 86400
        labels: {severity: ticket}
        annotations:
          summary: A dkv client certificate expires within 14 days.
          description: >-
            A client on the {{ $labels.port }} port of {{ $labels.instance }} uses a certificate that is valid
            only until {{ $value | humanizeTimestamp }}. To identify the client, run `dkvctl certs status`.
          runbook_url: '{{ or $externalLabels.dkv_runbook_url "docs/operations/runbooks.md" }}#dkvclientcertificateexpiring'

  # Alerts for the backup agent, `dkvctl backup run`. They are silent if you do not use it.
  - name: dkv-backup
    rules:
      - alert: DkvBackupAgentAbsent
        # An agent is expected if the job dkv-backup has a target, or if one was seen in the last day.
        # If service discovery removes the target of a stopped agent, keep only the first line, as the
        # Helm chart does. Otherwise the alert would resolve after a day.
        expr: |-
          absent(dkv_backup_lag_seconds)
          and on () (up{job="dkv-backup"} or count_over_time(dkv_backup_lag_seconds[1d]))
        for: 5m
        labels: {severity: page}
        annotations:
          summary: dkv backup agent is not running.
          description: >-
            No backup agent is reporting metrics. Either new writes are not being backed up, or Prometheus
            cannot scrape the agent.
          runbook_url: '{{ or $externalLabels.dkv_runbook_url "docs/operations/runbooks.md" }}#dkvbackupagentabsent'

      - alert: DkvBackupLag
        # The window bridges the failed scrapes of an agent that keeps crashing. They would otherwise
        # restart the `for` period, and neither this alert nor the previous one would fire.
        expr: last_over_time(dkv_backup_lag_seconds[6m]) > 300
        for: 1m
        labels: {severity: page}
        annotations:
          summary: dkv backups are falling behind.
          description: >-
            A restore from the repository of {{ $labels.instance }} could lose the writes of the last
            {{ $value | humanizeDuration }}.
          runbook_url: '{{ or $externalLabels.dkv_runbook_url "docs/operations/runbooks.md" }}#dkvbackuplag'

      - alert: DkvBackupGap
        # An agent usually finds a gap as it starts. Prometheus then never sees the counter at zero, so
        # `increase` alone would miss it.
        expr: |-
          increase(dkv_backup_gaps_total[1h]) > 0
          or (dkv_backup_gaps_total > 0 unless dkv_backup_gaps_total offset 1h)
        labels: {severity: ticket}
        annotations:
          summary: dkv backup history has a gap.
          description: >-
            The cluster compacted changes before {{ $labels.instance }} could back them up. Run
            `dkvctl backup list` to see which period cannot be restored.
          runbook_url: '{{ or $externalLabels.dkv_runbook_url "docs/operations/runbooks.md" }}#dkvbackupgap'

      - alert: DkvBackupErrors
        expr: increase(dkv_backup_errors_total[10m]) > 0
        for: 20m
        labels: {severity: ticket}
        annotations:
          summary: dkv backup agent keeps failing.
          description: >-
            {{ $labels.instance }} has reported errors repeatedly in the last 20 minutes. See its log for
            the cause.
          runbook_url: '{{ or $externalLabels.dkv_runbook_url "docs/operations/runbooks.md" }}#dkvbackuperrors'

  # Alerts for the queues and schedules that `dkvctl monitor` reports. They are silent if you do not use it.
  # That command's options set the thresholds. The two-minute windows bridge a failed scrape or an election,
  # which would otherwise resolve an alert and restart its `for` period.
  - name: dkv-monitor
    rules:
      - alert: DkvMonitorAbsent
        # The second line is for a service discovery that removes the target of a stopped monitor.
        expr: |-
          up{job="dkv-monitor"} == 0
          or (absent(dkv_monitor_up) and on () count_over_time(dkv_monitor_up[1d]))
        for: 5m
        labels: {severity: page}
        annotations:
          summary: dkv queues and schedules are not being monitored.
          description: >-
            `dkvctl monitor` is not running, or Prometheus cannot scrape it.
          runbook_url: '{{ or $externalLabels.dkv_runbook_url "docs/operations/runbooks.md" }}#dkvmonitorabsent'

      - alert: DkvMonitorLostCluster
        expr: max without (prefix) (dkv_monitor_problem{code="unreachable"}) == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: dkv monitor cannot read the cluster.
          description: >-
            {{ $labels.instance }} cannot read its queues and schedules, so their alerts are silent. Their
            workers may be cut off too.
          runbook_url: '{{ or $externalLabels.dkv_runbook_url "docs/operations/runbooks.md" }}#dkvmonitorlostcluster'

      - alert: DkvMonitorDenied
        expr: dkv_monitor_problem{code="denied"} == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: dkv monitor lacks access.
          description: >-
            {{ $labels.instance }} may not read all of the prefix "{{ $labels.prefix }}", so alerts for its
            queues and schedules are silent.
          runbook_url: '{{ or $externalLabels.dkv_runbook_url "docs/operations/runbooks.md" }}#dkvmonitordenied'

      - alert: DkvMonitorFindsNothing
        expr: last_over_time(dkv_monitor_problem{code="missing"}[2m]) == 1
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: dkv monitor finds no queue or schedule.
          description: >-
            {{ $labels.instance }} finds nothing at or under "{{ $labels.prefix }}". Either the name is
            misspelled, or no worker or replica has started.
          runbook_url: '{{ or $externalLabels.dkv_runbook_url "docs/operations/runbooks.md" }}#dkvmonitorfindsnothing'

      - alert: DkvQueueBacklog
        expr: last_over_time(dkv_queue_problem{code="old"}[2m]) == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: Jobs of a dkv queue are waiting too long.
          description: >-
            The queue {{ $labels.queue }} has a job that has waited for longer than --max-age. Its workers are
            down, hung or too few.
          runbook_url: '{{ or $externalLabels.dkv_runbook_url "docs/operations/runbooks.md" }}#dkvqueuebacklog'

      - alert: DkvQueueJobHung
        expr: last_over_time(dkv_queue_problem{code="hung"}[2m]) == 1
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: A job of a dkv queue is running too long.
          description: >-
            The queue {{ $labels.queue }} has a job that has been running for longer than --max-duration.
          runbook_url: '{{ or $externalLabels.dkv_runbook_url "docs/operations/runbooks.md" }}#dkvqueuejobhung'

      - alert: DkvQueueDeadLetters
        expr: last_over_time(dkv_queue_problem{code="dead"}[2m]) == 1
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: A dkv queue has dead letters.
          description: >-
            The queue {{ $labels.queue }} has jobs that have failed for good. They stay until you retry or
            delete them.
          runbook_url: '{{ or $externalLabels.dkv_runbook_url "docs/operations/runbooks.md" }}#dkvqueuedeadletters'

      - alert: DkvQueueDeadLettersBlocked
        expr: last_over_time(dkv_queue_problem{code=~"stuck|unreadable"}[2m]) == 1
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: A dkv dead-letter queue is inaccessible.
          description: >-
            The queue {{ $labels.queue }} has a dead-letter queue that its workers cannot write (stuck), or that
            the monitor may not read (unreadable). The code is {{ $labels.code }}.
          runbook_url: '{{ or $externalLabels.dkv_runbook_url "docs/operations/runbooks.md" }}#dkvqueuedeadlettersblocked'

      - alert: DkvQueueWithoutWorkers
        expr: last_over_time(dkv_queue_problem{code="missing"}[2m]) == 1
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: A dkv queue has no workers.
          description: >-
            The queue {{ $labels.queue }} is empty, and no worker is waiting for its next job.
          runbook_url: '{{ or $externalLabels.dkv_runbook_url "docs/operations/runbooks.md" }}#dkvqueuewithoutworkers'

      - alert: DkvScheduleOverdue
        expr: last_over_time(dkv_schedule_problem{code="overdue"}[2m]) == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: A run of a dkv schedule has not started.
          description: >-
            The schedule {{ $labels.schedule }} has a run that is later than --max-overdue. No replica is up, or
            the previous run has not ended.
          runbook_url: '{{ or $externalLabels.dkv_runbook_url "docs/operations/runbooks.md" }}#dkvscheduleoverdue'

      - alert: DkvScheduleFailed
        expr: last_over_time(dkv_schedule_problem{code=~"failed|interrupted|skipped"}[2m]) == 1
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: A run of a dkv schedule has not succeeded.
          description: >-
            The schedule {{ $labels.schedule }} has had no successful run since one with the outcome
            {{ $labels.code }}.
          runbook_url: '{{ or $externalLabels.dkv_runbook_url "docs/operations/runbooks.md" }}#dkvschedulefailed'

      - alert: DkvScheduleRunHung
        expr: last_over_time(dkv_schedule_problem{code="too_long"}[2m]) == 1
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: A run of a dkv schedule is taking too long.
          description: >-
            The schedule {{ $labels.schedule }} has a run that has been in progress for longer than
            --max-duration, and holds up the later ones.
          runbook_url: '{{ or $externalLabels.dkv_runbook_url "docs/operations/runbooks.md" }}#dkvschedulerunhung'

      - alert: DkvScheduleRecordLost
        expr: last_over_time(dkv_schedule_problem{code=~"missing|damaged"}[2m]) == 1
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: A dkv schedule has lost its record.
          description: >-
            The record of the schedule {{ $labels.schedule }} is {{ $labels.code }}, so its runs may not start.
          runbook_url: '{{ or $externalLabels.dkv_runbook_url "docs/operations/runbooks.md" }}#dkvschedulerecordlost'

      - alert: DkvPauseForgotten
        expr: |-
          last_over_time(dkv_queue_problem{code="paused"}[2m]) == 1
          or last_over_time(dkv_schedule_problem{code="paused"}[2m]) == 1
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: A dkv queue or schedule is paused without an end.
          description: >-
            {{ or $labels.queue $labels.schedule }} starts no work until somebody resumes it.
          runbook_url: '{{ or $externalLabels.dkv_runbook_url "docs/operations/runbooks.md" }}#dkvpauseforgotten'
