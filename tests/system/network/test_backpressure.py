"""Unread input must neither abort a node nor exhaust its memory, even after a disconnect."""

import subprocess
import sys

import pytest


def _run_scenario(scenario: str, kind: str) -> str:
    """Run a function of `backpressure_scenarios` in a subprocess, and return its result as text.

    `kind` selects the listening socket under test: "client" or "peer".
    """
    result = subprocess.run(
        [sys.executable, "-m", "tests.system.network.backpressure_scenarios", scenario, kind],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert result.stdout, result.stderr
    return result.stdout.strip()


def test_self_chosen_routing_ids_are_replaced() -> None:
    """Otherwise libzmq would never free the messages of a second connection with the same id."""
    assert _run_scenario("choose_routing_ids", "client") == "0"


def test_connections_of_closed_listener_are_released() -> None:
    """If the node still tracked such a connection, it could close whatever reuses its fd."""
    assert _run_scenario("unbind_listener", "peer") == "released"


def test_reply_for_closed_connection_is_dropped_and_counted() -> None:
    assert _run_scenario("reply_after_disconnect", "client") == "1"


def test_small_frames_use_little_memory() -> None:
    """If each frame took a whole page, the limit on unread bytes would allow gigabytes."""
    new_pages = int(_run_scenario("send_small_frames", "client"))
    assert new_pages < 1_000


@pytest.mark.parametrize("kind", ["peer", "client"])
def test_reconnect_waits_until_backlog_of_closed_connection_is_drained(kind: str) -> None:
    assert _run_scenario("reconnect_with_backlog", kind) == "admitted"


@pytest.mark.parametrize("kind", ["peer", "client"])
def test_heartbeats_behind_unread_messages_do_not_abort_process(kind: str) -> None:
    assert _run_scenario("reset_after_heartbeats", kind) == "10000"


@pytest.mark.parametrize("kind", [pytest.param("peer", marks=pytest.mark.nightly), "client"])
def test_disconnect_with_full_queue_does_not_abort_process(kind: str) -> None:
    """This happens when a node under load is paused for several seconds."""
    assert _run_scenario("close_with_full_queue", kind) == "alive"
