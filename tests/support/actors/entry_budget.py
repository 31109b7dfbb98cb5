"""Shrinks the budget of a log entry, and checks that random writes stay within it."""

from collections.abc import Iterator
from contextlib import contextmanager
from random import Random
from unittest.mock import patch

from dkv._errors import Code
from dkv._protocol.ops import operation
from dkv._protocol.schema import RawOp
from dkv_actors.core.messages.entries import EntryKind
from tests.support.actors.replica import Replica, create_bootstrapped_replica
from tests.support.protocol.requests import txn

MAX_KEYS = 6
MAX_KEY_BYTES = 40
MAX_VALUE_BYTES = 20


@contextmanager
def small_budget() -> Iterator[None]:
    limits = {
        "MAX_IMPLICIT_KEYS": MAX_KEYS,
        "MAX_IMPLICIT_KEY_BYTES": MAX_KEY_BYTES,
        "MAX_TXN_READ_BYTES": MAX_VALUE_BYTES,
    }
    with (
        patch.dict("dkv_actors.core.kv.entry_budget.__dict__", limits),
        patch.dict("dkv_actors.core.kv.txn.__dict__", limits),
    ):
        yield


@contextmanager
def assert_within_budget(replica: Replica) -> Iterator[None]:
    last_id = replica.state.last_id
    yield
    versions = [version for version in replica.disk.all_versions.values() if version.id > last_id]
    values = [version.value for version in versions if version.value]
    assert len(versions) <= MAX_KEYS
    assert sum(len(version.key) for version in versions) <= MAX_KEY_BYTES
    assert len(values) == 1 or sum(map(len, values)) <= MAX_VALUE_BYTES


def random_contents(rng: Random) -> Iterator[RawOp]:
    """Yield the writes that fill a store. Each of the prefixes 1 to 9 has its own lease."""
    for lease in range(1, 10):
        yield "lease_grant", lease, 2_000
        key_size = rng.choice((2, 2, 12))
        for number in range(rng.choice((1, 2, 3, 5, 8))):
            key = (b"%d%d" % (lease, number)).ljust(key_size)
            yield operation("put", key=key, value=bytes(rng.choice((0, 8, 15, 30))), lease=lease)


def random_implicit_write(rng: Random) -> RawOp:
    lease = rng.randrange(1, 10)
    prefix = b"%d" % lease
    writes = [
        ("lease_revoke", lease),
        ("delete_range", prefix, prefix + b"~"),
        operation("copy", prefix=prefix, to=b"copy", move=rng.random() < 0.5),
        operation("put", key=prefix + b"0", value=b"", ignore_value=True),
    ]
    return txn(*rng.sample(writes, rng.randint(1, 2))) if rng.random() < 0.3 else rng.choice(writes)


def check_entries_stay_within_budget(seed: int) -> None:
    """Compare a replica that gets batches with one that gets each operation in its own entry."""
    rng = Random(seed)
    batched = create_bootstrapped_replica()
    unbatched = create_bootstrapped_replica()
    contents = list(random_contents(rng))
    # The leases are filled before the budget shrinks, so some exceed it, as after a restore.
    batched.request(*contents)
    unbatched.request(*contents)
    session = batched.session()
    ops = [random_implicit_write(rng) for _ in range(12)]
    with small_budget():
        expected = [unbatched.request(op)[0] for op in ops]
        for _ in ops:  # Every attempt must finish at least one operation.
            with assert_within_budget(batched):
                actual = batched.request(*ops, session=session, first_sequence=1)
            batched.state.commit()
            batched = batched.restart()
        assert [(each.code, each.result) for each in actual] == [
            (each.code, each.result) for each in expected
        ]
        assert Code.DEFERRED not in {each.code for each in actual}
        for replica in batched, unbatched:
            replica.cluster_time_ms = 2_000
            for _ in contents:
                with assert_within_budget(replica):
                    replica.apply_entry(EntryKind.EXPIRE)
            assert not replica.state.leases.by_id
            assert not replica.state.leased_keys.lease_by_key
    assert batched.disk.all_versions == unbatched.disk.all_versions
