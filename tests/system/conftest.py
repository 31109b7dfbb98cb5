"""Fixtures that run dkv nodes as real processes in a temporary directory."""

import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.processes.cluster import Cluster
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


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """A running three-node cluster that requires certificates."""
    with Cluster(tmp_path / "cluster") as cluster:
        cluster.start()
        cluster.wait_serving()
        yield cluster


@pytest.fixture
def single_node(tmp_path: Path) -> Iterator[Cluster]:
    """A single-node cluster that requires certificates. The test must start it."""
    with Cluster(tmp_path / "cluster", size=1) as cluster:
        yield cluster


@pytest.fixture
def node(single_node: Cluster) -> Cluster:
    """A running single-node cluster that requires certificates."""
    single_node.start()
    single_node.wait_serving()
    return single_node


@pytest.fixture(scope="module")
def insecure_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A running single-node cluster with `--insecure`, shared by the tests of a module."""
    with Cluster(tmp_path_factory.mktemp("node"), size=1, secure=False) as cluster:
        cluster.start()
        cluster.wait_serving()
        yield cluster


@pytest.fixture
def shell(insecure_node: Cluster, tmp_path: Path) -> Shell:
    """A shell whose `dkvctl` commands connect to `insecure_node`."""
    return Shell(tmp_path, "--insecure", "--endpoint", insecure_node.endpoints()[0])


@pytest.fixture
def programs(insecure_node: Cluster) -> Programs:
    """A runner for client programs that connect to `insecure_node`."""
    return Programs(insecure_node)
