"""Runs and scrapes `dkvctl monitor`."""

import http.client
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress

from benchmarks.breadth.interfaces import PROGRAMS
from benchmarks.breadth.scene import TIMEOUT_S, DkvScene
from tests.support.processes.ports import free_ports
from tests.support.waiting import wait_until

_SHARED_READING_S = 0.5  # Scrapes that are closer together share a reading.


@contextmanager
def _run(scene: DkvScene) -> Iterator[int]:
    """Yield a monitor's process id, once it reports every queue."""

    def has_found_all() -> bool:
        assert process.poll() is None, "the monitor has exited"
        with suppress(ConnectionRefusedError):
            return scrape(scene).count(b'state="waiting"') >= int(scene["queues"])
        return False

    (scene.marks["port"],) = free_ports(1)
    command = [*PROGRAMS["dkvctl"], "monitor", "app/", f"--listen=127.0.0.1:{scene['port']}"]
    with subprocess.Popen(command, env=scene.environment, stderr=subprocess.DEVNULL) as process:
        try:
            wait_until(has_found_all, "the monitor finds all queues", timeout_s=TIMEOUT_S)
            yield process.pid
        finally:
            process.kill()


def scrape(scene: DkvScene) -> bytes:
    with closing(http.client.HTTPConnection("127.0.0.1", scene["port"], TIMEOUT_S)) as connection:
        connection.request("GET", "/metrics")
        return connection.getresponse().read()


def start_and_scrape(scene: DkvScene) -> None:
    with _run(scene):
        pass


def keep_running(scene: DkvScene) -> None:
    """Have a monitor that counts as a server, and whose next scrape reads the cluster."""
    if "monitor" not in scene.marks:
        scene.marks["monitor"] = scene.stack.enter_context(_run(scene))
        scene.pids.append(scene["monitor"])
    time.sleep(_SHARED_READING_S)
