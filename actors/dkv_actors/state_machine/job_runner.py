"""A cooperative scheduler for the state machine's long-running work.

A job is a generator that yields after each short step and charges the step's estimated duration in
microseconds to `State.budget`. Jobs may spend `TURN_WORK_US` per turn.

Scheduling is round-robin on two levels: between users, and between the jobs of one user. A user who
reads on a thousand connections therefore delays watches, compaction and other users no more than a
user with one connection does.
"""

from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterator
from typing import NamedTuple

from dkv._limits import NEVER_US
from dkv_actors.core.kv.state import State
from dkv_actors.core.kv.steps import OPERATION_US, STEP_US, TURN_WORK_US, Steps
from dkv_actors.core.messages.address import Outbox

# A job yields None to continue as soon as possible, or a time in microseconds to sleep until.
Job = Iterator[int | None]
JobFactory = Callable[[State], Job]

_JOB_SWITCH_US = 5 * OPERATION_US


class _SleepingJob(NamedTuple):
    wake_us: int
    job: Job


class JobRunner:
    """Runs named jobs, and holds the context that they share.

    Attributes:
        state: The replica's current state.
        now_us: The time of the actor's current turn.
        outbox: The outbox of the current turn.
        deadline: When to call `run` next, in microseconds. It may be earlier than necessary.
    """

    def __init__(self, state: State) -> None:
        self.state = state
        self.now_us = 0
        self.outbox: Outbox = []
        self.deadline = NEVER_US
        # These dicts are keyed by job name. A job's owner is its user, or else the job itself.
        self._factories: dict[Hashable, JobFactory] = {}
        self._owners: dict[Hashable, Hashable] = {}
        self._sleeping: dict[Hashable, _SleepingJob] = {}
        # The runnable jobs by owner and then by name, in round-robin order.
        self._ready: OrderedDict[Hashable, OrderedDict[Hashable, Job]] = OrderedDict()

    def __contains__(self, name: Hashable) -> bool:
        return name in self._factories

    def __len__(self) -> int:
        return len(self._factories)

    def start(self, name: Hashable, factory: JobFactory, user: str = "") -> None:
        """Start a job, replacing any job of the same name.

        Args:
            name: Identifies the job.
            factory: Creates the generator. It is called again if a snapshot replaces the state.
            user: The user whose time slices the job shares. By default it gets its own.
        """
        self._start(name, factory, ("user", user) if user else name)

    def _start(self, name: Hashable, factory: JobFactory, owner: Hashable) -> None:
        self.cancel(name)
        self._factories[name] = factory
        self._owners[name] = owner
        self._add_ready(name, factory(self.state))
        self.deadline = 0

    def cancel(self, name: Hashable) -> None:
        """Cancel the job with this name, if there is one."""
        if self._factories.pop(name, None) is not None:
            if self._sleeping.pop(name, None) is None:
                self._remove_ready(name)
            del self._owners[name]

    def wake(self, name: Hashable) -> None:
        """End the sleep of the job with this name, if it is sleeping."""
        if sleeper := self._sleeping.pop(name, None):
            self._add_ready(name, sleeper.job)
            self.deadline = 0

    def replace_state(self, state: State) -> None:
        """Switch to a snapshot's state. All jobs restart, so that no job sees two states."""
        self.state = state
        for name, factory in list(self._factories.items()):
            self._start(name, factory, self._owners[name])

    def _add_ready(self, name: Hashable, job: Job) -> None:
        self._ready.setdefault(self._owners[name], OrderedDict())[name] = job

    def _remove_ready(self, name: Hashable) -> None:
        owner = self._owners[name]
        del self._ready[owner][name]
        if not self._ready[owner]:
            del self._ready[owner]

    def charge_steps(self, steps: Steps[None]) -> Job:
        """Wrap a generator that does not charge the work budget, charging `STEP_US` per step."""
        for _ in steps:
            self.state.budget.charge(STEP_US)
            yield None

    def run(self) -> None:
        """Run jobs until none is runnable or the turn's budget is spent.

        A running job may start and cancel jobs, including itself.
        """
        for name, sleeper in list(self._sleeping.items()):
            if sleeper.wake_us <= self.now_us:
                self.wake(name)
        work_us = 0
        while self._ready and work_us < TURN_WORK_US:
            # Keep a reference to the budget, because the step may replace the state.
            budget = self.state.budget
            start_us = budget.spent_us
            self._run_next_step()
            work_us += budget.spent_us - start_us + _JOB_SWITCH_US
        if self._ready:
            self.deadline = 0
        else:
            wake_times = [sleeper.wake_us for sleeper in self._sleeping.values()]
            self.deadline = min(wake_times, default=NEVER_US)

    def _run_next_step(self) -> None:
        owner, jobs = next(iter(self._ready.items()))
        name, job = next(iter(jobs.items()))
        self._ready.move_to_end(owner)
        jobs.move_to_end(name)
        wake_us = next(job, NEVER_US)
        was_cancelled = jobs.get(name) is not job
        if wake_us is None or was_cancelled:
            return
        if wake_us == NEVER_US:
            self.cancel(name)
        else:
            self._remove_ready(name)
            self._sleeping[name] = _SleepingJob(wake_us, job)
