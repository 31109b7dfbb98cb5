"""Runs each scenario of `dns_scenarios` in its own network namespace."""

from pathlib import Path

import pytest

from tests.support.processes.namespaces import run_in_sandbox, sandbox_skip_reason

LONG_SCENARIOS = (
    "changed_addresses",
    "slow_name_server",
    "restart_during_outage",
    "address_families",
    "without_ipv6",
)


@pytest.mark.parametrize(
    "scenario",
    [
        "hung_lookups",
        *(pytest.param(name, marks=pytest.mark.nightly) for name in LONG_SCENARIOS),
    ],
)
def test_dns_scenario(scenario: str, tmp_path: Path) -> None:
    if sandbox_skip_reason():
        pytest.skip(sandbox_skip_reason())
    result = run_in_sandbox(
        "tests.system.network.dns_scenarios",
        scenario,
        str(tmp_path),
        capture_output=True,
        text=True,
        timeout=240,
    )
    assert result.returncode == 0, result.stdout + result.stderr
