"""Raft, without I/O: letters in, letters out.

After Diego Ongaro, "Consensus: Bridging Theory and Practice" (the thesis, 2014); its sections are
cited where they are implemented. There is no clock and no random source here: time and a seeded
`Random` are parameters. So the same inputs always give the same letters, in a test, in the
simulator and in a node.

    core roles settings     the state of every role (Figure 2); that of one role; what never changes
    handlers turn           which function gets a letter; the chores and the end of a turn
    election transfer       votes and changes of role; leadership transfer
    leader replication progress commit follower     appending, sending, committing, taking entries
    reads forwarding        linearizable reads; batches of a node that does not lead
    configuration member_edits membership_rules formation     the members, and how they change
    snapshots log_retention log_tail log_size machine_feed     the log, and who reads it
    quorum rollback_detection lease_timer     majorities; disks that were put back; cluster time

Addresses, certificates and who is believed are not here: `dkv.cluster` builds them on top.
"""
