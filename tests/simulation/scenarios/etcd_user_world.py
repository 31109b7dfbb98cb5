"""A simulated cluster that receives requests on behalf of users of the etcd API."""

from typing import Any

from dkv._packing import pack
from dkv._protocol.access import AccessList
from dkv._protocol.frames import PROTOCOL_VERSION
from dkv._protocol.schema import RawOp
from dkv_actors.core.kv.access import access_from_result, password_id
from dkv_actors.core.messages.address import Local
from dkv_actors.core.messages.messages import FromClient
from dkv_actors.core.principal import ETCD_PORT_PRINCIPAL, Principal
from tests.simulation.scenarios.secured_world import ROOT, SecuredWorld, parse_certificate
from tests.support.protocol.outcome import Outcome

# The fake certificate of the etcd API server. ROOT is the certificate of an ordinary admin.
ETCD_SERVER = "port"
PUT = ("put", b"pg/a", b"1")
GET = ("get", b"pg/a")


class EtcdUserWorld(SecuredWorld):
    """A cluster with a connected etcd API server and the etcd user "pg"."""

    def __init__(self) -> None:
        super().__init__(_verify)
        for name in self.names:
            assert self.authenticate(ETCD_SERVER, name).ok
        self.add_user("pg", "writer")
        self.wait(200_000)

    def add_user(self, name: str, role: str) -> None:
        self.change_access("access_user_add", name=name)
        self.change_access("access_assign", name=name, role=role)

    def submit_as_user(
        self,
        user: str,
        op: RawOp,
        node: str = "",
        sender: str = ETCD_SERVER,
        serial: int = 5,
        password_id: bytes = b"",
    ) -> int:
        """Send an operation on behalf of an etcd user, and return the request id."""
        self._last_request_id += 1
        frame = pack(
            (
                PROTOCOL_VERSION,
                self._last_request_id,
                0,  # Session.
                0,  # First sequence number.
                0,  # Lowest sequence number.
                5_000,  # Timeout in milliseconds.
                (op,),
                user,
                serial,
                password_id,
            )
        )
        self.deliver(
            node or self.initial_leader, Local.GATEWAY, FromClient(sender.encode(), sender, frame)
        )
        return self._last_request_id

    def set_password(self, password_hash: str) -> bytes:
        """Set the password of the user "pg", and return the password's id."""
        self.change_access("access_password", name="pg", password=password_hash)
        rules = AccessList.from_wire(self.call_as(ROOT, self.initial_leader, "access").result)
        return password_id(access_from_result(rules).users["pg"])

    def call_as_user(self, user: str, op: RawOp, **extra_fields: Any) -> Outcome:
        return self.wait_for_outcome(self.submit_as_user(user, op, **extra_fields))


def _verify(text: bytes, user: str, wall_s: int) -> Principal:
    return ETCD_PORT_PRINCIPAL if user == ETCD_SERVER else parse_certificate(text, user, wall_s)
