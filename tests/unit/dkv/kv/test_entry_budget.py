"""No log entry exceeds its budget, and no write's outcome depends on the rest of its entry."""

from collections.abc import Iterator
from contextlib import contextmanager
from random import Random
from unittest.mock import patch

import pytest

from dkv.errors import Code
from dkv.limits import MAX_SESSION_CACHE_BYTES
from dkv.messages.entries import EntryKind, pack_batch, pack_request
from dkv.protocol.ops import operation
from dkv.protocol.schema import RawOp
from tests.support.replica import Replica, create_bootstrapped_replica, unpack_op_responses
from tests.support.requests import leased_put, txn
from tests.support.seeds import seeds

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
        patch.dict("dkv.kv.entry_budget.__dict__", limits),
        patch.dict("dkv.kv.txn.__dict__", limits),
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


@pytest.mark.parametrize("seed", seeds(20))
def test_entries_stay_within_budget(seed: int) -> None:
    check_entries_stay_within_budget(seed)


def create_replica_with_lease(key_count: int) -> Replica:
    replica = create_bootstrapped_replica()
    puts = [leased_put(b"%02d" % number, 1) for number in range(key_count)]
    replica.request(("lease_grant", 1, 5_000), *puts)
    return replica


def test_requests_share_the_budget_of_their_entry() -> None:
    replica = create_replica_with_lease(MAX_KEYS + 1)
    ops = ("delete_range", b"00", b"01"), ("lease_revoke", 1), ("delete_range", b"01", b"02")
    requests = tuple(pack_request("anna", 0, 0, 0, (op,)) for op in ops)
    with small_budget():
        results = replica.apply_entry(EntryKind.COMMANDS, pack_batch("n1", 1, 1, requests))
    codes = [unpack_op_responses(response)[0].code for response in results.responses]
    assert codes == [Code.OK, Code.DEFERRED, Code.OK]


@pytest.mark.parametrize(("key_count", "key_size"), [(MAX_KEYS, 1), (2, MAX_KEY_BYTES // 2)])
def test_lease_holds_what_one_entry_can_delete(key_count: int, key_size: int) -> None:
    replica = create_replica_with_lease(0)
    puts = [leased_put(b"%d" % number * key_size, 1) for number in range(key_count)]
    with small_budget():
        responses = replica.request(*puts, *puts, leased_put(b"x", 1))
        assert [each.code for each in responses] == [Code.OK] * 2 * key_count + [
            Code.LEASE_LIMIT_EXCEEDED
        ]
        assert replica.execute("lease_revoke", lease=1).result == key_count
    assert not list(replica.state.keys.live)


def test_oversized_lease_is_usable_but_cannot_grow() -> None:
    replica = create_replica_with_lease(MAX_KEYS + 1)
    ops = ("lease_renew", 1), leased_put(b"00", 1), leased_put(b"new", 1), txn(("lease_revoke", 1))
    with small_budget():
        codes = [response.code for response in replica.request(*ops)]
    assert codes == [Code.OK, Code.OK, Code.LEASE_LIMIT_EXCEEDED, Code.TXN_TOO_LARGE]


def test_oversized_lease_ends_with_its_first_keys() -> None:
    replica = create_replica_with_lease(MAX_KEYS + 1)
    with small_budget():
        assert replica.execute("lease_revoke", lease=1).result == MAX_KEYS + 1
    (orphan,) = replica.state.keys.live
    assert replica.execute("put", key=orphan, value=b"", ignore_lease=True).code is Code.OK
    assert replica.execute("lease_renew", lease=1).result == 0
    assert replica.request(leased_put(b"new", 1))[0].code is Code.LEASE_NOT_FOUND
    assert replica.request(("lease_grant", 1, 5_000))[0].code is Code.LEASE_EXISTS
    replica.apply_entry(EntryKind.EXPIRE)
    assert not list(replica.state.keys.live)
    assert replica.request(("lease_grant", 1, 5_000))[0].code is Code.OK


def test_session_with_full_cache_cannot_run_transactions() -> None:
    replica = create_bootstrapped_replica()
    session_id = replica.session()
    replica.state.sessions._sessions[session_id].size_bytes = MAX_SESSION_CACHE_BYTES + 1
    assert (
        replica.request(txn(), session=session_id, first_sequence=1)[0].code is Code.TXN_TOO_LARGE
    )
