"""Cluster management on top of `dkv_actors.core.raft`.

Like Raft itself, this package performs no I/O.

address_book, announcer     the members' addresses and keys, and how changes to them spread
peer_filter, key_rotation   which nodes' messages are accepted
identity                    what distinguishes this cluster from other clusters
admin, admin_requests, member_list      operators' requests about membership and leadership
discovery                   chooses the cluster that a starting node takes part in
bootstrap_guard             keeps a wiped node from bootstrapping a second cluster
access_catch_up             when a node's copy of the permissions is recent enough to use
leader_monitor              detects that the leader's process has exited
leader_notifier             informs the gateway of the current leader
state_hashes                detects replicas whose state has diverged
watch_hints                 tells the leader which keys are watched on the other members
"""
