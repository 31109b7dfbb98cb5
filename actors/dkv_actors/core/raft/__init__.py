"""The Raft consensus algorithm, without I/O: messages go in, and messages come out.

The implementation follows Diego Ongaro's thesis, "Consensus: Bridging Theory and Practice" (2014).
Section numbers in this package refer to the thesis. The current time and a seeded random generator
are inputs, so the same inputs produce the same messages in a test, in the simulator and in a node.

The caller drives a `core.Raft` in turns, each of which handles one batch of messages:

    raft.start_turn(now)
    for sender, msg in batch:
        handlers.receive(raft, sender, msg)
    if raft.needs_maintenance or now.us >= raft.role.deadline:
        turn.run_timers(raft)
        turn.run_maintenance(raft)
    next_turn_us = turn.finish(raft)
    deliver(raft.take_outbox())

Raft interprets only the entries that change the configuration. The caller appends all others as
opaque payloads (`proposals`). Raft never calls back: after each step, the caller learns of a new
role or configuration from `Raft.take_events`.

State lives in classes, and changes only through their methods:

    core                    the state that all roles share, and role changes
    roles                   the state of a follower, a candidate and a leader
    failover                the ranking of candidates after the leader has exited
    leader_state            pending reads, delayed sends, leadership transfer and the cluster clock
    progress                the leader's view of one member
    configuration           the member list and its history
    log_tail, log_size      the recent entries, and the size of the log
    log_writer              the writes that the log actor has not confirmed yet
    state_machine_tracker   the entries that were passed to the state machine
    rollback_detection      the entries that each member's disk must contain
    settings                the timeouts, and the limits of the log

The rules of the protocol are functions that operate on this state:

    handlers, turn          message dispatch; timers and the end of a turn
    election, transfer      leader election; leadership transfer
    proposals, replication, commit      the leader's side of log replication
    follower                the follower's side of log replication
    reads, forwarding       linearizable reads; passing requests on to the leader
    bootstrap, membership, member_health        creating a cluster and changing its members
    quorum                  majority arithmetic
    log_retention, snapshots            log compaction

On top of this package, `dkv_actors.core.cluster` adds addresses, certificates and peer
authentication, and `dkv_actors.consensus` adds the store's policies.
"""
