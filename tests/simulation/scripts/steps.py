"""A schedule of timed script commands, which can be run, shrunk or printed as a script.

Example:
    schedule = Schedule(("create 3 nodes seed=7", "start"), (Step(1_500_000, "crash", ("n1",)),))
    replay(schedule)
    print(as_script(schedule, "The cluster survives a crash."))
"""

from typing import NamedTuple

from tests.simulation.scripts.facts import objection
from tests.simulation.scripts.verbs import Interpreter

FINAL_COMMANDS = ("stop-faults", "check-recovery")


class Step(NamedTuple):
    when_us: int  # Relative to the end of the setup.
    verb: str
    arguments: tuple[str, ...] = ()

    @property
    def command(self) -> str:
        return " ".join((self.verb, *self.arguments))


class Story(NamedTuple):
    opening: tuple[str, ...]  # The commands that create and start the cluster.
    steps: tuple[Step, ...]


class Broken(AssertionError):
    """The history check at the end of a schedule has failed."""


def replay(story: Story) -> Interpreter:
    """Run a schedule, checking invariants after every event and the history at the end."""
    interpreter = Interpreter()
    for command in story.opening:
        interpreter.execute(command)
    world = interpreter.cluster.world
    began_us = world.now_us
    for step in sorted(story.steps, key=lambda step: step.when_us):
        world.run(max(began_us + step.when_us - world.now_us, 0))
        interpreter.execute(step.command)
    for command in FINAL_COMMANDS:
        interpreter.execute(command)
    failure = objection(interpreter.cluster, "history: holds")
    if failure is not None:
        raise Broken(failure)
    return interpreter


def as_script(story: Story, sentence: str) -> str:
    lines = [sentence, "", *(f"> {command}" for command in story.opening)]
    now_us = 0
    for step in sorted(story.steps, key=lambda step: step.when_us):
        if step.when_us > now_us:
            lines.append(f"> run {step.when_us - now_us}us")
            now_us = step.when_us
        lines.append(f"> {step.command}")
    lines += [*(f"> {command}" for command in FINAL_COMMANDS), "= history: holds", ""]
    return "\n".join(lines)
