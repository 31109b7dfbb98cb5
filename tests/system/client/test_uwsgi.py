"""Applications under real uWSGI, which forks from C."""

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from dkv import Client
from tests.support.processes.cluster import Cluster
from tests.support.processes.metrics import http_get
from tests.support.waiting import wait_until

UWSGI = str(Path(sys.executable).with_name("uwsgi"))  # The package pyuwsgi installs it.

LAZY = "--lazy-apps"
PRELUDE = """
import os, uwsgi
from dkv import Client
from dkv.recipes import Cache

kv = Client(timeout=60)
prefix = os.environ["PREFIX"]
kv.get(prefix)

def application(environment, start_response):
    start_response("200 OK", [])
    return [str(globals()[environment["PATH_INFO"][1:]]()).encode()]

def add():
    return kv.add(prefix + "count")
"""
RECIPES = """
flags = Cache(kv, prefix + "flags/", decode=bytes.decode).start()
permits = []

def flag():
    return flags["a"]

def hold():
    if not permits:
        permits.append(kv.lock(f"{prefix}locks/{uwsgi.worker_id()}", ttl=10).acquire())
    return uwsgi.worker_id()
"""


def build_command(directory: Path, source: str, options: str) -> list[str]:
    (directory / "app.py").write_text(PRELUDE + source)
    common = ["--need-app", "--home", sys.prefix, "--wsgi-file", str(directory / "app.py")]
    return [UWSGI, *common, *options.split()]


@pytest.fixture
def environment(shared_node: Cluster, prefix: str) -> dict[str, str]:
    options = shared_node.client_options() | {"endpoint": shared_node.endpoints()[0]}
    variables = {f"DKVCTL_{name.upper()}": str(value) for name, value in options.items()}
    return os.environ | variables | {"PREFIX": prefix}


@contextmanager
def serve(command: list[str], environment: dict[str, str]) -> Iterator[Callable[[str], str]]:
    """Run uWSGI, and yield a function that calls one of the application's functions."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = listener.getsockname()
        server = subprocess.Popen(
            [*command, "--http-socket", f"fd://{listener.fileno()}"],
            env=environment,
            stdin=subprocess.DEVNULL,
            pass_fds=[listener.fileno()],
            start_new_session=True,
        )
    try:
        yield lambda name: http_get(*address, f"/{name}", timeout_s=60).body
    finally:
        with suppress(ProcessLookupError):
            os.killpg(server.pid, signal.SIGKILL)
        server.wait()


def wait_for_renewal(kv: Client, lease: int) -> None:
    samples = [float("inf")]

    def has_more_time_left() -> bool:
        info = kv.lease_info(lease)
        assert info, "the lease has expired"
        samples.append(info.remaining)
        return samples[-1] > samples[-2]

    wait_until(has_more_time_left, "the lease is renewed")


@pytest.mark.parametrize("options", ["--master --processes 2", "--processes 2"])
def test_requests_need_no_option(tmp_path: Path, environment: dict[str, str], options: str) -> None:
    with serve(build_command(tmp_path, "", options), environment) as call:
        assert [call("add") for _ in range(20)] == [str(count) for count in range(1, 21)]


def test_master_keeps_no_socket_that_a_reload_would_close_under_libzmq(
    tmp_path: Path, environment: dict[str, str]
) -> None:
    source = """
with kv.pipeline() as pipeline:
    pipeline.put(prefix + "a", "1").result()
    pipeline.put(prefix + "b", "2")
kv.add(prefix + "count")

def threads_of_master():
    return len(os.listdir(f"/proc/{uwsgi.masterpid()}/task"))
"""
    with serve(build_command(tmp_path, source, "--master"), environment) as call:
        assert call("add") == "2"
        # libzmq's threads exist for as long as any of its sockets.
        wait_until(lambda: call("threads_of_master") == "1", "libzmq's threads have ended")


def test_workers_take_locks_after_the_master_has_made_requests(
    tmp_path: Path, environment: dict[str, str]
) -> None:
    source = """
def add_under_lock():
    with kv.lock(prefix + "lock"):
        return add()
"""
    command = build_command(tmp_path, source, "--master --processes 2")
    with serve(command, environment) as call:
        assert [call("add_under_lock") for _ in range(4)] == ["1", "2", "3", "4"]


@pytest.mark.parametrize(
    ("options", "workers"),
    [
        (f"--master {LAZY}", 2),
        pytest.param(f"{LAZY} --threads 2", 2, marks=pytest.mark.nightly),
        pytest.param("", 1, marks=pytest.mark.nightly),
    ],
)
def test_idle_workers_keep_their_locks_and_follow_a_cache(
    shared_node: Cluster,
    prefix: str,
    tmp_path: Path,
    environment: dict[str, str],
    options: str,
    workers: int,
) -> None:
    command = build_command(tmp_path, RECIPES, f"{options} --processes {workers}")
    with shared_node.client(timeout=60) as kv:
        kv.put(f"{prefix}flags/a", "old")
        with serve(command, environment) as call:
            assert call("flag") == "old"
            wait_until(
                lambda: call("hold") and kv.count(f"{prefix}locks/") == workers, "all hold a lock"
            )
            kv.put(f"{prefix}flags/a", "new")
            for item in list(kv.list(f"{prefix}locks/", full=True)):
                wait_for_renewal(kv, item.lease)
            wait_until(lambda: all(call("flag") == "new" for _ in range(20)), "the flag changes")


@pytest.mark.parametrize(
    "options", ["--master", "--processes 2", "--master --py-call-uwsgi-fork-hooks"]
)
def test_missing_option_is_named_at_once(
    tmp_path: Path, environment: dict[str, str], options: str
) -> None:
    # The application ends uWSGI in any case, so that the test cannot hang.
    source = 'Cache(kv, prefix).start()\nraise RuntimeError("the cache has started")'
    command = build_command(tmp_path, source, f"{options} --http-socket 127.0.0.1:0")
    log = subprocess.run(command, env=environment, capture_output=True, text=True).stderr
    assert "Misconfigured" in log
    assert f"start uWSGI with `{LAZY}`" in log
