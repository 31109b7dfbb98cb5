"""Mutants of deployments: each drops one kind of condition, or the lesson from a failed attempt."""

from dkv.client._plans import commit, guards, planning
from tests.simulation.mutants import Edit, Mutant
from tests.simulation.recipes.deployments import DeploymentWorkload
from tests.simulation.recipes.faults import kill_leaders
from tests.simulation.recipes.matrix import FaultTest

_TEST = FaultTest(DeploymentWorkload, kill_leaders)

DEPLOYMENTS = (
    Mutant(
        "deployment_misses_a_deletion",
        "A deployment does not count the keys, and so misses a concurrent deletion.",
        _TEST,
        (
            Edit(
                guards,
                "_conditions",
                '"count", "=", len(managed)',
                '"count", "<", len(managed) + 1',
            ),
        ),
    ),
    Mutant(
        "deployment_misses_a_put",
        "A deployment misses a concurrent put of a key that it does not change.",
        _TEST,
        (Edit(guards, "_conditions", "layout.revision + 1", "2**62"),),
    ),
    Mutant(
        "deployment_misses_a_key_beside_a_lock",
        "A deployment misses a key that is created where it has seen a lock.",
        _TEST,
        (Edit(guards, "_leased_only", "otherwise=(failure,)", "otherwise=()"),),
    ),
    Mutant(
        "deployment_fails_beside_a_lock",
        "A lock or a queue that appears after the plan makes a deployment fail.",
        _TEST,
        (Edit(commit, "_update_layout", "_places(current) == _places(layout)", "True"),),
    ),
    Mutant(
        "revert_mixes_in_a_write",
        "A revert checks only the keys that it changes.",
        _TEST,
        (Edit(planning, "plan_revert", "author is None", "False"),),
    ),
)
