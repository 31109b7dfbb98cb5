"""Compares the index of lock queues with the reference model, through restarts and compactions."""

import tracemalloc
from random import Random

import pytest

from dkv_actors.core.kv.key_index import pack_latest
from dkv_actors.core.kv.lock_queues import LockQueues
from tests.support.actors.replica import create_bootstrapped_replica
from tests.support.model.interpreter import Interpreter, Item

# Some names are nested.
NAMES = (b"", b"a", b"a/", b"a/1", b"a/0000000000000009", b"b")
LEASES = (1, 2, 0x10, 2**62 - 1)


@pytest.mark.ci
def test_index_agrees_with_listed_keys() -> None:
    rng = Random(1)
    replica = create_bootstrapped_replica()
    longest = 0
    for step in range(200):
        lease = rng.choice(LEASES)
        key = b"%b/%x" % (rng.choice(NAMES), lease)
        attach = ("put", key, b"", None, lease)
        detach = ("put", key, b"", None, rng.choice((0, *LEASES)))
        # A move gives several contenders the same create revision.
        others = (
            detach,
            detach,
            ("delete", key),
            ("lease_revoke", lease),
            ("copy", b"a/", b"b/", True),
        )
        replica.request(("lease_grant", lease, 60_000), attach if step % 3 else rng.choice(others))
        if step % 30 == 0:
            replica.execute("compact", keep=10)
            replica.run_compaction()
            replica.state.commit()
            replica = replica.restart()
        rows, *_ = replica.read("list", full=True).result
        model = Interpreter([{item.key: item for item in map(Item._make, rows)}], 0, {})
        for name in NAMES:
            before = rng.choice((0, *[item.create_revision for item in model.keys.values()]))
            result = replica.read("lock_queue", name=name, before=before).result
            assert result == model.execute(("lock_queue", name, before))
            longest = max(longest, result[0])
    assert longest == len(LEASES)


def test_memory_does_not_depend_on_length_of_names() -> None:
    lease = max(LEASES)
    keys = [b"%04000d/%x" % (number, lease) for number in range(500)]
    queues = LockQueues()
    tracemalloc.start()
    try:
        for key in keys:
            queues.add(key, lease, pack_latest(1, 1, 1))
        allocated_bytes, _peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert allocated_bytes < 250 * len(keys)  # As docs/operations/tuning.md says.
