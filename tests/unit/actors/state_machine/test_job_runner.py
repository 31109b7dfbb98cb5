"""The runner serves all jobs in turn, within the work of one turn."""

from functools import partial

from dkv.kv.state import State
from dkv.kv.steps import TURN_WORK_US
from dkv.limits import NEVER_US
from dkv_actors.state_machine.job_runner import Job, JobRunner
from tests.support.replica import Replica


def working(steps: list[str], name: str, count: int, state: State) -> Job:
    for _ in range(count):
        state.budget.charge(TURN_WORK_US // 3)
        steps.append(name)
        yield None


def test_jobs_take_turns_and_the_next_turn_goes_on_where_this_one_ended() -> None:
    runner = JobRunner(Replica().state)
    steps = list[str]()
    for name in "ab":
        runner.start(name, partial(working, steps, name, 4))
    runner.run()
    assert ("".join(steps), runner.deadline) == ("aba", 0)
    runner.cancel("a")
    runner.run()
    runner.run()
    assert ("".join(steps), runner.deadline, len(runner)) == ("ababbb", NEVER_US, 0)


def test_a_job_sleeps_and_begins_again_with_the_state_of_a_snapshot() -> None:
    first = Replica().state
    second = Replica().state
    seen = list[State]()

    def sleeping(state: State) -> Job:
        seen.append(state)
        yield 500

    runner = JobRunner(first)
    runner.start("sleeper", sleeping)
    runner.run()
    runner.replace_state(second)
    runner.run()
    assert (seen, runner.deadline) == ([first, second], 500)
    runner.now_us = 500
    runner.run()
    assert "sleeper" not in runner
