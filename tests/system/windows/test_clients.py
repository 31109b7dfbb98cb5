"""Both clients on Windows: failover, the default event loop, Ctrl-C and handshake errors."""

import asyncio
import signal
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from dkv import Client
from dkv._errors import DkvError
from dkv._host.platforms import IS_WINDOWS
from dkv.client._config.contexts import config_directory
from dkv.testing import MemoryCluster
from tests.support.processes.cluster import Cluster
from tests.support.waiting import WAIT_TIMEOUT_S

pytestmark = pytest.mark.skipif(not IS_WINDOWS, reason="needs Windows, or make windows-test")


def test_client_keeps_lock_and_watch_when_leader_is_killed(cluster: Cluster) -> None:
    with cluster.client() as kv, kv.lock("job", ttl=60), kv.watch("n") as events:
        for expected in (1, 2):
            leader = cluster.leader()
            cluster.kill(leader)
            kv.add("n", 1)
            assert next(events).json() == expected
            cluster.start(leader)


def test_async_client_writes_exactly_once_when_leader_is_killed(cluster: Cluster) -> None:
    async def run(leader: str) -> None:
        assert isinstance(asyncio.get_running_loop(), asyncio.ProactorEventLoop)
        async with cluster.async_client() as kv, kv.lock("job", ttl=60), kv.watch("n") as events:
            writes = asyncio.gather(*(kv.add("n", 1) for _ in range(50)))
            await asyncio.to_thread(cluster.kill, leader)
            await writes
            await kv.add("n", 100)
            assert [(await anext(events)).json() for _ in range(51)] == [*range(1, 51), 150]

    asyncio.run(run(cluster.leader()))


def test_handshake_failures_are_explained(node: Cluster, tmp_path: Path) -> None:
    other_ca = Cluster(tmp_path / "other", size=1).client_options()
    for options, text in ((other_ca, "--cacert"), ({"insecure": True}, "insecure")):
        with (
            Client(node.endpoints(), timeout=WAIT_TIMEOUT_S, **options) as kv,
            pytest.raises(DkvError, match=text),
        ):
            kv.get("a")


@pytest.mark.parametrize("wait", ["call", "lock", "watch"])
def test_ctrl_c_interrupts_blocking_wait(wait: str) -> None:
    with MemoryCluster() as cluster, cluster.client(timeout=WAIT_TIMEOUT_S).lock("job"):
        kv = cluster.client(timeout=3_600)
        waits = {
            "call": lambda: kv.get("a"),
            "lock": kv.lock("job").acquire,
            "watch": lambda: next(iter(kv.watch("a"))),
        }
        if wait == "call":
            cluster.disconnect(kv)
        # The console also raises the signal on a thread of its own.
        ctrl_c = threading.Timer(0.5, signal.raise_signal, [signal.SIGINT])
        with pytest.raises(KeyboardInterrupt):  # noqa: PT012
            ctrl_c.start()
            waits[wait]()
        cluster.reconnect(kv)
        assert kv.get("a") is None


def test_greenlets_share_a_client() -> None:
    program = """
from gevent import monkey; monkey.patch_all()
import gevent
from dkv.testing import MemoryCluster
with MemoryCluster() as cluster:
    kv = cluster.client(timeout=60)
    def increment():
        with kv.lock("job"):
            kv.add("n", 1)
    gevent.joinall([gevent.spawn(increment) for _ in range(5)], raise_error=True)
    print(kv.get("n").text)
"""
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert (result.stdout, result.stderr) == ("5\n", "")


def test_contexts_are_saved_in_appdata(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("APPDATA", str(tmp_path))
    assert config_directory() == tmp_path / "dkv"
