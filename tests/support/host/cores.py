"""Counts CPU cores, for tests that run a pool of processes."""

import os


def count_cores() -> int:
    """Return the number of cores that this process may use."""
    return os.process_cpu_count() or 1
