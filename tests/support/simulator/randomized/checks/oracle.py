"""The test oracle, which checks applications against a reference model of the store.

`world` is the simulated cluster.
"""

from collections import Counter
from typing import Any

from dkv._errors import RequestError
from dkv._protocol.schema import RawOp
from dkv_actors.core.kv.apply import Applier
from dkv_actors.core.messages.entries import Entry
from tests.support.actors.replica import Replica
from tests.support.model.comparison import Comparison
from tests.support.simulator.randomized.checks.leases import LeaseCheck
from tests.support.simulator.randomized.checks.locks import LockCheck
from tests.support.simulator.randomized.checks.space import SpaceCheck
from tests.support.simulator.randomized.checks.transactions import CallRecord, TransactionCheck
from tests.support.simulator.randomized.checks.watches import check_poll
from tests.support.simulator.randomized.seed_world import SeedWorld


class Oracle:
    """Feeds each committed entry to the model before any node applies it, and runs the checks.

    `counts` records how often each kind of event was checked, for the coverage report.
    """

    def __init__(self, world: SeedWorld) -> None:
        self.world = world
        self._replica = Replica(world.limits)
        # Applies each entry to the model, and compares it with `_replica`, a real state machine.
        self._comparison = Comparison()
        self.model = self._comparison.model
        self.counts: Counter[str] = Counter()
        self.transactions = TransactionCheck(self.model, self.counts)
        self.leases = LeaseCheck(world, self.model, self.counts)
        # A lease is exempt from the checks if its holder has no way to know that it has lost it.
        self.locks = LockCheck(self.model, self.leases.exempt_leases)
        self.space = SpaceCheck(world, self.model, self.counts)
        world.invariants.on_commit = self._on_commit
        world.invariants.on_election = self.leases.on_election

    def _on_commit(self, entry: Entry) -> None:
        self._comparison.check_entry(
            entry, self._replica, Applier(self._replica.state).apply(entry)
        )
        self.transactions.record_executions(self._comparison.executed, self.world.now_us)
        self.leases.on_commit(entry, self._comparison.expired)
        self.locks.on_commit()
        self.space.on_commit(entry, self._comparison.quota_rejections)

    def record_call(self, op: RawOp) -> CallRecord:
        """Record the virtual time, the fastest node clock and the revision as a call starts."""
        self.transactions.record_call(op)
        # Node clocks run at different rates, and the fastest bounds how early a lease may expire.
        return CallRecord(op, self.world.now_us, self.world.fastest_us, self.model.revision)

    def check_result(self, call: CallRecord, result: Any) -> None:
        """Check a call's raw result, or its error."""
        if call.op[0] == "watch":
            # A watch is a series of long polls, and this call is one of them.
            check_poll(self.model, call, result, self.counts)
        elif isinstance(result, RequestError):
            self.transactions.check_error(call, result)
        else:
            self.transactions.check_result(call, result)
            self.leases.check_result(call, result)

    def finish(self) -> None:
        # `all_versions` records every version of every key that was written.
        assert self.world.all_versions == self._replica.disk.all_versions, (
            "the nodes' versions are not the model's"
        )
        self.transactions.finish()
        self.leases.finish()
        self.locks.finish()
