# Alerts with the conditions and thresholds of etcd's standard ones, but with durations of seconds.
# Where etcd has a warning and a critical alert for one condition, this file has the warning.
groups:
  - name: etcd
    rules:
      - alert: etcdMembersDown
        for: 1s
        expr: >
          sum by (job) (up == bool 0) > 0 or count by (job)
          (sum by (job, To) (rate(etcd_network_peer_sent_failures_total[5s])) > 0.01)
      - alert: etcdInsufficientMembers
        for: 1s
        expr: sum by (job) (up) < (count by (job) (up) + 1) / 2
      - alert: etcdNoLeader
        for: 1s
        expr: etcd_server_has_leader == 0
      - alert: etcdHighNumberOfLeaderChanges
        for: 1s
        expr: increase((max by (job) (etcd_server_leader_changes_seen_total))[15s:1s]) >= 4
      - alert: etcdHighNumberOfFailedGRPCRequests
        for: 1s
        expr: >
          sum without (grpc_code) (rate(grpc_server_handled_total{grpc_code=~
          "Unknown|FailedPrecondition|ResourceExhausted|Internal|Unavailable|DataLoss|DeadlineExceeded"}[5s]))
          / sum without (grpc_code) (rate(grpc_server_handled_total[5s])) > 0.01
      - alert: etcdGRPCRequestsSlow
        for: 1s
        expr: >
          histogram_quantile(0.99, rate(grpc_server_handling_seconds_bucket
          {grpc_type="unary", grpc_method!="Defragment"}[5s])) > 0.15
      - alert: etcdMemberCommunicationSlow
        for: 1s
        expr: histogram_quantile(0.99, rate(etcd_network_peer_round_trip_time_seconds_bucket[5s])) > 0.15
      - alert: etcdHighNumberOfFailedProposals
        for: 1s
        expr: rate(etcd_server_proposals_failed_total[15s]) > 5
      - alert: etcdHighFsyncDurations
        for: 1s
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket[5s])) > 0.5
      - alert: etcdHighCommitDurations
        for: 1s
        expr: histogram_quantile(0.99, rate(etcd_disk_backend_commit_duration_seconds_bucket[5s])) > 0.25
      - alert: etcdDatabaseQuotaLowSpace
        for: 1s
        expr: >
          last_over_time(etcd_mvcc_db_total_size_in_bytes[5s])
          / last_over_time(etcd_server_quota_backend_bytes[5s]) > 0.95
      - alert: etcdExcessiveDatabaseGrowth
        for: 1s
        expr: predict_linear(etcd_mvcc_db_total_size_in_bytes[15s], 15) > etcd_server_quota_backend_bytes
      - alert: etcdDatabaseHighFragmentationRatio
        for: 1s
        expr: >
          last_over_time(etcd_mvcc_db_total_size_in_use_in_bytes[5s])
          / last_over_time(etcd_mvcc_db_total_size_in_bytes[5s]) < 0.5
          and etcd_mvcc_db_total_size_in_use_in_bytes > 100 * 1024 * 1024
