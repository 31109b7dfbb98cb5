"""Checks lease expiry against elapsed time. The reference model checks it against log timestamps.

- A lease lasts at least its TTL from when the holder sent the last acknowledged grant or renewal,
  as measured by the fastest node clock.
- The holder's `Lease.remaining` never exceeds that guarantee. A lease never expires while
  `remaining` is positive, unless a node's clock ran more than 5% fast.
- No lease expires within the grace period of 3 s after an election.
- Without faults, a lease expires at most 1 s after both its TTL and the grace period have elapsed.

`world` is the simulated cluster.
"""

from collections import Counter
from typing import Any, NamedTuple

import msgpack

from dkv._limits import MS, SECOND
from dkv_actors.core.messages.entries import Entry
from tests.support.model.store import ModelStore
from tests.support.simulator.randomized.checks.transactions import CallRecord
from tests.support.simulator.randomized.seed_world import SeedWorld

_GRACE_US = 3 * SECOND
_MAX_EXPIRY_DELAY_US = 1 * SECOND
_ROUNDING_US = 2 * MS  # Log timestamps have millisecond resolution.
_MAX_CLOCK_RATE = 1.05
# Generated transactions reuse small lease ids, so those are not tracked.
_MAX_REUSED_LEASE_ID = 100


class _Renewal(NamedTuple):
    deadline_ms: int
    committed_us: int


class LeaseCheck:
    def __init__(self, world: SeedWorld, model: ModelStore, counts: Counter[str]) -> None:
        self._world = world
        self._model = model
        self._counts = counts
        self.clients: list[Any] = []
        # Leases that are exempt from checks of their holders, because a holder cannot notice the
        # loss in time, for example when a node's clock runs too fast.
        self.exempt_leases: set[int] = set()
        # The last acknowledged grant or renewal of each lease, with its TTL in milliseconds.
        self._acknowledged: dict[int, tuple[CallRecord, int]] = {}
        # `fastest_us` is the time on a clock that always runs as fast as the fastest node's.
        self._expired_at: dict[int, float] = {}  # By lease, on the fastest clock.
        self._elected_at: dict[int, float] = {}  # By term, on the fastest clock.
        self._renewals: dict[int, _Renewal] = {}
        # The start of the current period without faults and elections.
        self._stable_since_us: int | None = None

    def on_election(self, term: int) -> None:
        self._elected_at[term] = self._world.fastest_us
        if self._stable_since_us is not None:
            self.mark_stable()

    def mark_stable(self) -> None:
        self._stable_since_us = self._world.now_us

    def check_result(self, call: CallRecord, result: Any) -> None:
        name, *arguments = call.op
        ttl_ms = result
        if name == "txn":
            succeeded, results, *_ = result
            if not (succeeded and results):
                return
            # The library grants a lease in the first operation of a transaction.
            _compares, then, _otherwise = msgpack.unpackb(arguments[0])
            name, *arguments = then[0]
            ttl_ms = results[0]
        if name not in ("lease_grant", "lease_renew") or not ttl_ms:
            return
        lease = arguments[0]
        if lease > _MAX_REUSED_LEASE_ID:
            self._acknowledged[lease] = call, ttl_ms
            self._counts["renewals"] += name == "lease_renew"
            safe_us = max(call.started_us + ttl_ms * MS - self._world.now_us, 0)
            remaining = self._get_remaining(lease)
            assert remaining * SECOND <= safe_us, f"{remaining} s remain, but {safe_us} us are safe"

    def _get_remaining(self, lease: int) -> float:
        return max(
            (
                handle.remaining
                for kv in self.clients
                for handle in kv._driver.leases
                if handle.id == lease
            ),
            default=0,
        )

    def on_commit(self, entry: Entry, expired: list[int]) -> None:
        world = self._world
        for lease, deadline in self._model.deadlines.items():
            if lease not in self._renewals or self._renewals[lease].deadline_ms != deadline:
                self._renewals[lease] = _Renewal(deadline, world.now_us)
        for lease in expired:
            self._counts["expiries"] += 1
            self._expired_at[lease] = world.fastest_us
            elapsed_us = world.fastest_us - self._elected_at[entry.term]
            assert elapsed_us >= _GRACE_US - _ROUNDING_US, (
                f"expiry {elapsed_us:.0f} us after an election"
            )
            self._check_holder(lease)

    def _check_holder(self, lease: int) -> None:
        world = self._world
        if lease in self._acknowledged:
            call, ttl_ms = self._acknowledged[lease]
            drift_us = (world.fastest_us - call.fastest_us) - (world.now_us - call.started_us)
            if drift_us > ttl_ms * MS * (1 - 1 / _MAX_CLOCK_RATE):
                self.exempt_leases.add(lease)
                return
        remaining = self._get_remaining(lease)
        assert not remaining, (
            f"lease {lease:x} expires while its holder trusts it for {remaining} s"
        )

    def check_late(self) -> None:
        """Check that no lease is overdue. Call this periodically after `mark_stable`."""
        assert self._stable_since_us is not None
        for lease, ttl_ms in self._model.ttls.items():
            due_us = max(self._renewals[lease].committed_us, self._stable_since_us) + ttl_ms * MS
            end_us = max(due_us, self._stable_since_us + _GRACE_US) + _MAX_EXPIRY_DELAY_US
            assert self._world.now_us <= end_us, f"lease {lease:x} does not expire"

    def finish(self) -> None:
        for lease, (call, ttl_ms) in self._acknowledged.items():
            lifetime_us = self._expired_at.get(lease, float("inf")) - call.fastest_us
            assert lifetime_us >= ttl_ms * MS - _ROUNDING_US, f"lease {lease:x} expired early"
