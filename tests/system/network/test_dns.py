"""Faults of host names and addresses."""

from pathlib import Path

import pytest

from tests.support.processes.namespaces import run_in_sandbox, sandbox_skip_reason

LONG_SCENES = ("moved", "slow", "remembered", "families", "without_ipv6")


@pytest.mark.parametrize(
    "scene",
    [
        "silent",
        *(pytest.param(name, marks=pytest.mark.long) for name in LONG_SCENES),
    ],
)
def test_name_faults_affect_only_the_nodes_with_those_names(scene: str, tmp_path: Path) -> None:
    """The scenes are in `tests.system.network.dns_scenarios`."""
    if sandbox_skip_reason():
        pytest.skip(sandbox_skip_reason())
    done = run_in_sandbox(
        "tests.system.network.dns_scenarios",
        scene,
        str(tmp_path),
        capture_output=True,
        text=True,
        timeout=240,
    )
    assert done.returncode == 0, done.stdout + done.stderr
