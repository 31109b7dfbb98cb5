"""Leases are timed with a clock that keeps running while the machine is suspended."""

import time

import pytest

from dkv import LeaseLost
from dkv.testing import MemoryCluster
from tests.support.host.platforms import linux_only

TTL_S = 600


@linux_only("CLOCK_BOOTTIME")
def test_client_counts_a_suspension_against_its_lease(monkeypatch: pytest.MonkeyPatch) -> None:
    read_clock = time.clock_gettime

    def read_clock_after_suspension(clock: int) -> float:
        return read_clock(clock) + (TTL_S if clock == time.CLOCK_BOOTTIME else 0)

    with MemoryCluster() as cluster, cluster.client().lease(TTL_S) as lease:
        lease.check()
        monkeypatch.setattr(time, "clock_gettime", read_clock_after_suspension)
        with pytest.raises(LeaseLost):
            lease.check()
