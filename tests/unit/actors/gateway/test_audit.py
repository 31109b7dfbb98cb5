"""Tests for the rate limits of the audit log, which records denials and admin actions.

`harness.authenticate(name, role, key)` authenticates a connection key by presenting a certificate,
and `user=` selects the key that sends a request.
"""

import pytest

from dkv._limits import SECOND
from dkv._protocol.ops import operation
from dkv_actors.gateway.audit import MAX_ADMIN_LINES_PER_S, MAX_DENIED_LINES_PER_S
from dkv_actors.runtime.logger import log_event
from tests.support.actors.gateway_harness import AutoReadHarness
from tests.support.actors.node_logging import configure_logging_with_clock

PUT = ("put", b"k" * 1_000, b"v")
COMPACT = ("compact", 1)


def create_secure_gateway() -> AutoReadHarness:
    """Return a gateway with the reader "web" (connection key "w") and the admin "root" ("r")."""
    harness = AutoReadHarness(secure=True)
    harness.authenticate("web", "reader", "w")
    harness.authenticate("root", "admin", "r")
    harness.log_lines.clear()
    return harness


def test_flood_of_denials_is_counted_and_does_not_hide_admin_actions(
    capsys: pytest.CaptureFixture[str],
) -> None:
    harness = create_secure_gateway()
    for _ in range(MAX_DENIED_LINES_PER_S + 5):
        harness.send(PUT, user="w")
    harness.send(
        ("put", b"k", b"v"),
        COMPACT,
        COMPACT,
        user="r",
        session=1,
        first_sequence=1,
        lowest_sequence=1,
    )
    harness.wait(SECOND)
    harness.send(PUT, user="w")
    configure_logging_with_clock(lambda: 5.0)
    for line in harness.log_lines:
        log_event(line.severity, line.reason, line.message, line.request_id)
    lines = capsys.readouterr().err.splitlines()
    reasons = [line.split()[3] for line in lines]
    assert reasons == ["denied:"] * MAX_DENIED_LINES_PER_S + ["admin:", "admin:", "denied:"]
    assert lines[-1].endswith("--write PREFIX` (5 similar messages suppressed)")
    assert max(map(len, lines)) < 500
    counts = harness.counters.as_dict()
    assert (counts["denied"], counts["admin_actions"]) == (MAX_DENIED_LINES_PER_S + 6, 2)


@pytest.mark.ci
def test_admin_action_lines_are_rate_limited() -> None:
    harness = create_secure_gateway()
    for client in (b"c1", b"c2"):
        harness.send(*[COMPACT] * (MAX_ADMIN_LINES_PER_S // 2 + 1), user="r", client=client)
    assert len(harness.log_lines) == MAX_ADMIN_LINES_PER_S
    assert harness.counters.as_dict()["admin_actions"] == MAX_ADMIN_LINES_PER_S + 2


def test_snapshot_download_is_logged_once_even_if_client_skips_first_part() -> None:
    harness = create_secure_gateway()
    counts = []
    # A snapshot is downloaded in parts. `after` is the position to continue from, 0 at first.
    for client, after in ((b"c1", 0), (b"c1", 9), (b"c2", 9), (b"c2", 20), (b"c2", 0)):
        harness.send(operation("snapshot", after=after), user="r", client=client)
        counts.append(len(harness.log_lines))
    assert counts == [1, 1, 2, 2, 3]


def test_flood_of_denials_does_not_hide_other_principals() -> None:
    harness = create_secure_gateway()
    harness.authenticate("attacker", "reader", "t")
    for _ in range(2):
        harness.log_lines.clear()
        for user in "w" * MAX_DENIED_LINES_PER_S + "wttw":
            harness.send(PUT, user=user)
        principals = [line.message.split()[0] for line in harness.log_lines]
        assert principals == ["web"] * MAX_DENIED_LINES_PER_S + ["attacker"]
        harness.wait(SECOND)


def test_each_backup_agent_is_logged_once_per_hour() -> None:
    harness = create_secure_gateway()
    harness.authenticate("agent", "backup", "a")
    for _ in range(2):
        harness.log_lines.clear()
        for user in "arar":
            harness.send(operation("snapshot", since=7), user=user, client=user.encode())
        assert [line.message.split()[0] for line in harness.log_lines] == ["agent", "root"]
        harness.wait(3_600 * SECOND)
