"""Raft, without I/O: letters in, letters out.

After Diego Ongaro, "Consensus: Bridging Theory and Practice" (the thesis, 2014); its sections are
cited where they are implemented. There is no clock and no random source here: time and a seeded
`Random` are parameters. So the same inputs always give the same letters, in a test, in the
simulator and in a node.

    core          the state that every role has (Figure 2), writes, entries for the state machine
    follower candidate leader     one class per role: its state and its handlers
    dispatch      table: (role, letter) → handler; changes of role; the end of a turn; chores
    quorum progress reads     majorities; replication to one member; linearizable reads
    log_tail log_size         the newest entries in memory; how many bytes of log are kept
    transfer      leadership transfer
    peer_filter   which letters of other nodes are accepted
    membership/   who the members are, how that changes, and where they are
"""
