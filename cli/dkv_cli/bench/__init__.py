"""Puts a load on a cluster and measures its cost: `dkvctl bench`.

The generator shares a machine with the nodes that it measures, so an operation may cost it only
microseconds. It is therefore not a `Client`, but it speaks the same protocol, with sessions and
certificates, and checks every reply.

    command     the options, and the order of a run
    report      the printed figures
    template    messages as bytes, in which only the varying parts are replaced
    latency     a histogram in constant memory
    connection  one connection: its sessions, pending messages and replies
    generator   the loop over all connections; follows the leader, replaces lost nodes
    costs       CPU time per operation, by node and stage, from two statuses
"""
