"""Runs the commands and assertions of a script, and reports the line that fails.

A plan is the cluster configuration and fault schedule that a random seed determines. `world` is the
simulated cluster.
"""

from tests.support.simulator.randomized.plan import generate_plan
from tests.support.simulator.scripting.assertions import check_assertion
from tests.support.simulator.scripting.commands import Interpreter
from tests.support.simulator.scripting.language import Line, parse_script
from tests.support.simulator.scripting.seeds import run_plan


class ScriptAssertionError(AssertionError):
    """An assertion of a script is false."""


def run_script(text: str) -> Interpreter:
    """Run a script. Any exception gets a note with the failing line."""
    interpreter = Interpreter()
    after_assertion = True
    for line in parse_script(text).lines:
        if after_assertion and not line.is_assertion and interpreter.cluster:
            # Assertions see only the messages sent since the previous group of assertions.
            interpreter.cluster.sent_messages.clear()
        try:
            _run_line(interpreter, line)
        except Exception as error:
            mark = "=" if line.is_assertion else ">"
            error.add_note(f"line {line.number}: {mark} {line.text}")
            raise
        after_assertion = line.is_assertion
    return interpreter


def _run_line(interpreter: Interpreter, line: Line) -> None:
    if not line.is_assertion:
        interpreter.execute(line.text)
        return
    failure = _check(interpreter, line.text)
    if failure is not None:
        raise ScriptAssertionError(failure)


def _check(interpreter: Interpreter, text: str) -> str | None:
    if text == "seed: passes":
        return run_plan(
            generate_plan(interpreter.seed_number)._replace(steps=tuple(interpreter.faults))
        )
    failure = check_assertion(interpreter.cluster, text)
    return failure and f"{failure}; {interpreter.cluster.world.describe()}"
