# What somebody should look at. docs/troubleshooting.md says what to do.
groups:
  - name: dkv
    rules:
      - alert: DkvNoLeader
        expr: absent(dkv_raft_is_leader == 1)
        for: 15s
        labels: {severity: page}
        annotations:
          summary: Nobody leads, or no node is reached. Nothing is written.
      - alert: DkvMemberAway
        # Not `up`: a node that has lost its disk answers too, but without metrics.
        expr: max(dkv_raft_members) - count(dkv_raft_members) > 0
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value }} member(s) not reached, or waiting to join. The others run with less in reserve."
      - alert: DkvReplicasDiffer
        expr: max(max_over_time(dkv_raft_differing_members[1m])) > 0
        labels: {severity: page}
        annotations:
          summary: The data of members differ, and no majority agrees. See "Replicas differ" in docs/operations/disaster-recovery.md.
      - alert: DkvNodeRunsTwice
        expr: rate(dkv_actor_events_total{event="peer_runs_twice"}[1m]) > 0
        for: 3m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.node }} hears two processes with the disk of one member. Stop the copy."
      - alert: DkvElections
        expr: increase(dkv_raft_term[10m]) > 3
        labels: {severity: ticket}
        annotations:
          summary: Leadership does not stay. Look at syncs, at processors, at the network.
      - alert: DkvBehind
        expr: scalar(max(dkv_raft_commit_index)) - dkv_state_applied_index > 10000
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.node }} is {{ $value }} entries behind."
      - alert: DkvStalled
        expr: dkv_stalled == 1
        for: 15s
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.node }} is stalled ({{ $labels.part }}). `dkvctl health` says what to check."
      - alert: DkvDiskLow
        expr: dkv_log_space_level > 0
        labels: {severity: page}
        annotations:
          summary: "The disk of {{ $labels.node }} is nearly full. Puts are refused, or will be."
      - alert: DkvQuotaReached
        expr: dkv_state_quota_reached == 1
        labels: {severity: page}
        annotations:
          summary: Puts are refused, for the quota is reached.
      - alert: DkvSlowSync
        expr: histogram_quantile(0.99, sum by (node, le) (rate(dkv_log_sync_seconds_bucket[5m]))) > 0.25
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "Syncs of {{ $labels.node }} take {{ $value }} s: its disk has other work, or fails."
      - alert: DkvCertificateEnds
        expr: dkv_certificate_end_timestamp_seconds - time() < 14 * 86400
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.certificate }} of {{ $labels.node }} ends within two weeks."
