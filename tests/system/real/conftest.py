"""Clusters of real processes, each in a folder of its test."""

import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.system.real.cluster import Cluster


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
