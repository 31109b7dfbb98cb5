"""The node decides what the users of its etcd port may do."""

from typing import Any

import pytest

from dkv.kv.access import access_from_dict
from dkv.limits import INT_MAX
from dkv.messages.address import Local
from dkv.messages.messages import FromClient
from dkv.packing import pack
from dkv.protocol.frames import PROTOCOL_VERSION
from dkv.protocol.schema import RawOp
from dkv_actors.gateway.principal import ETCD_PORT, Principal
from tests.simulation.scenarios.secured_world import ROOT, SecuredWorld, parse_certificate
from tests.support.outcome import Outcome

PORT = "port"
PUT = ("put", b"pg/a", b"1")
GET = ("get", b"pg/a")


class WithPort(SecuredWorld):
    def __init__(self) -> None:
        super().__init__(_verify)
        for name in self.names:
            assert self.present(PORT, name).ok
        self.change("access_user", name="pg", role="writer")
        self.wait(200_000)

    def send_for(
        self,
        user: str,
        op: RawOp,
        node: str = "",
        by: str = PORT,
        serial: int = 5,
        password_id: bytes = b"",
    ) -> int:
        self._last_request_id += 1
        frame = pack(
            (
                PROTOCOL_VERSION,
                self._last_request_id,
                0,
                0,
                0,
                5_000,
                (op,),
                user,
                serial,
                password_id,
            )
        )
        self.deliver(node or self.first, Local.GATEWAY, FromClient(by.encode(), by, frame))
        return self._last_request_id

    def set_password(self, hashed: str) -> bytes:
        """Give pg a password, and return its id."""
        self.change("access_user", name="pg", role="writer", password=hashed)
        return access_from_dict(self.do(ROOT, self.first, "access").result).users["pg"].password_id

    def do_for(self, user: str, op: RawOp, **more: Any) -> Outcome:
        return self.wait_for_outcome(self.send_for(user, op, **more))


def _verify(text: bytes, user: str, wall_s: int) -> Principal:
    return ETCD_PORT if user == PORT else parse_certificate(text, user, wall_s)


def test_a_user_is_the_author_and_has_its_role_and_the_grants_of_its_name() -> None:
    world = WithPort()
    world.change("access_grant", name="pg", prefix=b"pg/", write=True)
    assert world.do_for("pg", PUT).ok
    assert world.do_for("pg", GET).result[4] == "pg"
    for op in (("put", b"other", b""), ("get", b"other"), ("compact",), ("access_require", False)):
        assert world.do_for("pg", op).code == "denied"
    assert world.do_for("unknown", GET).code == "denied"


def test_not_even_an_admin_can_act_for_a_user() -> None:
    assert WithPort().do_for("pg", GET, by=ROOT).code == "denied"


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
def test_a_change_of_a_user_holds_at_a_gateway_that_has_not_heard_of_it(
    op: RawOp, change: str, values: dict[str, Any]
) -> None:
    world = WithPort()
    world.lag()
    world.change(change, name="pg", **values)
    asked = world.send_for("pg", op, world.follower)
    world.wait(100_000)
    world.catch_up()
    assert world.wait_for_outcome(asked).code == "denied"


@pytest.mark.parametrize("is_recreated", [False, True])
def test_an_old_password_is_denied_behind_a_gateway_that_lags(is_recreated: bool) -> None:
    world = WithPort()
    old = world.set_password("old")
    world.wait(200_000)
    world.lag()
    if is_recreated:
        world.change("access_user", name="pg")
    new = world.set_password("old" if is_recreated else "new")
    watch = ("watch", b"a", b"b", 1, b"", 4_000)
    asked = [world.send_for("pg", op, world.follower, password_id=old) for op in (PUT, GET, watch)]
    world.wait(100_000)
    world.catch_up()
    assert [world.wait_for_outcome(each).code for each in asked] == ["denied"] * 3
    assert world.do_for("pg", PUT, password_id=new).ok
    assert world.do_for("pg", PUT).ok  # with a certificate


def test_only_the_port_stores_a_token_key_and_only_for_the_current_password() -> None:
    world = WithPort()
    fields = {"name": "pg", "password_id": world.set_password("old"), "public_key": bytes(32)}
    assert world.do(ROOT, world.first, "access_token_key", **fields).code == "denied"
    assert world.do(PORT, world.first, "access_token_key", **fields).ok
    world.set_password("new")
    assert world.do(PORT, world.first, "access_token_key", **fields).code == "condition_failed"
    assert "token_keys" not in world.do(ROOT, world.first, "access").result


def test_begin_raises_only_the_revision_of_an_empty_store_and_makes_no_key() -> None:
    world = WithPort()
    assert [world.do(PORT, world.first, "begin").revision for _ in range(2)] == [1, 1]
    assert not world.do(PORT, world.first, "list").result[0]
    assert world.do_for("pg", PUT).result == 2
