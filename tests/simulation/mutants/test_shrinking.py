"""A failing schedule or seed can be shrunk to a short script that reproduces the failure."""

import pytest

from tests.simulation.mutants import apply_mutant
from tests.simulation.mutants.catalogue import BY_NAME
from tests.support.simulator.randomized.plan import generate_plan
from tests.support.simulator.scripting.commands import Interpreter
from tests.support.simulator.scripting.explain import explain, run_schedule
from tests.support.simulator.scripting.generator import ScheduleGenerator
from tests.support.simulator.scripting.language import parse_script
from tests.support.simulator.scripting.runner import run_script
from tests.support.simulator.scripting.schedule import Schedule, Step, as_script, replay
from tests.support.simulator.scripting.seeds import explain_seed, format_seed_script
from tests.support.simulator.scripting.shrink import normalize_failure, shrink

pytestmark = pytest.mark.nightly


def test_shrinking_keeps_exactly_the_steps_that_fail() -> None:
    attempts = []

    def fails(steps: object) -> bool:
        attempts.append(steps)
        return {17, 40, 41} <= set(steps)

    assert shrink(range(100), fails) == (17, 40, 41)
    assert len(attempts) < 200


def test_shrinking_leaves_no_steps_if_every_subsequence_fails() -> None:
    assert shrink(range(10), lambda _steps: True) == ()


SCHEDULE = Schedule(
    ("create 3 nodes seed=3", "start", "until serving"),
    (
        Step(0, "open", ("n1", "as", "s0")),
        Step(90_000, "put", ("n1", "k", "v1", "session", "s0", "1")),
        Step(150_000, "put", ("n2", "k", "v2", "session", "s0", "2")),
        Step(200_000, "crash", ("n3",)),
        Step(250_000, "pause", ("n2",)),
        Step(300_000, "resume"),
        Step(400_000, "put", ("n2", "k", "v1", "session", "s0", "1")),
        Step(450_000, "start"),
    ),
)


def test_schedule_and_its_script_have_the_same_trace() -> None:
    text = as_script(SCHEDULE, "A client tries again.")
    assert run_script(text).cluster.world.trace == replay(SCHEDULE).cluster.world.trace
    other = SCHEDULE._replace(steps=SCHEDULE.steps[:-2])
    assert replay(other).cluster.world.trace != replay(SCHEDULE).cluster.world.trace


def test_failing_schedule_shrinks_to_a_reproducing_script() -> None:
    assert run_schedule(SCHEDULE) is None
    with apply_mutant(BY_NAME["only_last_response_cached"]):
        failure = run_schedule(SCHEDULE)
        assert failure is not None
        text = explain(SCHEDULE)
        with pytest.raises(AssertionError, match="executed 2 times"):
            run_script(text)
    assert "4 of 8 steps are left" in text
    assert "executed 2 times" in text.splitlines()[2]
    assert "> crash" not in text
    run_script(text)  # The script passes without the mutant.


def test_normalized_failures_ignore_numbers_and_values() -> None:
    assert normalize_failure("HistoryError: b'v7' was executed 2 times: [1]") == normalize_failure(
        "HistoryError: b'v19' was executed 3 times: [4, 5]"
    )
    assert normalize_failure("n1 exited: x") != normalize_failure("n2: match of n1 fell")


def test_schedule_generation_is_deterministic() -> None:
    profile = BY_NAME["two_votes_per_term"].profile
    assert ScheduleGenerator(profile, 5).schedule() == ScheduleGenerator(profile, 5).schedule()
    assert ScheduleGenerator(profile, 5).schedule() != ScheduleGenerator(profile, 6).schedule()


# -- seeds of the simulator ----------------------------------------------------------------------
def test_a_seed_and_its_script_have_the_same_faults() -> None:
    plan = generate_plan(7)
    text = format_seed_script(7, plan.steps, "All of seed 7.")
    interpreter = Interpreter()
    for line in parse_script(text).lines[:-1]:
        interpreter.execute(line.text)
    assert (interpreter.seed_number, tuple(interpreter.faults)) == (7, plan.steps)


def test_a_failing_seed_prints_a_script_without_needless_steps() -> None:
    with apply_mutant(BY_NAME["applied_before_persisted"]):
        text = explain_seed(7, max_attempts=8)
        with pytest.raises(AssertionError, match="has not persisted"):
            run_script(text)
    assert text.startswith("Seed 7 fails; 0 of ")
    run_script(text)
