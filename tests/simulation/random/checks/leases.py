"""Checks in real time when leases expire. (The model checks it in cluster time.)

early      A lease lasts for its TTL after the holder has sent a grant or renewal that was
confirmed.
           The fastest clock of any node measures this.
trusted    No lease expires while `left` of its holder is above 0, unless a node's clock was more
           than 5 % too fast. `left` never reaches beyond the time that `early` ensures.
election   No lease expires in the first 3 s of a leader.
late       Without faults a lease ends within 1 s after its TTL, or after those 3 s.
"""

from collections import Counter
from typing import Any

import msgpack

from dkv.limits import MS, SECOND
from dkv.messages.entries import Entry
from tests.simulation.random.checks.transactions import Asked
from tests.simulation.random.seed_world import SeedWorld
from tests.support.model.store import ModelStore

_GRACE_US = 3 * SECOND
_LATE_US = 1 * SECOND
_ROUNDING_US = 2 * MS  # cluster time has whole milliseconds
_DRIFT = 1.05
_REUSED_MAX = 100  # drawn transactions use low ids again and again


class LeaseCheck:
    def __init__(self, world: SeedWorld, model: ModelStore, counts: Counter[str]) -> None:
        self._world = world
        self._model = model
        self._counts = counts
        self.clients: list[Any] = []
        self.excused: set[int] = set()  # leases whose holders cannot know that they have lost
        self._confirmed: dict[int, tuple[Asked, int]] = {}  # lease → last renewal, TTL in ms
        self._expired: dict[int, float] = {}  # lease → time by the fastest clock
        self._elected: dict[int, float] = {}  # term → the same
        self._renewed: dict[int, tuple[int, int]] = {}  # lease → deadline, time of its commit
        self._calm_us: int | None = None  # since when there was no fault and no election

    def elected(self, term: int) -> None:
        self._elected[term] = self._world.fastest_us
        if self._calm_us is not None:
            self.calm()

    def calm(self) -> None:
        self._calm_us = self._world.now_us

    def answered(self, asked: Asked, told: Any) -> None:
        op = asked.op
        if op[0] == "txn" and told[0] and told[1]:  # the library grants in the first operation
            op = msgpack.unpackb(op[1])[1][0]
            told = told[1][0]
        if op[0] in ("grant", "renew") and told and op[1] > _REUSED_MAX:
            self._confirmed[op[1]] = asked, told
            self._counts["renewals"] += op[0] == "renew"
            sure_us = max(asked.us + told * MS - self._world.now_us, 0)
            left = self._left(op[1])
            assert left * SECOND <= sure_us, f"a holder trusts {left} s, but {sure_us} us are sure"

    def _left(self, lease: int) -> float:
        return max(
            (x.remaining for kv in self.clients for x in kv._leases if x.id == lease), default=0
        )

    def committed(self, entry: Entry, expired: list[int]) -> None:
        world = self._world
        for lease, deadline in self._model.deadlines.items():
            if self._renewed.get(lease, (0, 0))[0] != deadline:
                self._renewed[lease] = deadline, world.now_us
        for lease in expired:
            self._counts["expiries"] += 1
            self._expired[lease] = world.fastest_us
            led_us = world.fastest_us - self._elected[entry.term]
            assert led_us >= _GRACE_US - _ROUNDING_US, f"expiry {led_us:.0f} us after an election"
            self._check_holder(lease)

    def _check_holder(self, lease: int) -> None:
        world = self._world
        if lease in self._confirmed:
            asked, ttl_ms = self._confirmed[lease]
            gained_us = (world.fastest_us - asked.fastest_us) - (world.now_us - asked.us)
            if gained_us > ttl_ms * MS * (1 - 1 / _DRIFT):
                self.excused.add(lease)
                return
        left = self._left(lease)
        assert not left, f"lease {lease:x} expires while its holder trusts it for {left} s"

    def check_late(self) -> None:
        """Call this now and then after `calm`."""
        assert self._calm_us is not None
        for lease, ttl_ms in self._model.ttls.items():
            due_us = max(self._renewed[lease][1], self._calm_us) + ttl_ms * MS
            end_us = max(due_us, self._calm_us + _GRACE_US) + _LATE_US
            assert self._world.now_us <= end_us, f"lease {lease:x} does not expire"

    def finish(self) -> None:
        for lease, (asked, ttl_ms) in self._confirmed.items():
            lasted_us = self._expired.get(lease, float("inf")) - asked.fastest_us
            assert lasted_us >= ttl_ms * MS - _ROUNDING_US, f"lease {lease:x} expired early"
