"""Listeners, log handlers and log limits. The simulator's scenarios cover outages."""

import asyncio
import logging
import sys
import threading
import time
from pathlib import Path

import pytest

from dkv.client import Client, ConnectionState, Unavailable
from dkv.testing import MemoryCluster
from tests.support.client.client_log import read_client_log
from tests.support.processes.cluster import issue, make_certificates
from tests.support.waiting import WAIT_TIMEOUT_S, async_wait_until, wait_until

DAY_S = 86_400


def test_listeners_may_block_raise_and_close_the_client(monkeypatch: pytest.MonkeyPatch) -> None:
    errors: list[BaseException] = []
    monkeypatch.setattr(sys, "excepthook", lambda _type, error, _trace: errors.append(error))
    unblock = threading.Event()

    def fail(state: ConnectionState) -> None:
        unblock.wait(WAIT_TIMEOUT_S)
        if state is ConnectionState.CONNECTED:
            kv.close()
        raise ValueError(state)

    with MemoryCluster() as cluster:
        kv = cluster.client()
        assert kv.connection_state is ConnectionState.IDLE
        kv.add_connection_listener(fail)
        kv.add_connection_listener(fail)
        wait_until(lambda: kv.connection_state == "connected", "the client connects by itself")
        with kv.lock("job"):
            assert errors == []
        unblock.set()
        wait_until(lambda: len(errors) >= 3, "all states are delivered")
    assert [str(error) for error in errors] == ["connecting", "connected", "closed"]


def test_async_listener_may_use_the_client_until_it_is_removed() -> None:
    states: list[ConnectionState] = []

    async def listener(state: ConnectionState) -> None:
        states.append(state)
        await kv.put(state.value, "")
        written.append(state)

    async def main() -> None:
        async with kv:
            kv.add_connection_listener(listener)
            await async_wait_until(lambda: len(written) == 2, "the listener has written")
            kv.remove_connection_listener(listener)

    written: list[ConnectionState] = []
    with MemoryCluster() as cluster:
        kv = cluster.async_client()
        asyncio.run(main())
    assert states == ["connecting", "connected"]
    assert kv.connection_state is ConnectionState.CLOSED


@pytest.mark.ci
def test_log_handler_may_use_the_client(monkeypatch: pytest.MonkeyPatch) -> None:
    class StoringHandler(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            with kv.lock("log"):
                kv.put("message", record.getMessage())
            is_stored.set()

    is_stored = threading.Event()
    monkeypatch.setattr(logging.getLogger("dkv.client"), "handlers", [StoringHandler()])
    with MemoryCluster() as cluster:
        kv = cluster.client()
        kv.election("job").campaign("me")
        kv.delete_prefix("job/")
        assert is_stored.wait(WAIT_TIMEOUT_S)
        assert kv.get("message").text.startswith('lost leadership of "job"')


def test_flapping_node_does_not_flood_the_log(caplog: pytest.LogCaptureFixture) -> None:
    with Client("n1:3000", insecure=True) as kv:
        for failure in ["", "connection closed"] * 100:
            kv._engine.monitor.record_connection(1, "n1:3000", failure)
        assert len(read_client_log(kv, caplog)) == 3


@pytest.mark.parametrize("is_renewed", [False, True])
def test_running_client_warns_once_unless_its_certificate_was_renewed(
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
    is_renewed: bool,
) -> None:
    certs = tmp_path / "certs"
    authority = make_certificates(certs, (), days=100)
    issue(authority, certs, "app", "writer", days=9)
    files = {"cert": certs / "app.cert", "key": certs / "app.key", "cacert": certs / "trust"}

    def count_warnings_after_file_check() -> int:
        kv._engine._reload_at_us = 0
        with pytest.raises(Unavailable):
            kv.get("k", timeout=0.01)
        return sum('certificate "app" expires' in line for line in read_client_log(kv, caplog))

    with Client("127.0.0.1:1", **files) as kv:
        assert count_warnings_after_file_check() == 0
        if is_renewed:
            for name in ("cert", "key"):
                files[name].unlink()
            issue(authority, certs, "app", "writer", days=90)
        later_s = time.time() + 7 * DAY_S
        monkeypatch.setattr(time, "time", lambda: later_s)
        count_warnings_after_file_check()
        assert count_warnings_after_file_check() == (0 if is_renewed else 1)
