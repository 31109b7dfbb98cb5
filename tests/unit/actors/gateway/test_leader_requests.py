"""Requests for the leader at a gateway: rights, retries, and what an answer means."""

from typing import Any

import msgpack
import pytest

from dkv.cluster.admin_requests import AdminRequest, read_request
from dkv.errors import Code
from dkv.messages.messages import (
    AdminCall,
    AdminResponse,
    MemberAddress,
    PeerList,
    Propose,
    Read,
    ReadIndex,
    ReadIndexResponse,
    ReadResponse,
    Refused,
)
from dkv.protocol.errors import InvalidRequestError
from dkv.protocol.ops import OPERATIONS, operation
from dkv.protocol.schema import RawOp, Role
from dkv_actors.gateway.principal import Principal
from tests.support.gateway_harness import OK_RESPONSE, TTL_US, GatewayHarness

LEAD = [op for op, row in OPERATIONS.items() if row.route == "lead"]
REMOVE = ("member_remove", "n2")
LIST = ("member_list",)


def verify(text: bytes, user: str, _wall_s: int) -> Principal:
    """Read a certificate, which is `name:role:key` here.

    A node's principal is a guest that is a node.
    """
    name, role, key = text.decode().split(":")
    assert key == user
    if role == "node":
        return Principal(name, Role.GUEST, 2**40, True, b"curve", text)
    return Principal(name, Role[role.upper()], 2**40)


class Confirming(GatewayHarness):
    """The reads that confirm an admin's requests are answered at once."""

    def handle(self, *letters: Any) -> None:
        super().handle(*letters)
        if self.actor_messages and isinstance(self.actor_messages[-1], ReadIndex):
            self.handle(ReadIndexResponse(self.actor_messages.pop().batch, 1))
        elif self.actor_messages and isinstance(self.actor_messages[-1], Read):
            self.handle(ReadResponse(self.actor_messages.pop().batch, (0,), (OK_RESPONSE,), 1))


def front(role: str, name: str = "n4") -> GatewayHarness:
    """A secured gateway, to which a client of this role has presented itself with the key `k`."""
    made = Confirming(secure=True)
    made.admission._verify = verify
    made.present(name, role, "k")
    return made


def ask(made: GatewayHarness, op: RawOp) -> AdminCall:
    made.send(op, user="k")
    (msg,) = made.actor_messages
    made.actor_messages.clear()
    assert isinstance(msg, AdminCall)
    return msg


def question(made: GatewayHarness, op: RawOp) -> AdminRequest:
    return read_request(ask(made, op).request)


def told(made: GatewayHarness, batch: int, code: Code, answer: Any, applied: str = "no") -> None:
    made.handle(AdminResponse(batch, code, msgpack.packb(answer), applied))


# -- rights --------------------------------------------------------------------------------------
@pytest.mark.parametrize("op", LEAD)
@pytest.mark.parametrize("role", ["reader", "writer", "admin", "node"])
def test_readers_may_look_admins_change_and_nodes_join(op: str, role: str) -> None:
    made = front(role)
    values = {a.name: {str: "n4", int: 7}[a.type] for a in OPERATIONS[op].arguments if a.required}
    made.send(operation(op, **values), user="k")
    allowed = {"member_list": ("reader", "writer", "admin"), "join": ("node", "admin")}
    if role in allowed.get(op, ("admin",)):
        assert [type(msg) for msg in made.actor_messages] == [AdminCall]
    else:
        assert made.error() == ("denied", "no")


@pytest.mark.parametrize(
    "op",
    [
        ("put", b"k", b"v"),
        ("get", b"k"),
        ("status",),
        ("members",),
        ("open_session",),
        ("join", "n5", 7),
    ],
)
def test_a_nodes_certificate_allows_nothing_but_joining_under_its_own_name(op: RawOp) -> None:
    made = front("node")
    made.send(op, user="k")
    assert "only" in made.responses[0].outcome.error["words"]  # type: ignore[index]
    assert made.error() == ("denied", "no")


@pytest.mark.parametrize(("role", "given"), [("node", True), ("admin", True), ("writer", False)])
def test_the_address_book_is_for_nodes_and_admins(role: str, given: bool) -> None:
    made = front(role)
    members = (MemberAddress("n1", "h:1", b"K1", "h:2"), MemberAddress("n9", "h:9", b"K9", ""))
    made.handle(PeerList(members, ("n9",)))
    made.send(("introduce",), user="k")
    if not given:
        assert made.error() == ("denied", "no")
        return
    (told_,) = made.responses
    found = told_.outcome.result
    assert (found["authority"], found["names"]) == (b"authority", ("n1", "n2", "n3"))
    assert found["limits"] == made.limits._asdict()
    assert found["members"] == (
        {"name": "n1", "peer_address": "h:1", "client_address": "h:2", "key": b"K1"},
    )


# -- what the leader is asked ---------------------------------------------------------------------
def test_a_node_joins_with_the_key_and_certificate_of_its_connection() -> None:
    asked = question(front("node"), operation("join", name="n4", disk=7, peer_address="h:1"))
    assert (asked.op, asked.principal, asked.key) == ("join", "n4", b"curve")
    assert asked.certificate == b"n4:node:k"
    where = {"peer_address": "h:1", "client_address": ""}
    assert asked.fields == {"name": "n4", "disk": 7, "level": 1, **where}


def test_an_update_carries_the_key_of_the_certificate_that_it_names() -> None:
    made = front("admin", "ann")
    asked = question(made, operation("member_update", name="n2", certificate=b"text"))
    assert (asked.principal, asked.key, asked.certificate) == ("ann", b"n2", b"text")


def test_a_damaged_certificate_is_refused_before_the_leader_is_asked() -> None:
    made = front("admin")

    def refuse(_text: bytes, name: str, _wall_s: int) -> bytes:
        raise InvalidRequestError(Code.CERTIFICATE_REFUSED, f"not {name}'s")

    made.gateway._leader_requests._read_key = refuse
    made.send(operation("member_update", name="n2", certificate=b"text"), user="k")
    assert made.error() == ("certificate_refused", "no")


@pytest.mark.parametrize("op", ["member_add", "member_update", "join"])
@pytest.mark.parametrize("field", ["peer_address", "client_address"])
@pytest.mark.parametrize(
    "address", ["nonsense", "h:0", "h:65536", ":1", "a b:1", "::1:5", "$HOST:1", "ü:1", "-h:1"]
)
def test_an_address_that_members_cannot_read_is_never_proposed(
    op: str, field: str, address: str
) -> None:
    made = front("admin")
    fields: dict[str, Any] = {"name": "n4", field: address}
    fields |= {"disk": 7} if op == "join" else {}
    made.send(operation(op, **fields), user="k")
    assert made.error() == ("bad_request", "no")


def test_an_address_is_proposed_as_members_write_it() -> None:
    asked = question(front("admin"), operation("member_add", name="n4", peer_address="tcp://h:1"))
    assert asked.fields["peer_address"] == "h:1"


# -- retries, and what an answer means -------------------------------------------------------------
@pytest.mark.parametrize("code", [Code.NO_LEADER, Code.NOT_LEADER, Code.CHANGE_PENDING])
def test_a_passing_refusal_is_retried_until_the_deadline_and_then_means_no(
    code: Code,
) -> None:
    made = front("admin")
    msg = ask(made, REMOVE)
    rounds = 0
    while made.now_us < 2 * TTL_US and not made.responses:
        told(made, msg.batch, code, "not now")
        made.wait(60_000)
        if made.actor_messages:
            (msg,) = made.actor_messages
            made.actor_messages.clear()
            rounds += 1
    assert rounds > 10
    assert "not now" in made.responses[0].outcome.error["words"]  # type: ignore[index]
    assert made.error() == (code.name.lower(), "no")


def test_a_retry_says_how_much_time_is_left() -> None:
    made = front("admin")
    first = ask(made, REMOVE)
    told(made, first.batch, Code.NOT_LEADER, "")
    made.wait(60_000)
    (again,) = made.actor_messages
    assert (first.ttl_ms, again.request) == (5_000, first.request)
    assert 4_900 <= again.ttl_ms < 5_000


def test_a_request_waits_while_no_leader_is_known() -> None:
    made = front("admin")
    told(made, ask(made, REMOVE).batch, Code.NO_LEADER, "")
    made.set_leader("")
    made.wait(1_000_000)
    assert (made.actor_messages, made.responses) == ([], [])
    made.set_leader("n2", 2)
    made.wait(60_000)
    assert [type(msg) for msg in made.actor_messages] == [AdminCall]


@pytest.mark.parametrize(
    ("code", "applied"), [(Code.NO_SUCH_MEMBER, "no"), (Code.QUORUM_AT_RISK, "no")]
)
def test_a_lasting_refusal_is_passed_on_at_once(code: Code, applied: str) -> None:
    made = front("admin")
    told(made, ask(made, REMOVE).batch, code, "words", applied)
    assert "words" in made.responses[0].outcome.error["words"]  # type: ignore[index]
    assert made.error() == (code.name.lower(), applied)
    made.wait(2 * TTL_US)
    assert (made.responses, made.actor_messages) == ([], [])


def test_a_change_that_may_have_been_made_is_not_retried() -> None:
    made = front("admin")
    told(made, ask(made, REMOVE).batch, Code.NOT_LEADER, "", "unknown")
    made.wait(TTL_US)
    assert made.error() == ("not_leader", "unknown")


@pytest.mark.parametrize(("op", "applied"), [(REMOVE, "unknown"), (LIST, "no")])
def test_a_lost_answer_leaves_a_change_unknown_and_a_query_undone(op: RawOp, applied: str) -> None:
    made = front("admin")
    ask(made, op)
    made.wait(2 * TTL_US)
    assert made.error()[1] == applied


def test_an_answer_is_given_once_and_late_ones_are_dropped() -> None:
    made = front("admin")
    msg = ask(made, LIST)
    told(made, msg.batch, Code.OK, {"leader": "n1"}, "yes")
    told(made, msg.batch, Code.OK, {"leader": "n2"}, "yes")
    told(made, 99, Code.OK, {}, "yes")
    (answer,) = made.responses
    assert (answer.outcome.result, answer.outcome.revision) == ({"leader": "n1"}, 0)


@pytest.mark.parametrize("junk", [b"", b"\xc1", b"\x01", b"\x93\x01", b"\xa1x", b"\x90"])
@pytest.mark.parametrize("code", [Code.OK, Code.NO_SUCH_MEMBER, 9_999])
def test_an_unreadable_answer_harms_nothing(junk: bytes, code: int) -> None:
    made = front("admin")
    made.handle(AdminResponse(ask(made, REMOVE).batch, code, junk, "yes"))
    assert made.error()[1] == "unknown"


def test_an_answer_that_names_a_batch_of_writes_changes_nothing() -> None:
    """A member's letter may name any batch. It must not end the writes that wait in that batch."""
    made = GatewayHarness()
    made.send(("put", b"k", b"v"))
    (batch,) = (msg.batch for msg in made.actor_messages if isinstance(msg, Propose))
    told(made, batch, Code.OK, {})
    told(made, batch, Code.BAD_REQUEST, "no")
    told(made, 2**40, Code.OK, {})
    assert made.responses == []


@pytest.mark.parametrize("op", [("put", b"k", b"v"), LIST])
def test_a_read_index_for_another_kind_of_batch_starts_no_read(op: RawOp) -> None:
    made = GatewayHarness()
    made.send(op)
    made.handle(ReadIndexResponse(made.actor_messages.pop().batch, 1))
    assert made.actor_messages == []
    made.wait(2 * TTL_US)
    assert len(made.responses) == 1


@pytest.mark.parametrize("op", [("put", b"k", b"v"), ("get", b"k")])
@pytest.mark.parametrize("code", [Code.OK, 9_999])
def test_a_refusal_without_a_known_error_means_no_leader(op: RawOp, code: int) -> None:
    made = GatewayHarness()
    made.send(op, ttl_ms=10)
    made.handle(Refused(made.actor_messages[0].batch, code))
    made.wait(TTL_US)
    assert made.codes() == ["no_leader"]


def test_an_answer_that_is_too_deep_to_pass_on_is_unreadable() -> None:
    made = GatewayHarness()
    deep = b"\x81\xa1k" + b"\x91" * 1_022 + b"\x01"
    made.handle(AdminResponse(ask(made, REMOVE).batch, Code.OK, deep, "yes"))
    assert made.error() == ("timeout", "unknown")


def test_only_what_changes_nothing_is_sent_again_to_a_new_leader() -> None:
    made = front("admin")
    ask(made, LIST)
    ask(made, REMOVE)
    made.set_leader("n2", 2)
    assert [
        read_request(x.request).op for x in made.actor_messages if isinstance(x, AdminCall)
    ] == ["member_list"]


def test_a_refusal_that_no_leader_would_send_does_not_end_the_node() -> None:
    made = GatewayHarness()
    made.handle(Refused(ask(made, ("member_list",)).batch, Code.NOT_LEADER))
    made.actor_messages.clear()
    made.wait(100_000)
    assert [type(msg) for msg in made.actor_messages] == [AdminCall]
