"""Tests for the slow request log, and for the text and JSON formats of its lines.

`log_event` takes a severity, a reason (the kind of event, such as "ready" for a node that starts
serving), a message and a request id.
"""

import json

import pytest

from dkv._limits import MS
from dkv._protocol.ops import operation
from dkv_actors.core.messages.messages import Applied, Stop
from dkv_actors.runtime.logger import log_event
from tests.support.actors.gateway_harness import (
    OK_RESPONSE,
    GatewayHarness,
)
from tests.support.actors.node_logging import configure_logging_with_clock

PUT = ("put", b"the-key", b"the-value")


class SlowLogHarness(GatewayHarness):
    """A gateway that logs requests that take more than 100 ms."""

    def __init__(self) -> None:
        super().__init__(slow_us=100 * MS)
        self.log_lines.clear()


def test_slow_put_is_logged_with_stage_durations_but_without_key_or_value() -> None:
    harness = SlowLogHarness()
    harness.send(PUT)
    batch = harness.take_actor_message().batch
    committed_us = harness.now_us + 150 * MS
    harness.now_us += 180 * MS
    harness.handle(Applied(batch, (OK_RESPONSE,), committed_us))
    (line,) = harness.log_lines
    assert (line.severity, line.reason, line.request_id) == ("warning", "slow_request", b"1")
    # "insecure" is the user name of a client without a certificate.
    assert line.message == (
        "put by insecure took 180 ms (result: ok): 0 ms at the gateway, "
        "150 ms waiting for the commit, 30 ms in the state machine"
    )
    assert harness.gateway.stats.slow_count == 1


def test_time_spent_waiting_for_leader_is_attributed_to_gateway() -> None:
    harness = SlowLogHarness()
    harness.set_leader("", 2)
    harness.send(PUT, ttl_ms=400)
    harness.wait(500 * MS)
    (line,) = [line for line in harness.log_lines if line.reason == "slow_request"]
    assert "(result: no_leader): 4" in line.message
    assert line.message.endswith("ms at the gateway")


def test_only_slow_requests_are_logged_at_most_once_per_second() -> None:
    harness = SlowLogHarness()
    for latency_ms in (100, 101, 102, 103, 1_000):
        harness.send(PUT)
        batch = harness.take_actor_message().batch
        harness.now_us += latency_ms * MS
        harness.handle(Applied(batch, (OK_RESPONSE,), harness.now_us))
    first, last = harness.log_lines
    assert "took 101 ms" in first.message
    assert last.message.endswith("(2 similar messages suppressed)")


def test_json_log_line_has_fixed_fields(
    capsys: pytest.CaptureFixture[str],
) -> None:
    times = (1_700_000_000 + offset_s for offset_s in (0.25, 0.5, 1, 3))
    configure_logging_with_clock(lambda: next(times), "json")
    log_event("info", "ready", 'n2 "serves"\x1b')
    log_event("info", "ready", "again")  # The rate limit suppresses this line.
    log_event("warning", "slow_request", "put", b"\x00\xff")
    log_event("debug", "quiet", "below the level")
    log_event("info", "ready", "n1 serves")
    first, second, third = [json.loads(line) for line in capsys.readouterr().err.splitlines()]
    assert first == {
        "ts": "2023-11-14T22:13:20.250Z",
        "level": "info",
        "node": "n1",
        "reason": "ready",
        "message": 'n2 "serves"\\x1b',
    }
    assert second["request_id"] == "00ff"
    assert third["message"] == "n1 serves (similar messages suppressed: 1)"


def test_logger_does_not_limit_slow_request_lines_again(capsys: pytest.CaptureFixture[str]) -> None:
    """A dropped line would take the gateway's count of suppressed requests with it."""
    times = (1_700_000_000 + offset_s for offset_s in (0.002, 1.001))
    configure_logging_with_clock(lambda: next(times), "text")
    log_event("warning", "slow_request", "put")
    log_event("warning", "slow_request", "put (40 similar messages suppressed)")
    assert capsys.readouterr().err.endswith("put (40 similar messages suppressed)\n")


def test_text_log_line_includes_request_id(capsys: pytest.CaptureFixture[str]) -> None:
    configure_logging_with_clock(lambda: 1_700_000_001)
    log_event("warning", "slow_request", "put", b"\x00\xff")
    output = capsys.readouterr().err
    assert output == "2023-11-14T22:13:21.000Z n1 warning slow_request: put [request 00ff]\n"


def test_long_poll_is_not_logged_as_slow() -> None:
    harness = SlowLogHarness()
    # "tail" waits for new log entries.
    harness.send(operation("tail", wait_ms=4_000))
    harness.now_us += 3_000 * MS
    harness.handle(Stop())
    assert (harness.log_lines, harness.gateway.stats.slow_count) == ([], 0)
    assert harness.gateway.stats.counts() == {("tail", "stopping"): 1}
    # The latency alert relies on this.
    assert not any(histogram.total for histogram in harness.gateway.stats.durations.values())


def test_only_writes_that_time_out_count_as_failed_writes() -> None:
    harness = SlowLogHarness()
    harness.send(operation("put", key=b"k", value=b"v"))
    harness.send(operation("get", key=b"k"))
    assert harness.gateway.stats.failed_writes == 0
    harness.now_us += 600_000 * MS
    harness.handle()
    assert harness.gateway.stats.failed_writes == 1
