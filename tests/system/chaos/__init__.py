"""Chaos tests: inject faults into real processes, and verify every response that clients get.

    python -m tests.system.chaos --runs 5 --seconds 30 --seed 1

Modules:
    launcher: Starts a run in its own Linux namespaces.
    run: Performs one run and reports its result.
    cluster: A cluster in which each node has its own network namespace and file system.
    faults: Kills, pauses and partitions nodes, resets connections, and fills and corrupts disks.
    reconciliation: Compares the history with the Raft log.
    verification: The checks at the end of a run.
"""
