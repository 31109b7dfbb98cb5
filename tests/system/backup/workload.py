"""Random writes that are recorded in a `History`, and the comparison of a cluster with it."""

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from random import Random
from typing import Any

from dkv.client import Client, Do
from tests.support.processes.cluster import Cluster
from tests.support.waiting import wait_until
from tests.system.backup.history import Change, DeletePrefix, EndLease, History, Put, Write

LONG_TTL_S = 3_600
SHORT_TTL_S = 2
# What a restore uses for a lease that had ended before the agent could look it up.
DEFAULT_TTL_S = 60
_PRINCIPALS = ("admin", "writer")
_PAUSE_S = 0.02
_LAST_WRITER_KEY = b"last-writer"
_EXPIRING_PREFIX = b"expiring/"


class Workload:
    """Writes to a cluster. It must be the only writer, or `history` will be incomplete."""

    def __init__(self, cluster: Cluster, rng: Random) -> None:
        self.history = History()
        self._cluster = cluster
        self._rng = rng
        self._ended_leases: set[int] = set()

    def write(self, kv: Client, *changes: Change, author: str = "admin") -> int:
        """Make the changes in one transaction, and return its revision."""
        # Reading a key that the transaction has put reveals the time that the leader assigned.
        changes = (*changes, Put(_LAST_WRITER_KEY, author.encode()))
        item = kv.txn(then=[*map(_to_operation, changes), Do.get(_LAST_WRITER_KEY)]).results[-1]
        self.history.record(Write(item.mod_revision, item.timestamp_ms, author, changes))
        return int(item.mod_revision)

    def let_lease_expire(self, kv: Client) -> int:
        """Put a key with a short lease, wait until it expires, and return that revision."""
        key = _EXPIRING_PREFIX + b"key"
        value = b"soon gone"
        kv.put(key, value, ttl=SHORT_TTL_S)  # A separate grant could expire before the put.
        wait_until(lambda: kv.get(key) is None, "the lease expires", interval_s=0.1)
        deletion, put = kv.history(key)
        self.history.record(
            Write(put.mod_revision, put.timestamp_ms, "admin", (Put(key, value, put.lease),))
        )
        self.history.record(
            Write(deletion.mod_revision, deletion.timestamp_ms, "", (EndLease(put.lease),))
        )
        return deletion.mod_revision

    @contextmanager
    def running(self) -> Iterator[None]:
        """Make random writes from several clients for the duration of the `with` block."""
        stop = threading.Event()
        with ThreadPoolExecutor(len(_PRINCIPALS)) as pool:
            writers = [
                pool.submit(self._write_until, stop, principal, Random(self._rng.random()))
                for principal in _PRINCIPALS
            ]
            try:
                yield
            finally:
                stop.set()
                for writer in writers:
                    writer.result()

    def wait_for_writes(self, count: int = 30) -> None:
        total = len(self.history.writes) + count
        wait_until(lambda: len(self.history.writes) >= total, f"{count} more writes")

    def _write_until(self, stop: threading.Event, principal: str, rng: Random) -> None:
        with self._cluster.client(principal=principal) as kv:
            lease = kv.lease_grant(LONG_TTL_S)
            while not stop.wait(_PAUSE_S):
                if rng.random() < 0.05:
                    self.write(kv, EndLease(lease), author=principal)
                    self._ended_leases.add(lease)
                    lease = kv.lease_grant(LONG_TTL_S)
                else:
                    self.write(kv, *_random_changes(rng, lease), author=principal)

    def assert_restored(self, kv: Client, revision: int) -> None:
        """Check that a restored cluster has exactly the keys and leases of `revision`."""
        expected = self.history.state_at(revision)
        actual: dict[bytes, object] = {item.key: item for item in kv.list(b"", full=True)}
        leases = {lease.id: lease for lease in kv.leases()}
        for key, state in expected.items():
            if key.startswith(_EXPIRING_PREFIX):
                # The lease may already have expired again.
                actual.setdefault(key, kv.get(key, revision=revision))
                assert state.lease in leases or kv.get(key) is None
            elif state.lease in self._ended_leases:
                assert leases[state.lease].ttl in (LONG_TTL_S, DEFAULT_TTL_S)
            elif state.lease:
                assert leases[state.lease].ttl == LONG_TTL_S, leases[state.lease]
                assert leases[state.lease].owner == state.author, leases[state.lease]
        for key in sorted(actual.keys() | expected.keys()):
            assert actual.get(key) == expected.get(key), (
                f"at revision {revision}, expected {expected.get(key)}, got {actual.get(key)}"
            )


def _random_changes(rng: Random, lease: int) -> Iterator[Change]:
    # Each change gets its own prefix, because a transaction may change a key only once.
    for number in rng.sample(range(20), rng.randint(0, 5)):
        prefix = b"random/%d/" % number
        key = prefix + bytes([rng.randrange(246, 256)])
        if rng.random() < 0.15:
            yield DeletePrefix(rng.choice([prefix, key, key]))
        else:
            yield Put(key, rng.randbytes(rng.choice([0, 10, 1_000])), rng.choice([0, 0, lease]))


def _to_operation(change: Change) -> Any:
    match change:
        case Put(key, value, lease):
            return Do.put(key, value, lease=lease)
        case DeletePrefix(prefix):
            return Do.delete_prefix(prefix)
        case EndLease(lease):
            return Do.lease_revoke(lease)
