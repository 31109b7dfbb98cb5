"""Clusters of real processes, each in a folder of its test."""

import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.processes.cluster import Cluster
from tests.support.processes.programs import Programs
from tests.support.processes.shell import Shell


@pytest.fixture(scope="session", autouse=True)
def signals_are_heard() -> Iterator[None]:
    """Let programs react to Ctrl-C and to the end of a terminal.

    They inherit ignored signals: a shell's background job ignores the first, `nohup` the second.
    """
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:  # handled here means default there
        signal.signal(signal.SIGHUP, lambda *_: None)
    yield
    signal.signal(signal.SIGINT, before)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Three secured nodes that serve clients."""
    with Cluster(tmp_path / "cluster") as started:
        started.start()
        started.wait_serving()
        yield started


@pytest.fixture
def single(tmp_path: Path) -> Iterator[Cluster]:
    """One secured node that is not started yet."""
    with Cluster(tmp_path / "cluster", size=1) as made:
        yield made


@pytest.fixture
def node(single: Cluster) -> Cluster:
    """One secured node that serves clients."""
    single.start()
    single.wait_serving()
    return single


@pytest.fixture(scope="module")
def insecure_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """One node without security that serves clients."""
    with Cluster(tmp_path_factory.mktemp("node"), size=1, secure=False) as started:
        started.start()
        started.wait_serving()
        yield started


@pytest.fixture
def shell(insecure_node: Cluster, tmp_path: Path) -> Shell:
    """A shell whose commands go to that node."""
    return Shell(tmp_path, "--insecure", "--endpoint", insecure_node.endpoints()[0])


@pytest.fixture
def programs(insecure_node: Cluster) -> Programs:
    """User programs that are connected to that node."""
    return Programs(insecure_node)
