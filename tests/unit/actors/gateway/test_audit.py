"""The limits of the log lines about refusals and admins' actions."""

import pytest

from dkv.limits import MAX_ADMIN_LINES_PER_S, MAX_DENIED_LINES_PER_S, SECOND
from dkv.protocol.ops import operation
from dkv_actors.process.logger import log_event
from tests.support.gateway_harness import GatewayHarness
from tests.support.node_logging import configure_logging_with_clock

PUT = ("put", b"k" * 1_000, b"v")
COMPACT = ("compact", 1)


def front() -> GatewayHarness:
    made = GatewayHarness(secure=True)
    made.present("web", "reader", "w")
    made.present("root", "admin", "r")
    made.log_lines.clear()
    return made


def test_a_flood_of_refusals_is_counted_and_hides_no_action(
    capsys: pytest.CaptureFixture[str],
) -> None:
    made = front()
    for _ in range(MAX_DENIED_LINES_PER_S + 5):
        made.send(PUT, user="w")
    made.send(("put", b"k", b"v"), COMPACT, COMPACT, user="r", session=1, first=1, lowest=1)
    made.wait(SECOND)
    made.send(PUT, user="w")
    configure_logging_with_clock(lambda: 5.0)
    for line in made.log_lines:
        log_event(line.severity, line.reason, line.message, line.request_id)
    lines = capsys.readouterr().err.splitlines()
    reasons = [line.split()[3] for line in lines]
    assert reasons == ["denied:"] * MAX_DENIED_LINES_PER_S + ["admin:", "admin:", "denied:"]
    assert lines[-1].endswith("put needs writer (and 5 more like this)")
    assert max(map(len, lines)) < 400
    counts = made.counters.as_dict()
    assert (counts["denied"], counts["admin_actions"]) == (MAX_DENIED_LINES_PER_S + 6, 2)


def test_the_lines_of_actions_have_a_limit_too() -> None:
    made = front()
    for client in (b"c1", b"c2"):
        made.send(*[COMPACT] * (MAX_ADMIN_LINES_PER_S // 2 + 1), user="r", client=client)
    assert len(made.log_lines) == MAX_ADMIN_LINES_PER_S
    assert made.counters.as_dict()["admin_actions"] == MAX_ADMIN_LINES_PER_S + 2


def test_a_snapshot_has_one_line_even_if_its_first_part_is_left_out() -> None:
    made = front()
    counts = []
    for client, after in ((b"c1", 0), (b"c1", 9), (b"c2", 9), (b"c2", 20), (b"c2", 0)):
        made.send(operation("snapshot", after=after), user="r", client=client)
        counts.append(len(made.log_lines))
    assert counts == [1, 1, 2, 2, 3]


def test_a_flood_of_refusals_hides_no_other_name() -> None:
    made = front()
    made.present("thief", "reader", "t")
    for _ in range(2):
        made.log_lines.clear()
        for user in "w" * MAX_DENIED_LINES_PER_S + "wttw":
            made.send(PUT, user=user)
        names = [line.message.split()[0] for line in made.log_lines]
        assert names == ["web"] * MAX_DENIED_LINES_PER_S + ["thief"]
        made.wait(SECOND)
