"""Tests for the cooperative scheduler of the state machine's background jobs."""

from functools import partial

from dkv._limits import NEVER_US
from dkv_actors.core.kv.state import State
from dkv_actors.core.kv.steps import TURN_WORK_US
from dkv_actors.state_machine.job_runner import Job, JobRunner
from tests.support.actors.replica import Replica


def record_steps(steps: list[str], name: str, count: int, state: State) -> Job:
    """Run `count` steps, each of which uses a third of the budget of one `JobRunner.run` call."""
    for _ in range(count):
        state.budget.charge(TURN_WORK_US // 3)
        steps.append(name)
        yield None


def test_jobs_run_round_robin_within_work_budget() -> None:
    runner = JobRunner(Replica().state)
    steps = list[str]()
    for name in "ab":
        runner.start(name, partial(record_steps, steps, name, 4))
    runner.run()
    # `deadline` is when the runner next has work to do. 0 means immediately.
    assert ("".join(steps), runner.deadline) == ("aba", 0)
    runner.cancel("a")
    runner.run()
    runner.run()
    assert ("".join(steps), runner.deadline, len(runner)) == ("ababbb", NEVER_US, 0)


def test_sleeping_job_restarts_when_snapshot_replaces_state() -> None:
    old_state = Replica().state
    snapshot_state = Replica().state
    job_states = list[State]()

    def sleep_once(state: State) -> Job:
        job_states.append(state)
        yield 500  # Sleep until the clock reaches 500 µs.

    runner = JobRunner(old_state)
    runner.start("sleeper", sleep_once)
    runner.run()
    runner.replace_state(snapshot_state)
    runner.run()
    assert (job_states, runner.deadline) == ([old_state, snapshot_state], 500)
    runner.now_us = 500
    runner.run()
    assert "sleeper" not in runner
