"""The simulated cluster for one run of the randomized simulation. A random seed defines the run.

A lease must not expire early. Any node may be the leader that measures its TTL, so expiry is
checked against the fastest clock.
"""

from dkv._ids import INSECURE_PRINCIPAL
from dkv_actors.runtime.assembly import NodeSpec
from tests.support.simulator.intruder import verify
from tests.support.simulator.node_specs import update_spec
from tests.support.simulator.randomized.production import Production
from tests.support.simulator.world import World


class SeedWorld(World):
    """A `World` that authenticates clients and tracks clock drift, for checking leases."""

    production = Production()  # Applies to every node when it starts.
    _rate_changed_us = 0  # The simulated time at which any node's clock rate last changed.
    _fastest_at_change_us = 0.0  # The value of `fastest_us` at that time.
    _max_rate = 1.0  # The highest clock rate since that time.

    @property
    def fastest_us(self) -> float:
        """The time on a clock that runs at the highest rate of any node, and at least at 1.0."""
        return self._fastest_at_change_us + (self.now_us - self._rate_changed_us) * self._max_rate

    def set_clock_rate(self, name: str, rate: float) -> None:
        super().set_clock_rate(name, rate)
        self._fastest_at_change_us = self.fastest_us
        self._rate_changed_us = self.now_us
        self._max_rate = max(1.0, *[node.clock_rate for node in self.nodes.values()])

    def start_node(self, name: str, plan: NodeSpec | None = None) -> None:
        node = self.nodes[name]
        node.disk.capacity_bytes = self.production.disk_capacity_bytes
        node.disk.versions_per_scan = self.production.versions_per_scan
        limits = self.production.limits
        # `verify` makes it accept fake certificates of the form NAME:ROLE.
        super().start_node(name, update_spec(plan or node.spec, verify=verify, policy=limits))
        # Authenticate the connection that `send` uses, by presenting a fake admin certificate.
        self.send(name, ("authenticate", f"{INSECURE_PRINCIPAL}:admin".encode()))
