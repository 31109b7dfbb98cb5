"""The world of a seed: its clients have names, and it knows how fast any clock has run."""

from dkv.ids import INSECURE_PRINCIPAL
from dkv_actors.assembly import Plan
from tests.support.simulator.intruder import verify
from tests.support.simulator.world import World


class SeedWorld(World):
    _fastest = 0, 0.0, 1.0  # at the last change of a rate: time, `fastest_us`, the highest rate

    @property
    def fastest_us(self) -> float:
        """The time by a clock that always runs like the fastest of all nodes, and never slowly."""
        since_us, fastest_us, rate = self._fastest
        return fastest_us + (self.now_us - since_us) * rate

    def set_clock_rate(self, name: str, rate: float) -> None:
        super().set_clock_rate(name, rate)
        highest = max(1.0, *[node.clock_rate for node in self.nodes.values()])
        self._fastest = self.now_us, self.fastest_us, highest

    def start_node(self, name: str, plan: Plan | None = None) -> None:
        super().start_node(name, (plan or self.nodes[name].plan)._replace(verify=verify))
        self.send(
            name, ("present", f"{INSECURE_PRINCIPAL}:admin".encode())
        )  # for all later calls of `send`
