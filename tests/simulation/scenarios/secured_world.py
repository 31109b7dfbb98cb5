"""A simulated cluster that authenticates its clients, for tests of access control."""

from typing import Any, NamedTuple

from dkv._limits import INT_MAX, MS
from dkv._protocol.frames import pack_message
from dkv._protocol.ops import operation
from dkv._protocol.schema import BuiltInRole
from dkv._release import CURRENT_RELEASE
from dkv_actors.core.messages.address import Local
from dkv_actors.core.messages.messages import Apply, CloseConnections, FromClient
from dkv_actors.core.principal import Principal
from dkv_actors.gateway.admission import Verifier
from tests.support.protocol.outcome import Outcome
from tests.support.simulator.world import Node, World, accept_all

ROOT = "root:admin:1"
EVE = "eve:admin:1"
WEB = "web:writer:1"


def parse_certificate(text: bytes, _user: str, _wall_s: int) -> Principal:
    """Parse a fake certificate of the form `name:role:serial`."""
    name, role, serial = text.decode().split(":")
    return Principal(name, BuiltInRole[role.upper()], INT_MAX, serial=int(serial))


class Disconnect(NamedTuple):
    """Records that a node closed the connections of some client keys."""

    node: str
    keys: frozenset[str]
    time_us: int


class SecuredWorld(World):
    """A running three-node cluster to which ROOT, EVE and WEB are connected.

    A fake certificate is the string `name:role:serial`. It also serves as the client's public key
    and connection id.

    Attributes:
        initial_leader: The node that was elected first.
        follower: The follower that `pause_apply` affects.
        disconnects: The connections that the nodes have closed.
    """

    def __init__(self, verifier: Verifier = parse_certificate) -> None:
        super().__init__(seed=3)
        self.disconnects: list[Disconnect] = []
        self._delayed_applies: list[tuple[str, Apply]] = []
        for node in self.nodes.values():
            node.spec = node.spec._replace(verify=verifier)
        self.initial_leader = self.serve()
        self.follower = next(name for name in self.names if name != self.initial_leader)
        # Wait until the feature level enables all features.
        self.run_until(
            lambda: all(
                node.raft.config.feature_level == CURRENT_RELEASE.level
                for node in self.nodes.values()
            )
        )
        self.wait(200 * MS)
        for name in self.names:
            for certificate in (ROOT, EVE, WEB):
                assert self.authenticate(certificate, name).ok

    def _dispatch(self, node: Node, outbox: Any) -> None:
        for _destination, msg in outbox:
            if type(msg) is CloseConnections:
                self.disconnects.append(Disconnect(node.name, msg.user_ids, self.now_us))
        super()._dispatch(node, outbox)

    def submit_as(self, certificate: str, node: str, op: str, /, **values: Any) -> int:
        """Send an operation on the certificate's connection, and return the request id."""
        self._last_request_id += 1
        frame = pack_message(self._last_request_id, (operation(op, **values),))
        self.deliver(
            node, Local.GATEWAY, FromClient(certificate.encode(), certificate, frame, "10.0.0.7")
        )
        return self._last_request_id

    def call_as(self, certificate: str, node: str, op: str, /, **values: Any) -> Outcome:
        """Execute an operation on the certificate's connection."""
        return self.wait_for_outcome(self.submit_as(certificate, node, op, **values))

    def authenticate(self, certificate: str, node: str) -> Outcome:
        """Authenticate a connection by presenting its certificate."""
        return self.call_as(certificate, node, "authenticate", certificate=certificate.encode())

    def change_access(self, op: str, /, **values: Any) -> None:
        """Change the access rules as ROOT, and check that the change took effect."""
        assert self.call_as(ROOT, self.initial_leader, op, **values).result is True

    def revoke(self, name: str) -> None:
        """Revoke the principal's certificates up to serial number 1."""
        self.change_access("access_revoke", name=name, serial=1, until=INT_MAX)

    def wait(self, us: int) -> None:
        """Run until the first event that is at least `us` microseconds from now."""
        end_us = self.now_us + us
        self.run_until(lambda: self.now_us >= end_us)

    def pause_apply(self) -> None:
        """Stop the follower from applying entries until `resume_apply` is called."""

        def should_deliver(node: str, _actor: Local, msg: Any) -> bool:
            if node == self.follower and type(msg) is Apply:
                self._delayed_applies.append((node, msg))
                return False
            return True

        self.message_filter = should_deliver

    def resume_apply(self) -> None:
        """Deliver the entries that `pause_apply` has withheld."""
        self.message_filter = accept_all
        for node, msg in self._delayed_applies:
            self.deliver(node, Local.STATE_MACHINE, msg)

    def get_log_messages(self, node: str, reason: str) -> list[str]:
        """Return the messages that the node has logged under `reason`, the name of an event."""
        return [line.message for line in self.nodes[node].log_lines if line.reason == reason]


def is_revoked(outcome: Outcome) -> bool:
    """Return whether the request was denied because of a revoked certificate."""
    return outcome.code == "denied" and "has been revoked" in outcome.error_message
