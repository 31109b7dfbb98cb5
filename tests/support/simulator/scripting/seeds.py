"""Converts a seed of the randomized simulation to a script and back.

Each `at` command is a fault of `randomized.faults`, with its arguments as JSON. The
seed determines everything else.

A plan is the cluster configuration and fault schedule that a random seed determines.

Example:
    > seed 71
    > at 1200ms crash [0,500]
    = seed: passes
"""

import json
from collections.abc import Sequence
from typing import Any

from tests.support.simulator.randomized.plan import Plan, Step, generate_plan
from tests.support.simulator.randomized.runner import SeedRun
from tests.support.simulator.scripting.shrink import normalize_failure, shrink


def run_plan(plan: Plan) -> str | None:
    """Run a plan, and return its failure message, or None if it passes."""
    try:
        SeedRun(plan).run()
    except Exception as error:
        return f"{type(error).__name__}: {error}"
    return None


def parse_step(when: str, fault: str, arguments: str) -> Step:
    return Step(int(when.removesuffix("ms")), fault, _lists_to_tuples(json.loads(arguments)))


def _lists_to_tuples(value: Any) -> Any:
    return tuple(map(_lists_to_tuples, value)) if isinstance(value, list) else value


def format_seed_script(seed: int, steps: Sequence[Step], summary: str) -> str:
    lines = [summary, "", f"> seed {seed}"]
    for at_ms, fault, arguments in steps:
        packed = json.dumps(arguments, separators=(",", ":"))
        lines.append(f"> at {at_ms}ms {fault} {packed}")
    return "\n".join([*lines, "= seed: passes", ""])


def explain_seed(seed: int, max_attempts: int = 60) -> str:
    """Shrink a failing seed to a short script. Each attempt takes seconds."""
    steps = generate_plan(seed).steps
    original_failure = run_plan(generate_plan(seed))
    assert original_failure is not None, f"seed {seed} does not fail"
    kind = normalize_failure(original_failure.replace(f"seed {seed}: ", ""))

    def fails(subset: Sequence[Step]) -> bool:
        failure = run_plan(generate_plan(seed)._replace(steps=tuple(subset)))
        return (
            failure is not None and normalize_failure(failure.replace(f"seed {seed}: ", "")) == kind
        )

    minimal = shrink(steps, fails, max_attempts)
    headline = original_failure.splitlines()[0][:300]
    summary = f"Seed {seed} fails; {len(minimal)} of {len(steps)} faults are left.\n\n{headline}"
    return format_seed_script(seed, minimal, summary)
