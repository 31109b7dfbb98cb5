"""A schedule of timed script commands, which can be run, shrunk or printed as a script.

`world` is the simulated cluster.

Example:
    schedule = Schedule(("create 3 nodes seed=7", "start"), (Step(1_500_000, "crash", ("n1",)),))
    replay(schedule)
    print(as_script(schedule, "The cluster survives a crash."))
"""

from typing import NamedTuple

from tests.support.simulator.scripting.assertions import check_assertion
from tests.support.simulator.scripting.commands import Interpreter

FINAL_COMMANDS = ("stop-faults", "check-recovery")


class Step(NamedTuple):
    when_us: int  # Relative to the end of the setup.
    verb: str
    arguments: tuple[str, ...] = ()

    @property
    def command(self) -> str:
        return " ".join((self.verb, *self.arguments))


class Schedule(NamedTuple):
    setup: tuple[str, ...]  # The commands that create and start the cluster.
    steps: tuple[Step, ...]


class HistoryError(AssertionError):
    """The history check at the end of a schedule has failed."""


def replay(schedule: Schedule) -> Interpreter:
    """Run a schedule, checking invariants after every event and the history at the end."""
    interpreter = Interpreter()
    for command in schedule.setup:
        interpreter.execute(command)
    world = interpreter.cluster.world
    started_us = world.now_us
    for step in sorted(schedule.steps, key=lambda step: step.when_us):
        world.run(max(started_us + step.when_us - world.now_us, 0))
        interpreter.execute(step.command)
    for command in FINAL_COMMANDS:
        interpreter.execute(command)
    failure = check_assertion(interpreter.cluster, "history: valid")
    if failure is not None:
        raise HistoryError(failure)
    return interpreter


def as_script(schedule: Schedule, summary: str) -> str:
    lines = [summary, "", *(f"> {command}" for command in schedule.setup)]
    now_us = 0
    for step in sorted(schedule.steps, key=lambda step: step.when_us):
        if step.when_us > now_us:
            lines.append(f"> run {step.when_us - now_us}us")
            now_us = step.when_us
        lines.append(f"> {step.command}")
    lines += [*(f"> {command}" for command in FINAL_COMMANDS), "= history: valid", ""]
    return "\n".join(lines)
