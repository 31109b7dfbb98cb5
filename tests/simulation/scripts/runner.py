"""Runs the commands and assertions of a script, and reports the line that fails."""

from tests.simulation.random import draw
from tests.simulation.scripts.facts import objection
from tests.simulation.scripts.language import Line, read
from tests.simulation.scripts.seeds import complaint_of
from tests.simulation.scripts.verbs import Interpreter


class Untrue(AssertionError):
    """An assertion of a script is false."""


def run_script(text: str) -> Interpreter:
    """Run a script. Any exception gets a note with the failing line."""
    interpreter = Interpreter()
    after_assertion = True
    for line in read(text).lines:
        if after_assertion and not line.is_fact and interpreter.cluster:
            interpreter.cluster.spoken.clear()  # A new block begins.
        try:
            _run_line(interpreter, line)
        except Exception as error:
            mark = "=" if line.is_fact else ">"
            error.add_note(f"line {line.number}: {mark} {line.text}")
            raise
        after_assertion = line.is_fact
    return interpreter


def _run_line(interpreter: Interpreter, line: Line) -> None:
    if not line.is_fact:
        interpreter.execute(line.text)
        return
    failure = _check(interpreter, line.text)
    if failure is not None:
        raise Untrue(failure)


def _check(interpreter: Interpreter, text: str) -> str | None:
    if text == "seed: holds":
        return complaint_of(draw(interpreter.seed_number)._replace(steps=tuple(interpreter.faults)))
    failure = objection(interpreter.cluster, text)
    return failure and f"{failure}; {interpreter.cluster.world.describe()}"
