"""The consensus actor, which runs Raft, cluster management and the store's policies.

consensus           the actor: authenticates frames, drives Raft and encodes its messages
policies            turns proposals into entries, and runs the following while this node leads
write_admission     rejects writes when memory or disk space is short
disk_reservations   the disk space for entries that are not applied yet
lease_expiry        appends the entries that expire leases and sessions
compaction_proposer appends the compactions that the state machine asks for
handover            gives up the leadership on a low or slow disk, or a stall
"""
