"""Runs the state machine's long work in steps, so that no turn lasts long.

A job is a generator that yields after each step (`dkv/kv/steps.py`). It adds the work of a step
to `State.work_us`.
"""

from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterator

from dkv.kv.state import State
from dkv.kv.steps import OPERATION_US, STEP_US, TURN_WORK_US, Steps
from dkv.letters.address import Outbox
from dkv.limits import NEVER_US

# It yields None to go on as soon as possible, or the time in us until which it sleeps.
Job = Iterator[int | None]


class Runner:
    """A state and its jobs. A job finds the time of the present turn in `now_us`, and appends its
    letters to `out`. `deadline` is when `run` has work; it may be early."""

    def __init__(self, state: State) -> None:
        self.state = state
        self.now_us = 0
        self.out: Outbox = []
        self.deadline = NEVER_US
        self._begins: dict[Hashable, Callable[[State], Job]] = {}
        self._ready: OrderedDict[Hashable, Job] = OrderedDict()
        self._asleep: dict[Hashable, tuple[int, Job]] = {}  # with the time at which each wakes

    def __contains__(self, name: Hashable) -> bool:
        return name in self._begins

    def __len__(self) -> int:
        return len(self._begins)

    def start(self, name: Hashable, begin: Callable[[State], Job]) -> None:
        """Start the job `begin(state)`, in place of any that has this name."""
        self.cancel(name)
        self._begins[name] = begin
        self._ready[name] = begin(self.state)
        self.deadline = 0

    def cancel(self, name: Hashable) -> None:
        """Drop the job with this name, if there is one."""
        if self._begins.pop(name, None) is not None:
            self._ready.pop(name, None)
            self._asleep.pop(name, None)

    def replace(self, state: State) -> None:
        """Go on with the state of a snapshot. Every job begins again, so none sees two states."""
        self.state = state
        for name, begin in list(self._begins.items()):
            self.start(name, begin)

    def counted(self, steps: Steps[None]) -> Job:
        """Return a job of steps that do not count their work."""
        for _ in steps:
            self.state.work_us += STEP_US
            yield None

    def run(self) -> None:
        """Give each job one step in turn, until all have ended or sleep, or the turn's work is
        done. A job may start and cancel jobs, also itself."""
        ready, asleep, work_us = self._ready, self._asleep, 0
        for name in [name for name, (wake_us, _job) in asleep.items() if wake_us <= self.now_us]:
            ready[name] = asleep.pop(name)[1]
        while ready and work_us < TURN_WORK_US:
            name, job = next(iter(ready.items()))
            ready.move_to_end(name)
            state = self.state
            began_us = state.work_us
            until_us = next(job, NEVER_US)
            work_us += state.work_us - began_us + 5 * OPERATION_US  # with the cost of a switch
            if until_us is None or ready.get(name) is not job:
                continue
            if until_us == NEVER_US:
                self.cancel(name)
            else:
                asleep[name] = until_us, ready.pop(name)
        self.deadline = 0 if ready else min([us for us, _job in asleep.values()], default=NEVER_US)
