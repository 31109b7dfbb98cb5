"""When the etcd port sends a batch to its node."""

import asyncio
from unittest.mock import patch

import pytest

from dkv._protocol import ops
from dkv.client._engine.calls import CallSpec
from dkv.testing import MemoryCluster
from dkv_services.etcd.port_client import MAX_BATCH_DELAY_S, PortClient


async def first_batch_size(cluster: MemoryCluster, arrivals: list[int], iteration_s: float) -> int:
    """Start `arrivals[i]` reads in the loop's i-th iteration, and count the first batch."""
    loop = asyncio.get_running_loop()
    request = CallSpec(ops.Get(key=b"k").to_wire(), lambda result: result)
    started = []
    async with PortClient._from_engine(cluster.async_client()._engine, 60, "linearizable") as kv:
        with patch.object(loop, "time", return_value=loop.time()) as clock:
            for count in arrivals:
                started += [kv.driver._begin(request) for _ in range(count)]
                clock.return_value += iteration_s
                await asyncio.sleep(0)
                if not kv._engine.retries.ready:
                    break
        await asyncio.gather(*(result for _call, result in started))
    return len(started)


@pytest.mark.parametrize(
    ("arrivals", "iteration_s", "expected"),
    [
        pytest.param([1, 1, 1], 0, 1, id="single call"),
        pytest.param([2, 1, 1, 0, 0, 1], 0, 4, id="until an idle iteration"),
        pytest.param([2, 1, 1, 1, 1, 1], MAX_BATCH_DELAY_S, 4, id="until the deadline"),
    ],
)
def test_batch_stays_open_while_it_grows(
    arrivals: list[int], iteration_s: float, expected: int
) -> None:
    with MemoryCluster() as cluster:
        assert asyncio.run(first_batch_size(cluster, arrivals, iteration_s)) == expected
