"""Tests that the node authorizes the users of the etcd API.

The etcd API server is a privileged client of its node. It authenticates etcd users and forwards
their requests with the user's name, but the node decides what each user may do.

`world` is a simulated cluster that runs in virtual time.

The source calls that server the etcd port. The operation `access_user` creates or updates a user,
or removes the user if no role is given. A `serial` is the time at which a password or certificate
was issued, and `access_revoke` revokes all of a user's credentials up to that serial.
"""

from typing import Any

import pytest

from dkv.kv.access import access_from_dict
from dkv.limits import INT_MAX
from dkv.messages.address import Local
from dkv.messages.messages import FromClient
from dkv.packing import pack
from dkv.protocol.frames import PROTOCOL_VERSION
from dkv.protocol.ops import operation
from dkv.protocol.schema import RawOp
from dkv_actors.gateway.principal import ETCD_PORT_PRINCIPAL, Principal
from tests.simulation.scenarios.secured_world import ROOT, SecuredWorld, parse_certificate
from tests.support.outcome import Outcome
from tests.support.results import parse_list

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
        self.change_access("access_user", name="pg", role="writer")
        self.wait(200_000)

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
        # The gateway is the actor that serves a node's clients.
        self.deliver(
            node or self.initial_leader, Local.GATEWAY, FromClient(sender.encode(), sender, frame)
        )
        return self._last_request_id

    def set_password(self, password_hash: str) -> bytes:
        """Set the password of the user "pg", and return the password's id."""
        self.change_access("access_user", name="pg", role="writer", password=password_hash)
        return (
            access_from_dict(self.call_as(ROOT, self.initial_leader, "access").result)
            .users["pg"]
            .password_id
        )

    def call_as_user(self, user: str, op: RawOp, **extra_fields: Any) -> Outcome:
        return self.wait_for_outcome(self.submit_as_user(user, op, **extra_fields))


def _verify(text: bytes, user: str, wall_s: int) -> Principal:
    return ETCD_PORT_PRINCIPAL if user == ETCD_SERVER else parse_certificate(text, user, wall_s)


def test_user_is_recorded_as_author_and_limited_by_role_and_grants() -> None:
    world = EtcdUserWorld()
    world.change_access("access_grant", name="pg", prefix=b"pg/", write=True)
    assert world.call_as_user("pg", PUT).ok
    assert world.call_as_user("pg", GET).item.author == "pg"
    # `access_require` is an admin operation that sets whether every client needs a grant.
    for op in (("put", b"other", b""), ("get", b"other"), ("compact",), ("access_require", False)):
        assert world.call_as_user("pg", op).code == "denied"
    assert world.call_as_user("unknown", GET).code == "denied"


def test_admin_cannot_impersonate_user() -> None:
    assert EtcdUserWorld().call_as_user("pg", GET, sender=ROOT).code == "denied"


@pytest.mark.parametrize("op", [PUT, GET])
@pytest.mark.parametrize(
    ("change", "values"),
    [
        ("access_user", {}),
        ("access_user", {"role": "reader"}),
        ("access_revoke", {"serial": 5, "until": INT_MAX}),
    ],
    ids=["removed", "another role", "revoked"],
)
def test_user_change_is_enforced_on_lagging_node(
    op: RawOp, change: str, values: dict[str, Any]
) -> None:
    world = EtcdUserWorld()
    world.pause_apply()
    world.change_access(change, name="pg", **values)
    request_id = world.submit_as_user("pg", op, world.follower)
    world.wait(100_000)
    world.resume_apply()
    assert world.wait_for_outcome(request_id).code == "denied"


@pytest.mark.parametrize("is_recreated", [False, True])
def test_old_password_is_denied_on_lagging_node(is_recreated: bool) -> None:
    world = EtcdUserWorld()
    old_password_id = world.set_password("old")
    world.wait(200_000)
    world.pause_apply()
    if is_recreated:
        world.change_access("access_user", name="pg")
    new_password_id = world.set_password("old" if is_recreated else "new")
    watch = operation("watch", start=b"a", end=b"b", revision=1, wait_ms=4_000)
    request_ids = [
        world.submit_as_user("pg", op, world.follower, password_id=old_password_id)
        for op in (PUT, GET, watch)
    ]
    world.wait(100_000)
    world.resume_apply()
    assert [world.wait_for_outcome(request_id).code for request_id in request_ids] == ["denied"] * 3
    assert world.call_as_user("pg", PUT, password_id=new_password_id).ok
    # No password id means that the user logged in with a certificate.
    assert world.call_as_user("pg", PUT).ok


def test_token_key_requires_etcd_server_and_current_password() -> None:
    """A token key is the public key that verifies a user's auth tokens."""
    world = EtcdUserWorld()
    fields = {"name": "pg", "password_id": world.set_password("old"), "public_key": bytes(32)}
    assert world.call_as(ROOT, world.initial_leader, "access_token_key", **fields).code == "denied"
    assert world.call_as(ETCD_SERVER, world.initial_leader, "access_token_key", **fields).ok
    world.set_password("new")
    assert (
        world.call_as(ETCD_SERVER, world.initial_leader, "access_token_key", **fields).code
        == "condition_failed"
    )
    assert "token_keys" not in world.call_as(ROOT, world.initial_leader, "access").result


def test_begin_moves_empty_store_to_revision_one_without_creating_key() -> None:
    """An empty etcd is at revision 1, whereas an empty dkv is at revision 0."""
    world = EtcdUserWorld()
    assert [
        world.call_as(ETCD_SERVER, world.initial_leader, "begin").revision for _ in range(2)
    ] == [1, 1]
    assert not parse_list(world.call_as(ETCD_SERVER, world.initial_leader, "list")).items
    assert world.call_as_user("pg", PUT).result == 2
