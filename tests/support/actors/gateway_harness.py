"""Drives a gateway actor without a network.

Tests send client requests, and inspect the responses and the messages to the other actors.

The gateway passes clients' requests, in numbered batches, to the consensus and state machine
actors. `user` is ZeroMQ's term for the public key of a connection.
"""

from typing import Any, NamedTuple

from dkv._errors import Code
from dkv._limits import MS, RequestLimits
from dkv._protocol.errors import InvalidRequestError
from dkv._protocol.frames import pack_message
from dkv._protocol.results import JoinInfoResult
from dkv._protocol.schema import BuiltInRole, RawOp
from dkv._protocol.status import ConsensusStatus, NodeStatus, ProcessStatus
from dkv._release import CURRENT_RELEASE
from dkv_actors.core.counters import Counters
from dkv_actors.core.kv.access import NO_RULES
from dkv_actors.core.kv.response import pack_rejection, pack_response
from dkv_actors.core.messages.address import ClientConnection, Instant, Local
from dkv_actors.core.messages.codec import decode_batch, encode_batch
from dkv_actors.core.messages.messages import (
    AccessChanged,
    Applied,
    CertificatePresented,
    CertificatesLoaded,
    CollectStatus,
    FromClient,
    JoinInfoChanged,
    LeaderChanged,
    LogLine,
    Propose,
    Read,
    ReadIndex,
    ReadIndexResponse,
    ReadResponse,
    StatusCollected,
)
from dkv_actors.core.principal import ETCD_PORT_PRINCIPAL, Principal
from dkv_actors.core.timing import Timing
from dkv_actors.gateway.admission import Admission
from dkv_actors.gateway.gateway import Gateway
from tests.support.protocol.outcome import Outcome, parse_outcomes

ROLES = {
    "reader": BuiltInRole.READER,
    "writer": BuiltInRole.WRITER,
    "admin": BuiltInRole.ADMIN,
    "backup": BuiltInRole.BACKUP,
}
TTL_US = 5_000 * MS
OK_RESPONSE = pack_response(5, (5,))  # The response to one successful operation.


def verify(text: bytes, user: str, wall_s: int) -> Principal:
    """Parse a fake certificate of the form `name:role:key`. `user` is the connection's key."""
    name, role, key = text.decode().split(":")
    if key != user:
        raise InvalidRequestError(Code.CERTIFICATE_REFUSED, f"at {wall_s} another connection's key")
    return (
        ETCD_PORT_PRINCIPAL  # The identity of the node's own etcd API server.
        if name == ETCD_PORT_PRINCIPAL.name
        else Principal(name, ROLES[role], 2**40, issuer=f"CA of {name}".encode())
    )


JOIN_INFO = JoinInfoResult("n1", "bootstrapped", b"authority", "token", ("n1", "n2", "n3"), b"", ())


def fake_member_key(_text: bytes, name: str, _wall_s: int) -> bytes:
    """Return the key of a member's certificate, which here is its name."""
    return name.encode()


class ClientResponse(NamedTuple):
    """The response to one operation. `op_index` is None if the whole request was rejected."""

    client: bytes
    id: int
    op_index: int | None
    outcome: Outcome


class GatewayHarness:
    """The gateway of node n1, which starts as the leader."""

    def __init__(
        self,
        *,
        secure: bool = False,
        limits: RequestLimits | None = None,
        slow_us: int = 0,
    ) -> None:
        self.limits = limits or RequestLimits()
        self.counters = Counters()
        self.admission = Admission(self.limits, verify if secure else None, self.counters)
        self.gateway = Gateway(
            "n1",
            self.limits,
            self.admission,
            CertificatesLoaded(),
            self.counters,
            JoinInfoChanged(JOIN_INFO),
            fake_member_key,
            Timing(),
            slow_us,
        )
        self.now_us = 1_000_000
        self.wall_ms = 1_700_000_000
        self.actor_messages: list[Any] = []  # Sent to the other actors.
        self.log_lines: list[LogLine] = []
        self.presented: list[CertificatePresented] = []
        self.responses: list[ClientResponse] = []
        self.frames: list[tuple[bytes, bytes]] = []  # The raw replies, as (client, frame).
        self._last_request_id = 0
        self.set_leader("n1")
        self.handle(AccessChanged(NO_RULES.pack()))

    def handle(self, *messages: Any) -> None:
        """Give the gateway a turn, and another one if it asks for the status."""
        needs_status = False
        for destination, msg in self.gateway.handle(
            list(messages), Instant(self.now_us, self.wall_ms)
        ):
            if isinstance(destination, ClientConnection):
                assert isinstance(msg, bytes)
                self.frames.append((destination.routing_id, msg))
                self.responses += [
                    ClientResponse(destination.routing_id, *response)
                    for response in parse_outcomes(msg)
                ]
            elif isinstance(msg, LogLine):
                self.log_lines.append(msg)
            elif isinstance(msg, CertificatePresented):
                self.presented.append(msg)
            elif isinstance(msg, CollectStatus):
                needs_status = True
            else:
                assert isinstance(destination, Local)
                assert not isinstance(msg, bytes)
                # As in a real node, decoding checks the type of every field.
                self.actor_messages += decode_batch(encode_batch([msg]))
        if needs_status:
            status = NodeStatus(
                node=ProcessStatus(name="n1"),
                gateway=self.gateway.status(),
                consensus=ConsensusStatus(role="leader", leader="n1", term=1),
            )
            self.handle(StatusCollected(status))

    def set_leader(self, leader: str, term: int = 1) -> None:
        self.handle(LeaderChanged(term, leader, True, (), CURRENT_RELEASE.level))

    def wait(self, us: int) -> None:
        """Advance time, waking the gateway at each of its deadlines."""
        end_us = self.now_us + us
        while self.gateway.deadline <= end_us:
            self.now_us = max(self.now_us + 1, self.gateway.deadline)
            self.handle()
        self.now_us = end_us

    # -- clients ---------------------------------------------------------------------------------
    def send_frame(self, frame: bytes, user: str = "insecure", client: bytes = b"c1") -> None:
        self.handle(FromClient(client, user, frame))

    def send(
        self, *ops: RawOp, user: str = "insecure", client: bytes = b"c1", **header: int
    ) -> int:
        """Send operations in one request, and return its id.

        `header` takes the keyword arguments of `pack_message`, such as `session` and `ttl_ms`.
        """
        self._last_request_id += 1
        self.send_frame(pack_message(self._last_request_id, ops, **header), user, client)
        return self._last_request_id

    def authenticate(self, name: str, role: str, user: str) -> None:
        """Authenticate a connection by presenting a certificate."""
        self.send(("authenticate", f"{name}:{role}:{user}".encode()), user=user)
        assert self.responses.pop().outcome.ok

    # -- assertions --------------------------------------------------------------------------------
    def error(self) -> tuple[str, str]:
        """Assert that the only output is one error, and return its code and `applied`.

        `applied` states whether the failed request took effect.
        """
        assert self.actor_messages == []
        (response,) = self.responses
        self.responses.clear()
        assert not response.outcome.ok
        return response.outcome.code, response.outcome.applied

    def codes(self) -> list[str]:
        """Return the code of each outcome since the last call."""
        codes = [response.outcome.code for response in self.responses]
        self.responses.clear()
        return codes

    def expect_dropped(self) -> str:
        """Assert that a request was dropped silently, and return the counter that recorded it."""
        assert (self.responses, self.actor_messages) == ([], [])
        ((name, count),) = self.counters.as_dict().items()
        assert count == 1
        return name

    def take_actor_message(self) -> Any:
        """Remove and return the only message that was sent to another actor."""
        (msg,) = self.actor_messages
        self.actor_messages.clear()
        assert isinstance(msg, Propose | ReadIndex | Read)
        return msg

    def apply(self, batch: int, code: Code = Code.OK) -> None:
        """Deliver the state machine's response to a batch that has a single operation."""
        response = OK_RESPONSE if code is Code.OK else pack_rejection(code, 5)
        self.handle(Applied(batch, (response,)))


class AutoReadHarness(GatewayHarness):
    """Completes reads immediately.

    The gateway performs a linearizable read before a membership change or a denial, so that its
    access rules are current.
    """

    def handle(self, *messages: Any) -> None:
        super().handle(*messages)
        if self.actor_messages and isinstance(self.actor_messages[-1], ReadIndex):
            self.handle(ReadIndexResponse(self.actor_messages.pop().batch, 1))
        elif self.actor_messages and isinstance(self.actor_messages[-1], Read):
            self.handle(ReadResponse(self.actor_messages.pop().batch, (0,), (OK_RESPONSE,), 1))
