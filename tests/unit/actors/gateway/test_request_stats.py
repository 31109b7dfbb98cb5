"""The log line about a slow request, and log lines as JSON."""

import json

import pytest

from dkv.counters import Counters
from dkv.limits import MS
from dkv.messages.messages import Applied, LeaderChanged, Stop
from dkv.protocol.ops import operation
from dkv_actors.gateway.admission import Admission
from dkv_actors.gateway.gateway import Gateway
from dkv_actors.process.logger import log_event
from tests.support.gateway_harness import (
    CLUSTER_SEED,
    OK_RESPONSE,
    GatewayHarness,
    fake_actor_status,
    fake_member_key,
)
from tests.support.node_logging import configure_logging_with_clock

PUT = ("put", b"the-key", b"the-value")


class SlowFront(GatewayHarness):
    """A gateway for which requests of more than 100 ms are slow.

    It keeps its log lines in `said`.
    """

    def __init__(self) -> None:
        super().__init__()
        counters = Counters()
        self.gateway = Gateway(
            "n1",
            self.limits,
            Admission(self.limits, None, counters),
            fake_actor_status,
            counters,
            CLUSTER_SEED,
            fake_member_key,
            slow_us=100 * MS,
        )
        self.handle(LeaderChanged(1, "n1", True, ()))
        self.log_lines.clear()


def test_a_slow_put_is_logged_with_its_stages_and_neither_key_nor_value() -> None:
    front = SlowFront()
    front.send(PUT)
    number = front.take_actor_message().batch
    taken_us = front.now_us + 150 * MS
    front.now_us += 180 * MS
    front.handle(Applied(number, (OK_RESPONSE,), taken_us))
    (say,) = front.log_lines
    assert (say.severity, say.reason, say.request_id) == ("warning", "slow_request", b"1")
    assert say.message == (
        "put by insecure took 180 ms and ended with ok: 0 ms at the gateway, "
        "150 ms waiting for the commit, 30 ms in the state machine"
    )
    assert front.gateway.stats.slow_count == 1


def test_a_request_that_waited_for_a_leader_until_its_end_is_logged_so() -> None:
    front = SlowFront()
    front.set_leader("", 2)
    front.send(PUT, ttl_ms=400)
    front.wait(500 * MS)
    (say,) = [s for s in front.log_lines if s.reason == "slow_request"]
    assert "ended with no_leader: 4" in say.message
    assert say.message.endswith("ms at the gateway")


def test_quick_requests_are_not_logged_and_slow_ones_at_most_once_a_second() -> None:
    front = SlowFront()
    for took_ms in (100, 101, 102, 103, 1_000):
        front.send(PUT)
        number = front.take_actor_message().batch
        front.now_us += took_ms * MS
        front.handle(Applied(number, (OK_RESPONSE,), front.now_us))
    first, last = front.log_lines
    assert "took 101 ms" in first.message
    assert last.message.endswith("(and 2 more since the last such line)")


def test_a_json_line_is_an_object_with_fixed_fields(
    capsys: pytest.CaptureFixture[str],
) -> None:
    times = (1_700_000_000 + offset_s for offset_s in (0.25, 0.5, 1, 3))
    configure_logging_with_clock(lambda: next(times), "json")
    log_event("info", "open", 'n2 "serves"\x1b')
    log_event("info", "open", "again")  # left out
    log_event("warning", "slow_request", "put", b"\x00\xff")
    log_event("debug", "quiet", "below the level")
    log_event("info", "open", "n1 serves")
    first, second, third = [json.loads(line) for line in capsys.readouterr().err.splitlines()]
    assert first == {
        "ts": "2023-11-14T22:13:20.250Z",
        "level": "info",
        "node": "n1",
        "reason": "open",
        "message": 'n2 "serves"\\x1b',
    }
    assert second["request_id"] == "00ff"
    assert third["message"] == "n1 serves (and 1 more like this)"


def test_a_line_for_people_names_the_request(capsys: pytest.CaptureFixture[str]) -> None:
    configure_logging_with_clock(lambda: 1_700_000_001)
    log_event("warning", "slow_request", "put", b"\x00\xff")
    shown = capsys.readouterr().err
    assert shown == "2023-11-14T22:13:21.000Z n1 warning slow_request: put [request 00ff]\n"


def test_a_tail_that_waits_is_not_slow() -> None:
    front = SlowFront()
    front.send(operation("tail", wait_ms=4_000))
    front.now_us += 3_000 * MS
    front.handle(Stop())
    assert (front.log_lines, front.gateway.stats.slow_count) == ([], 0)
    assert front.gateway.stats.counts() == {("tail", "stopping"): 1}
