"""The randomized simulation: a seed determines a cluster, its workload and its faults.

`run_seed` runs one seed. `make sim SEEDS=1000 FROM=1` runs many seeds on all cores.

- `plan` derives the configuration and the fault schedule from the seed.
- `runner` executes a plan, using `faults` and `churn` (membership changes).
- `clients` send raw requests, and `history_check` checks them for linearizability.
- `applications` use the real client library, and `checks` compares them with a reference model.
- `report` collects statistics.
"""

from collections.abc import Iterable

from tests.simulation.random.plan import Step, generate_plan
from tests.simulation.random.report import Report
from tests.simulation.random.runner import SeedRun

_TRACE_INTERVAL = 10  # Tracing is slow, so only every tenth seed hashes its messages.


def run_seed(seed: int, steps: Iterable[Step] | None = None, *, traced: bool = False) -> Report:
    """Run a seed, optionally with other faults. Raise AssertionError if a check fails."""
    plan = generate_plan(seed)
    if steps is not None:
        plan = plan._replace(steps=tuple(steps))
    return SeedRun(plan, traced=traced or seed % _TRACE_INTERVAL == 0).run()


__all__ = ["Report", "Step", "generate_plan", "run_seed"]
