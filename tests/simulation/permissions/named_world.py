"""A simulated cluster whose clients show certificates."""

from typing import Any

from dkv.messages.address import Local
from dkv.messages.messages import FromClient
from dkv.protocol.frames import pack_message
from dkv.protocol.schema import RawOp
from tests.simulation.random.seed_world import SeedWorld
from tests.support.model.rights import Person
from tests.support.outcome import Outcome

ROOT = Person("root", "admin")


class NamedWorld(SeedWorld):
    def __init__(self, *values: Any, **options: Any) -> None:
        super().__init__(*values, traced=False, **options)
        self._shown: set[tuple[Person, str, int]] = set()  # to which life of which node

    def send_as(self, who: Person, node: str, *ops: RawOp, **header: int) -> int:
        """As `send`, on this person's connection."""
        connection = who, node, self.nodes[node].life
        if connection not in self._shown:
            self._shown.add(connection)
            self.send_as(who, node, ("present", who.certificate))
        self._asked += 1
        frame = pack_message(self._asked, ops, **header)
        user = who.certificate
        self.deliver(node, Local.GATEWAY, FromClient(user, user.decode(), frame))
        return self._asked

    def do(self, who: Person, op: RawOp, node: str = "n1", **header: int) -> Outcome:
        return self.reply(self.send_as(who, node, op, **header))

    def arrange(self, *ops: RawOp, who: Person = ROOT) -> None:
        """Execute operations that must succeed."""
        for op in ops:
            told = self.do(who, op)
            assert told.ok, (op, told.error)
