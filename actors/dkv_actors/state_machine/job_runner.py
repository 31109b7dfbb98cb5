"""Runs the state machine's long work in steps, so that no turn lasts long.

A job is a generator that yields after each step (`dkv/kv/steps.py`). It adds the work of a step
to `State.budget.spent_us`.

Users take turns, and the jobs of a user share its turns. So a user that reads on a thousand
connections delays watches, compaction and other users no more than with one.
"""

from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterator

from dkv.kv.state import State
from dkv.kv.steps import OPERATION_US, STEP_US, TURN_WORK_US, Steps
from dkv.limits import NEVER_US
from dkv.messages.address import Outbox

# It yields None to go on as soon as possible, or the time in us until which it sleeps.
Job = Iterator[int | None]


class JobRunner:
    """A state and its jobs. A job finds the time of the present turn in `now_us`, and appends its
    letters to `out`. `deadline` is when `run` has work; it may be early."""

    def __init__(self, state: State) -> None:
        self.state = state
        self.now_us = 0
        self.out: Outbox = []
        self.deadline = NEVER_US
        self._begins: dict[Hashable, Callable[[State], Job]] = {}
        self._owners: dict[Hashable, Hashable] = {}  # by job: its user, or else its own name
        self._ready: OrderedDict[Hashable, OrderedDict[Hashable, Job]] = OrderedDict()  # by owner
        self._asleep: dict[Hashable, tuple[int, Job]] = {}  # with the time at which each wakes

    def __contains__(self, name: Hashable) -> bool:
        return name in self._begins

    def __len__(self) -> int:
        return len(self._begins)

    def start(self, name: Hashable, begin: Callable[[State], Job], user: str = "") -> None:
        """Start the job `begin(state)`, in place of any that has this name. A job without a `user`
        has turns of its own."""
        self._start(name, begin, ("user", user) if user else name)

    def _start(self, name: Hashable, begin: Callable[[State], Job], owner: Hashable) -> None:
        self.cancel(name)
        self._begins[name] = begin
        self._owners[name] = owner
        self._add_ready(name, begin(self.state))
        self.deadline = 0

    def cancel(self, name: Hashable) -> None:
        """Drop the job with this name, if there is one."""
        if self._begins.pop(name, None) is not None:
            if self._asleep.pop(name, None) is None:
                self._remove_ready(name)
            del self._owners[name]

    def replace(self, state: State) -> None:
        """Go on with the state of a snapshot. Every job begins again, so none sees two states."""
        self.state = state
        for name, begin in list(self._begins.items()):
            self._start(name, begin, self._owners[name])

    def _add_ready(self, name: Hashable, job: Job) -> None:
        self._ready.setdefault(self._owners[name], OrderedDict())[name] = job

    def _remove_ready(self, name: Hashable) -> None:
        owner = self._owners[name]
        del self._ready[owner][name]
        if not self._ready[owner]:
            del self._ready[owner]

    def counted(self, steps: Steps[None]) -> Job:
        """Return a job of steps that do not count their work."""
        for _ in steps:
            self.state.budget.charge(STEP_US)
            yield None

    def run(self) -> None:
        """Give each owner one step in turn, until all jobs have ended or sleep, or the turn's work
        is done. A job may start and cancel jobs, also itself."""
        ready = self._ready
        asleep = self._asleep
        work_us = 0
        for name in [name for name, (wake_us, _job) in asleep.items() if wake_us <= self.now_us]:
            self._add_ready(name, asleep.pop(name)[1])
        while ready and work_us < TURN_WORK_US:
            owner, jobs = next(iter(ready.items()))
            name, job = next(iter(jobs.items()))
            ready.move_to_end(owner)
            jobs.move_to_end(name)
            state = self.state
            began_us = state.budget.spent_us
            until_us = next(job, NEVER_US)
            work_us += (
                state.budget.spent_us - began_us + 5 * OPERATION_US
            )  # with the cost of a switch
            if until_us is None or jobs.get(name) is not job:
                continue
            if until_us == NEVER_US:
                self.cancel(name)
            else:
                self._remove_ready(name)
                asleep[name] = until_us, job
        self.deadline = 0 if ready else min([us for us, _job in asleep.values()], default=NEVER_US)
