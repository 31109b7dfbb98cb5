"""Short runs of the randomized simulation, limited to selected applications and faults.

A plan is the cluster configuration and fault schedule that a random seed determines.
"""

from random import Random
from typing import NamedTuple

from dkv_actors.core.messages.messages import CHUNK_BYTES
from dkv_actors.core.raft.settings import RETENTION, LogRetention
from tests.support.simulator.randomized.plan import Plan, generate_faults, generate_plan
from tests.support.simulator.randomized.production import Production


class Focus(NamedTuple):
    """Overrides for the fields of a `Plan`. `faults` names the kinds of fault to choose from."""

    applications: tuple[str, ...]
    faults: tuple[str, ...] = ("crash", "partition")
    size: int = 3  # The number of nodes.
    seconds: int = 8
    compacts: bool = False  # Whether clients request compactions.
    retention: LogRetention = RETENTION  # How much of its Raft log each node keeps.
    production: Production = Production()

    def plan(self, seed: int) -> Plan:
        rng = Random(f"focus {seed}")
        fields = self._asdict()
        times_ms = sorted(rng.randrange(self.seconds * 1_000) for _ in range(self.seconds // 4))
        names = rng.choices(fields.pop("faults"), k=len(times_ms))
        steps = tuple(generate_faults(rng, self.size, times_ms, names))
        # Applications use the client library. `clients` send raw requests, including compactions.
        clients = 2 if self.compacts else 0
        # Disable membership changes (`churns`), and use the default size for snapshot chunks.
        return generate_plan(seed)._replace(
            steps=steps,
            clients=clients,
            churns=False,
            upgrades=False,
            chunk_bytes=CHUNK_BYTES,
            **fields,
        )
