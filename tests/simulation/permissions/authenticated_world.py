"""A simulated cluster whose clients show certificates."""

from typing import Any

from dkv.messages.address import Local
from dkv.messages.messages import FromClient
from dkv.protocol.frames import pack_message
from dkv.protocol.schema import RawOp
from tests.simulation.random.seed_world import SeedWorld
from tests.support.model.permissions import Identity
from tests.support.outcome import Outcome

ROOT = Identity("root", "admin")


class AuthenticatedWorld(SeedWorld):
    def __init__(self, *values: Any, **options: Any) -> None:
        super().__init__(*values, traced=False, **options)
        self._shown: set[tuple[Identity, str, int]] = set()  # to which life of which node

    def send_as(self, who: Identity, node: str, *ops: RawOp, **header: int) -> int:
        """As `send`, on this person's connection."""
        connection = who, node, self.nodes[node].incarnation
        if connection not in self._shown:
            self._shown.add(connection)
            self.send_as(who, node, ("present", who.certificate))
        self._last_request_id += 1
        frame = pack_message(self._last_request_id, ops, **header)
        user = who.certificate
        self.deliver(node, Local.GATEWAY, FromClient(user, user.decode(), frame))
        return self._last_request_id

    def do(self, who: Identity, op: RawOp, node: str = "n1", **header: int) -> Outcome:
        return self.wait_for_outcome(self.send_as(who, node, op, **header))

    def arrange(self, *ops: RawOp, who: Identity = ROOT) -> None:
        """Execute operations that must succeed."""
        for op in ops:
            told = self.do(who, op)
            assert told.ok, (op, told.error)
