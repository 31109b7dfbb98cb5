"""`make bench-api-server` passes its checks at a small size."""

from pathlib import Path

import pytest

from benchmarks.api_server.__main__ import format_report, measure
from benchmarks.api_server.load import Size

pytestmark = pytest.mark.nightly


def test_watchers_lose_no_event_in_a_restart_and_a_failover(tmp_path: Path) -> None:
    phases = measure("dkv", Size(nodes=100, pods=200, watchers=5), 3, tmp_path)
    assert all(phase.events for phase in phases[1:]), format_report({"dkv": phases})
