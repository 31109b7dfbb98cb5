"""Verifies that the systems which are not being measured leave the CPU to the one that is.

All clusters stay up so that their runs can be interleaved. A cluster that is still compacting after
its own run, or that spins because of a bug, would make its competitor look slow.
"""

import time
from collections.abc import Callable, Mapping, Sequence

from benchmarks.harness import machine

DEFAULT_LIMIT_PERCENT = 15.0  # Of one core. On a slow machine, heartbeats alone take half of this.
_SETTLE_WINDOW_S = 0.1  # One heartbeat interval.
_SETTLE_TIMEOUT_S = 30.0
_MAX_ATTEMPTS = 5


class NotIdleError(Exception):
    """A system kept using the CPU while it had no load."""


class IdleGuard:
    """Runs measurements only while the other systems are idle.

    Args:
        pids: The processes of each system, by its name. Their descendants count as well.
        limit_percent: The share of one core that an idle system may use.
        generator_pid: A process that generates the load for all systems, if there is one. It must
            be idle between runs, which reveals client threads left over from an earlier run.
    """

    def __init__(
        self,
        pids: Mapping[str, Sequence[int]],
        limit_percent: float,
        generator_pid: int | None = None,
    ) -> None:
        self._pids = pids
        self._limit_percent = limit_percent
        self._generator_pid = generator_pid

    def measure[T](self, system: str, run: Callable[[], T]) -> tuple[T, float]:
        """Wait for all systems to settle, and call `run`. Repeat it if another system was busy.

        Returns:
            The result of `run`, and the CPU use of the busiest other system, in per cent of a core.

        Raises:
            NotIdleError: A system did not settle, or disturbed every attempt.
        """
        for _ in range(_MAX_ATTEMPTS):
            self._settle()
            others = {name: pids for name, pids in self._find_processes().items() if name != system}
            result, usage = _measure_cpu_percent(others, run)
            busy = self._describe_busy(usage)
            if not busy:
                return result, max(usage.values(), default=0.0)
            print(f"  discarding a run of {system}: {busy}", flush=True)
        raise NotIdleError(
            f"all {_MAX_ATTEMPTS} attempts to measure {system} were disturbed: {busy}"
        )

    def _settle(self) -> None:
        processes = self._find_processes()
        if self._generator_pid is not None:
            processes["the load generator"] = {self._generator_pid}
        deadline = time.monotonic() + _SETTLE_TIMEOUT_S
        while True:
            _, usage = _measure_cpu_percent(processes, lambda: time.sleep(_SETTLE_WINDOW_S))
            busy = self._describe_busy(usage)
            if not busy:
                return
            if time.monotonic() >= deadline:
                raise NotIdleError(
                    f"after {_SETTLE_TIMEOUT_S:.0f} s without load, {busy}; look for a busy loop, "
                    "or raise --max-idle-cpu on a slow machine"
                )

    def _find_processes(self) -> dict[str, set[int]]:
        return {name: machine.with_descendants(pids) for name, pids in self._pids.items()}

    def _describe_busy(self, usage: Mapping[str, float]) -> str:
        return ", ".join(
            f"{name} used {percent:.0f}% of a core (limit {self._limit_percent:g}%)"
            for name, percent in usage.items()
            if percent > self._limit_percent
        )


def _measure_cpu_percent[T](
    processes: Mapping[str, set[int]], run: Callable[[], T]
) -> tuple[T, dict[str, float]]:
    """Return the result of `run`, and the CPU use of each group of processes in the meantime."""
    start_s = time.monotonic()
    before_s = {name: machine.cpu_s(*pids) for name, pids in processes.items()}
    result = run()
    used_s = {name: machine.cpu_s(*pids) - before_s[name] for name, pids in processes.items()}
    elapsed_s = time.monotonic() - start_s
    return result, {name: 100 * seconds / elapsed_s for name, seconds in used_s.items()}
