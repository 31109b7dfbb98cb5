"""Checks recorded histories for linearizability (docs/correctness.md).

    operation  an operation and its answer, as a line of a file
    model      what an operation does to one key
    search     searches an order that explains all answers (Wing and Gong, Lowe)
    revisions  what the revisions in the answers must obey across keys
    window     the shortest part of a history that has no such order
    checking   puts these together: takes a history, returns a verdict

Nothing here waits, reads a file or knows a cluster.
"""

from dkv.linearizability.checking import Report, check
from dkv.linearizability.operation import Operation, read_history, write_line
from dkv.linearizability.search import KeyVerdict

__all__ = ["KeyVerdict", "Operation", "Report", "check", "read_history", "write_line"]
