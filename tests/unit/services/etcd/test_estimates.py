"""The quick estimates of a result's memory count every key and value in it."""

from collections.abc import Callable
from typing import Any

import pytest

from dkv._protocol import ops
from dkv.testing import MemoryCluster
from dkv_services.etcd import call

KEY = b"k" * 200
VALUE_BYTES = 10_000


@pytest.mark.parametrize(
    ("op", "estimate", "items", "data_bytes"),
    [
        (ops.Watch(revision=1), call.estimate_events_bytes, 2, 2 * (len(KEY) + VALUE_BYTES)),
        (
            ops.Watch(revision=2, prev_kv=True),
            call.estimate_events_bytes,
            3,
            3 * (len(KEY) + VALUE_BYTES),
        ),
        (ops.Leases(), call._ESTIMATORS[ops.Leases], 1, len(KEY) + call._KEY_OVERHEAD_BYTES),
    ],
    ids=["events", "previous items", "leases"],
)
def test_estimate_covers_the_result(
    op: ops.Operation, estimate: Callable[[Any], int], items: int, data_bytes: int
) -> None:
    with MemoryCluster() as cluster:
        kv = cluster.client()
        lease = kv.lease_grant(60)
        for _ in range(2):
            kv.put(KEY, bytes(VALUE_BYTES), lease=lease)
        assert estimate(kv.execute(op).result) == data_bytes + items * call.ITEM_OVERHEAD_BYTES
