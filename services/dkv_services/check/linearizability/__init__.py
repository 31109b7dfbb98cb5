"""A linearizability checker for recorded histories. See docs/correctness.md.

    operation       Operations and their JSON Lines format.
    model           The sequential specification of one key.
    search          The search for a linearization (Wing and Gong, Lowe).
    revisions       Consistency rules for revisions across keys.
    counterexample  Minimizes and formats a counterexample.
    checking        The entry point, `check`.
    recorder        Client wrappers that record a history.
    workload        A random workload for a live cluster.

Only `recorder` and `workload` perform I/O.
"""

from dkv_services.check.linearizability.checking import Report, check
from dkv_services.check.linearizability.operation import RecordedOp, read_history, write_line
from dkv_services.check.linearizability.search import KeyVerdict

__all__ = ["KeyVerdict", "RecordedOp", "Report", "check", "read_history", "write_line"]
