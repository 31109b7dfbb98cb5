"""A short seed of the random simulation, with only some applications and kinds of faults."""

from random import Random
from typing import NamedTuple

from dkv.limits import RETENTION, LogRetention
from dkv.messages.messages import CHUNK_BYTES
from tests.simulation.random.plan import Plan, draw, draw_faults


class Focus(NamedTuple):
    applications: tuple[str, ...]
    faults: tuple[str, ...] = ("crash", "partition")
    size: int = 3
    seconds: int = 8
    compacts: bool = False
    retention: LogRetention = RETENTION
    upgrades: bool = False

    def plan(self, seed: int) -> Plan:
        dice = Random(f"focus {seed}")
        fields = self._asdict()
        moments = sorted(dice.randrange(self.seconds * 1_000) for _ in range(self.seconds // 4))
        names = dice.choices(fields.pop("faults"), k=len(moments))
        steps = tuple(draw_faults(dice, self.size, moments, names))
        clients = 2 if self.compacts else 0  # only these clients compact
        return draw(seed)._replace(
            steps=steps, clients=clients, churns=False, chunk_bytes=CHUNK_BYTES, **fields
        )
