"""A cluster in memory with the keys of a sample."""

import pytest

from dkv.testing import MemoryCluster
from tests.support.compatibility.user_files.recording import load_keys
from tests.support.waiting import WAIT_TIMEOUT_S


@pytest.fixture
def memory():
    with MemoryCluster() as cluster:
        yield cluster


@pytest.fixture
def kv(sample, memory):
    """A client of a cluster that has the keys from `save_keys`."""
    kv = memory.client(timeout=WAIT_TIMEOUT_S)
    load_keys(kv, sample)
    return kv
