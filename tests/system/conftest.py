"""Fixtures that run dkv nodes as real processes in a temporary directory.

Prefer `shared_node` and `shared_cluster`, with keys under `prefix`. A test needs a private cluster
if it stops a node, compacts, or changes the members or what other users may do.
"""

import signal
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from tests.support.processes.cluster import Cluster, StartCluster
from tests.support.processes.programs import Programs
from tests.support.processes.shell import Shell


@pytest.fixture(scope="session", autouse=True)
def reset_ignored_signals() -> Iterator[None]:
    """Make sure that child processes do not ignore SIGINT and SIGHUP.

    Children inherit ignored signals. A shell ignores SIGINT for background jobs, and `nohup`
    ignores SIGHUP.
    """
    previous_handler = signal.signal(signal.SIGINT, signal.default_int_handler)
    # Installing any handler is enough, because exec resets handled signals to their default.
    if hasattr(signal, "SIGHUP") and signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
        signal.signal(signal.SIGHUP, lambda *_: None)
    yield
    signal.signal(signal.SIGINT, previous_handler)


@pytest.fixture(scope="session")
def shared_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A running, secured node with metrics, for all tests that do not harm it."""
    with Cluster(tmp_path_factory.mktemp("shared_node"), 1, metrics=True) as cluster:
        yield cluster.serve()


@pytest.fixture(scope="session")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three running, secured nodes with metrics, for all tests that do not harm them."""
    with Cluster(tmp_path_factory.mktemp("shared_cluster"), metrics=True) as cluster:
        yield cluster.serve()


@pytest.fixture
def prefix() -> str:
    """A key prefix that no other test uses. It ends with a slash."""
    return f"{uuid4().hex[:12]}/"


@pytest.fixture
def start_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[StartCluster]:
    """A function that takes the parameters of `Cluster`, and returns a private, running one."""
    with ExitStack() as stack:

        def start(size: int = 3, **parameters: Any) -> Cluster:
            cluster = Cluster(tmp_path_factory.mktemp("cluster"), size, **parameters)
            return stack.enter_context(cluster).serve()

        yield start


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """A running three-node cluster that requires certificates."""
    with Cluster(tmp_path / "cluster") as cluster:
        yield cluster.serve()


@pytest.fixture
def single_node(tmp_path: Path) -> Iterator[Cluster]:
    """A single-node cluster that requires certificates. The test must start it."""
    with Cluster(tmp_path / "cluster", size=1) as cluster:
        yield cluster


@pytest.fixture
def node(single_node: Cluster) -> Cluster:
    """A running single-node cluster that requires certificates."""
    return single_node.serve()


@pytest.fixture(scope="module")
def insecure_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A running single-node cluster with `--insecure`, shared by the tests of a module."""
    with Cluster(tmp_path_factory.mktemp("node"), size=1, secure=False) as cluster:
        yield cluster.serve()


@pytest.fixture
def shell(insecure_node: Cluster, tmp_path: Path) -> Shell:
    """A shell whose `dkvctl` commands connect to `insecure_node`."""
    return Shell(tmp_path, "--insecure", "--endpoint", insecure_node.endpoints()[0])


@pytest.fixture
def programs(insecure_node: Cluster) -> Programs:
    """A runner for client programs that connect to `insecure_node`."""
    return Programs(insecure_node)
