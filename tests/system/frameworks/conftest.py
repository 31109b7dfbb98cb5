"""The cluster that the examples connect to."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.processes.local import Local


@pytest.fixture
def local(tmp_path: Path) -> Iterator[Local]:
    """The secured cluster of `dkv local`, with which both pages begin."""
    cluster = Local(tmp_path)
    try:
        cluster.start()
        yield cluster
    finally:
        if cluster.process is not None:
            cluster.stop()
