"""`put_sequential` reports its true key, whatever precedes it in the transaction."""

from contextlib import suppress
from random import Random

import pytest

from dkv import Do, If, Rejected, lowlevel
from dkv.lowlevel import ops
from dkv.testing import MemoryCluster
from tests.support.seeds import seeds

PREFIXES = ("a/", "b/", "c/", "d/")


def random_operation(rng: Random, reported: dict[bytes, bytes], depth: int = 0) -> Do:
    prefix, other = rng.sample(PREFIXES, 2)
    key = f"{prefix}{rng.randrange(3)}"
    lease = rng.randint(1, 3)
    roll = rng.random()
    if roll < 0.3:
        value = b"%d" % rng.getrandbits(64)
        put = lowlevel.put_sequential(b"s/", value, rng.choice((b"", b"-x")))
        return lowlevel.map_result(put, lambda key: reported.setdefault(key, value))
    if roll < 0.45 and depth < 2:
        then, otherwise = (
            [random_operation(rng, reported, depth + 1) for _ in range(2)] for _ in range(2)
        )
        return Do.txn([If.exists(key)], then, otherwise)
    take = ops.Take(prefix.encode(), other.encode(), b"1", lease, rng.choice((0, 9_000)), limit=2)
    return rng.choice(
        (
            *[Do.put(key, "1"), Do.put(key, "1", lease=lease), Do.add(key), Do.get(key)],
            *[Do.delete(key), Do.delete_prefix(prefix), Do.list(prefix), lowlevel.take(take)],
            *[Do.copy(prefix, other), Do.copy(prefix, other, move=True)],
            *[Do.lease_grant(lease, 9), Do.lease_revoke(lease)],
        )
    )


@pytest.mark.parametrize("seed", seeds(2))
def test_sequential_put_reports_its_key_after_any_operations(seed: int) -> None:
    rng = Random(seed)
    reported: dict[bytes, bytes] = {}
    with MemoryCluster() as cluster:
        kv = cluster.client()
        for _ in range(250):
            with suppress(Rejected):
                kv.txn(then=[random_operation(rng, reported) for _ in range(rng.randint(2, 5))])
        assert len(reported) > 60
        assert {item.key: item.value for item in kv.list("s/")} == reported
