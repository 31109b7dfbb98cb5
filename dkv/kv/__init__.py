"""The state machine's logic: applies commands and answers reads, identically on every member.

    state           holds everything that belongs to a replica's state
    apply           applies log entries: what each write does
    answer          the packed answer to a request
    sessions        remembers answers, so that a retried write is executed once
    txn             decides what a transaction changes
    leases          deadlines and keys of leases; records.py stores sessions and leases
    version         one revision of a key, its packed form and its checksum; version_cache.py
    store           the interface behind which versions and records are kept
    key_index       the latest version of each key, in memory
    keys            keys in order (sorted_set.py), and their counts
    steps           long work as a generator, and how work is measured
    compaction      deletes superseded versions; retention.py says when history should end
    incarnation     what tells a cluster from an earlier one with the same settings
    revision_gaps   the revisions that a restored cluster skips
    snapshot_format the state as it is sent to a member that lags too far behind
    reads/          get, list, history, space, leases, watch, tail

Nothing here reads a clock, draws a random number, or depends on the order of a dict that did not
come from the log: the cluster compares its members' states and stops a member that differs.
"""
