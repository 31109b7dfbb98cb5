"""The state machine's logic: applies commands and answers reads, identically on every member.

    state           applies log entries; holds everything that belongs to a replica's state
    sessions        remembers answers, so that a retried write is executed once
    txn             decides what a transaction changes; txn_reads.py executes its reads
    leases          deadlines and keys of leases; records.py stores sessions and leases
    reads           get, with get_cache.py; begins listing.py, key_history.py and lease_list.py
    watch_poll      one poll of a watch; range_index.py finds the watched ranges of a key
    version         one revision of a key, its packed form and its checksum
    store           the interface behind which versions and sessions are kept
    key_index       the newest version of each key, in memory
    keys            keys in order (sorted_set.py), and their counts
    steps           long work as a generator, and how work is measured
    compaction      deletes superseded versions; retention.py says when history should end
    backup          the format of a backup file; backup_parts.py reads a running replica in parts
    snapshot        the state as it is sent to a member that lags too far behind
    space_usage     how many bytes the keys take, by prefix

Nothing here reads a clock, draws a random number, or depends on the order of a dict that did not
come from the log: the cluster compares its members' states and stops a member that differs.
"""
