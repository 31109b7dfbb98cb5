"""A simulated cluster whose clients authenticate with certificates."""

from typing import Any

from dkv._protocol.frames import pack_message
from dkv._protocol.schema import RawOp
from dkv_actors.core.messages.address import Local
from dkv_actors.core.messages.messages import FromClient
from tests.support.model.permissions import Identity
from tests.support.protocol.outcome import Outcome
from tests.support.simulator.randomized.seed_world import SeedWorld

ROOT = Identity("root", "admin")


class AuthenticatedWorld(SeedWorld):
    """A cluster in which each identity has its own connection to each node."""

    def __init__(self, *values: Any, **options: Any) -> None:
        super().__init__(*values, traced=False, **options)
        # The authenticated connections, as (identity, node name, the node's restart counter).
        self._authenticated: set[tuple[Identity, str, int]] = set()

    def send_as(self, identity: Identity, node: str, *ops: RawOp, **header: int) -> int:
        """Like `send`, but as `identity`. Presents the certificate first on a new connection."""
        connection = identity, node, self.nodes[node].incarnation
        if connection not in self._authenticated:
            self._authenticated.add(connection)
            self.send_as(identity, node, ("authenticate", identity.certificate))
        self._last_request_id += 1
        frame = pack_message(self._last_request_id, ops, **header)
        # The certificate also serves as the connection's routing id and public key.
        user = identity.certificate
        self.deliver(node, Local.GATEWAY, FromClient(user, user.decode(), frame))
        return self._last_request_id

    def call_as(self, identity: Identity, op: RawOp, node: str = "n1", **header: int) -> Outcome:
        """Execute an operation as `identity`."""
        return self.wait_for_outcome(self.send_as(identity, node, op, **header))

    def execute_all(self, *ops: RawOp, identity: Identity = ROOT) -> None:
        """Execute operations that must succeed."""
        for op in ops:
            outcome = self.call_as(identity, op)
            assert outcome.ok, (op, outcome.error)
