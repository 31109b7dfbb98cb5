"""The cases of the conformance kit are disturbed neither by each other nor by a busy machine."""

import sys
import time
from pathlib import Path

import pytest

from bindings.conformance import credentials, harness
from bindings.conformance.client_cases.nodes import notices_restart_the_timeout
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


@pytest.mark.nightly
def test_client_may_retry_while_the_harness_is_suspended(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    command = (sys.executable, "-m", "tests.system.conformance.reference")
    files = credentials.TestCredentials(tmp_path, time.time_ns() // 1_000_000)
    with harness.Harness(command, files, node_count=2) as kit:
        send_due = kit._send_due

        def suspend_at_first_read() -> None:
            if kit.received("get"):
                monkeypatch.undo()
                time.sleep(2)  # Longer than the client's timeout for an attempt.
            send_due()

        monkeypatch.setattr(kit, "_send_due", suspend_at_first_read)
        notices_restart_the_timeout(kit)
