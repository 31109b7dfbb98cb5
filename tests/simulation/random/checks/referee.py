"""Gives each committed entry to the model, before any node applies it, and holds the checks."""

from collections import Counter
from typing import Any

from dkv.errors import RequestError
from dkv.kv.apply import Applier
from dkv.messages.entries import Entry
from dkv.protocol.schema import RawOp
from tests.simulation.random.checks.leases import LeaseCheck
from tests.simulation.random.checks.locks import LockCheck
from tests.simulation.random.checks.transactions import Asked, TransactionCheck
from tests.simulation.random.checks.watches import check_poll
from tests.simulation.random.seed_world import SeedWorld
from tests.support.model.comparison import Comparison
from tests.support.replica import Replica


class Referee:
    """`counts` says how often each thing was checked."""

    def __init__(self, world: SeedWorld) -> None:
        self.world = world
        self._replica = Replica(world.limits)
        self._comparison = Comparison()
        self.model = self._comparison.model
        self.counts: Counter[str] = Counter()
        self.transactions = TransactionCheck(self.model, self.counts)
        self.leases = LeaseCheck(world, self.model, self.counts)
        self.locks = LockCheck(self.model, self.leases.excused)
        world.invariants.on_commit = self._committed
        world.invariants.on_election = self.leases.elected

    def _committed(self, entry: Entry) -> None:
        self._comparison.check_entry(
            entry, self._replica, Applier(self._replica.state).apply(entry)
        )
        self.transactions.executed(self._comparison.executed, self.world.now_us)
        self.leases.committed(entry, self._comparison.expired)
        self.locks.committed()

    def asks(self, op: RawOp) -> Asked:
        return Asked(op, self.world.now_us, self.world.fastest_us, self.model.revision)

    def answered(self, asked: Asked, told: Any) -> None:
        """Check the result of a call as it was on the wire, or its error."""
        if asked.op[0] == "watch":
            check_poll(self.model, asked, told, self.counts)
        elif isinstance(told, RequestError):
            self.transactions.failed(asked, told)
        else:
            self.transactions.answered(asked, told)
            self.leases.answered(asked, told)

    def finish(self) -> None:
        assert self.world.all_versions == self._replica.disk.all_versions, (
            "the nodes' versions are not the model's"
        )
        self.transactions.finish()
        self.leases.finish()
        self.locks.finish()
