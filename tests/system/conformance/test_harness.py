"""The cases of the conformance kit cannot disturb each other when they run in parallel."""

from pathlib import Path

import pytest

from bindings.conformance import credentials, harness
from tests.support.processes.ports import free_ports


def test_port_of_a_node_that_is_down_is_not_given_to_another_case(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    port, other_port = free_ports(2)
    # Nothing listens on the first port, so the system may offer it again.
    monkeypatch.setattr(harness, "_find_unused_port", iter([port, port, other_port]).__next__)
    files = credentials.TestCredentials(tmp_path, 1_700_000_000_000)
    with harness.Harness((), files, node_count=0) as first:
        assert first.reserve_port() == port
        with harness.Harness((), files) as second:
            assert second.ports == {"n1": other_port}
