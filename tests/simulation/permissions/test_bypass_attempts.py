"""Ways around rights that other stores had, and the places of the same kind in dkv.

`web` may write `web/` and read `config/`. `bank` may write `secret/` and `web/shared/`.
"""

from typing import Any

import msgpack
import pytest

from dkv.limits import KIB, MAX_SUB_REVISIONS, MS, SECOND
from dkv.protocol.cursor import read_cursor
from dkv.protocol.ops import operation
from dkv.protocol.schema import RawOp
from tests.simulation.permissions.authenticated_world import ROOT, AuthenticatedWorld
from tests.simulation.permissions.request_generator import FAR_FUTURE_S
from tests.support.model.permissions import Identity
from tests.support.outcome import Outcome
from tests.support.requests import event_keys, leased_put, txn

WEB = Identity("web")
BANK = Identity("bank")
ANYBODY = Identity("anybody")
SECRET = b"secret/password"
VALUE = b"hunter2"
# leases
WEBS = 11
BANKS = 22
OWN = {"start": b"web/", "end": b"web0"}
REVOKE_WEB = ("access_revoke", WEB.name, WEB.serial, FAR_FUTURE_S)


@pytest.fixture
def world() -> AuthenticatedWorld:
    return arranged(AuthenticatedWorld(1, ("n1",)))


def arranged(world: AuthenticatedWorld) -> AuthenticatedWorld:
    """The secret has the revisions 1 and 2, and a lease. Web's keys have 3 to 5."""
    world.serve()
    world.arrange(("access_grant", "web", b"web/", True), ("access_grant", "web", b"config/"))
    world.arrange(*[("access_grant", "bank", x, True) for x in (b"secret/", b"web/shared/")])
    world.arrange(("grant", BANKS, 600_000), ("put", SECRET, b"old"), who=BANK)
    world.arrange(("put", SECRET, VALUE, None, BANKS), who=BANK)
    world.arrange(("grant", WEBS, 600_000), who=WEB)
    world.arrange(*[("put", key, b"v") for key in (b"web/a", b"web/a", b"web/b")], who=WEB)
    return world


def refused(
    world: AuthenticatedWorld, op: RawOp, who: Identity = WEB, code: str = "denied"
) -> Outcome:
    """Check that an operation is refused, tells no secret value, and changes no key."""
    before = len(world.all_versions)
    told = world.do(who, op)
    assert (told.code, told.result, len(world.all_versions)) == (code, None, before)
    assert VALUE.decode() not in str(told)
    return told


def leases(world: AuthenticatedWorld, who: Identity, lease: int = 0) -> dict[int, Any]:
    return {row[0]: row[5] for row in world.do(who, ("leases", lease)).result[0]}


def waiting(world: AuthenticatedWorld, node: str = "n1") -> int:
    poll = operation("watch", **OWN, revision=100, wait_ms=60_000)
    number = world.send_as(WEB, node, poll, ttl_ms=61_000)
    world.run(100 * MS)
    assert world.get_outcome(number) is None
    return number


# -- what others had -------------------------------------------------------------------------------
@pytest.mark.parametrize("who", [WEB, ANYBODY], ids=["restricted", "unrestricted"])
def test_a_leases_time_left_tells_no_keys_to_others(
    world: AuthenticatedWorld, who: Identity
) -> None:
    keys = SECRET, b"web/shared/k"
    world.arrange(leased_put(keys[1], BANKS), who=BANK)
    assert leases(world, who, BANKS) == {BANKS: ()}
    assert leases(world, BANK, BANKS) == leases(world, ROOT, BANKS) == {BANKS: keys}


@pytest.mark.parametrize("who", [WEB, ANYBODY], ids=["restricted", "unrestricted"])
def test_only_the_owner_ends_or_renews_a_lease(world: AuthenticatedWorld, who: Identity) -> None:
    for op in (("revoke", BANKS), txn(("revoke", BANKS)), ("renew", BANKS)):
        refused(world, op, who)
    assert world.do(BANK, ("revoke", BANKS)).result == 1


def test_a_key_that_is_attached_to_a_lease_does_not_block_its_owner(
    world: AuthenticatedWorld,
) -> None:
    refused(world, leased_put(b"web/a", BANKS))
    world.arrange(leased_put(b"web/a", BANKS))
    assert world.do(BANK, ("renew", BANKS)).result == 600_000
    assert world.do(BANK, ("revoke", BANKS)).result == 2


@pytest.mark.parametrize("inner", [("put", SECRET, b"v"), ("get", SECRET)], ids=["put", "get"])
def test_a_transaction_inside_a_transaction_is_checked(
    world: AuthenticatedWorld, inner: RawOp
) -> None:
    refused(world, txn(txn(txn(inner))))
    refused(world, txn(("put", b"web/a", b"v"), otherwise=[txn(otherwise=[inner])]))


def test_a_put_in_a_transaction_tells_no_previous_value(world: AuthenticatedWorld) -> None:
    put = ("put", b"web/a", b"v")
    guess = ("value", "=", VALUE, SECRET)
    refused(world, txn(("get", SECRET), put))
    refused(world, txn(put, when=[guess]))
    refused(world, txn(when=[guess], name="read"))
    refused(world, txn(("add", SECRET, 0)))


def test_a_put_in_a_transaction_attaches_no_foreign_lease(world: AuthenticatedWorld) -> None:
    refused(world, txn(leased_put(b"web/a", BANKS)))
    world.arrange(txn(leased_put(b"web/a", WEBS)), who=WEB)


@pytest.mark.parametrize("revision", [0, 1], ids=["from now", "from the past"])
def test_a_watch_from_a_permitted_key_to_the_end_is_refused(
    world: AuthenticatedWorld, revision: int
) -> None:
    for start, end in ((b"config/", b""), (b"web/a", None), (b"config/", b"web0")):
        refused(world, operation("watch", start=start, end=end, revision=revision))
    world.arrange(operation("watch", **OWN, revision=revision), who=WEB)


def test_every_way_into_every_node_looks_at_the_revocations() -> None:
    world = arranged(AuthenticatedWorld(1))
    polls = [waiting(world, node) for node in world.names]
    world.arrange(REVOKE_WEB)
    assert [world.wait_for_outcome(poll, SECOND).code for poll in polls] == ["denied"] * 3
    ops: list[RawOp] = [("get", b"web/a"), ("get", b"web/a", True), ("put", b"web/a", b"v")]
    ops += [operation("list", **OWN), ("renew", WEBS), ("open_session",), ("leases",), ("access",)]
    for node in world.names:
        assert {world.do(WEB, op, node).code for op in ops} == {"denied"}
    world.arrange(("get", b"web/a"), who=WEB._replace(serial=2, key_name="new"))


def test_a_revoked_key_is_of_no_use_with_a_renewed_certificate(world: AuthenticatedWorld) -> None:
    world.arrange((*REVOKE_WEB, WEB.key))
    refused(world, ("get", b"web/a"), WEB._replace(serial=2))
    refused(world, ("put", b"k", b"v"), Identity("other", "admin", 2, key_name=WEB.name))


def test_a_waiting_watch_ends_with_its_grant(world: AuthenticatedWorld) -> None:
    poll = waiting(world)
    world.arrange(("access_remove", "web", b"web/", True))
    assert world.wait_for_outcome(poll, 100 * MS).code == "denied"


def test_the_last_grant_leaves_nothing_behind(world: AuthenticatedWorld) -> None:
    world.arrange(("access_remove", "web", b"web/", True), ("access_remove", "web", b"config/"))
    refused(world, ("get", SECRET))


# -- places of the same kind -----------------------------------------------------------------------
def test_history_needs_the_key(world: AuthenticatedWorld) -> None:
    refused(world, ("history", SECRET))


def test_reads_as_of_a_revision_obey_the_grants_of_today(world: AuthenticatedWorld) -> None:
    """`dkvctl diff` consists of such reads."""
    world.arrange(("access_remove", "web", b"web/", True))
    for op in (operation("get", key=b"web/a", revision=3), operation("list", **OWN, revision=3)):
        refused(world, op)
        refused(world, txn(op, name="read"))


def test_space_counts_only_a_permitted_prefix(world: AuthenticatedWorld) -> None:
    for prefix in (None, b"secret/", b"web"):
        refused(world, ("space", prefix))
    assert [row[:2] for row in world.do(WEB, ("space", b"web/")).result[0]] == [(b"web/", 2)]


def test_a_hash_is_not_for_restricted_names(world: AuthenticatedWorld) -> None:
    refused(world, ("hash",))


def test_the_list_of_leases_has_only_own_leases_and_readable_keys(
    world: AuthenticatedWorld,
) -> None:
    world.arrange(
        *[leased_put(b"secret/%d" % n, WEBS) for n in range(4)], leased_put(b"web/a", WEBS)
    )
    assert leases(world, WEB) == {WEBS: (b"web/a",)}
    assert leases(world, ANYBODY) == {WEBS: (), BANKS: ()}


def test_the_token_of_a_leases_keys_names_no_hidden_key(world: AuthenticatedWorld) -> None:
    keys = [b"config/%03d" % n + bytes(4 * KIB - 10) for n in range(257)]  # more than a page
    for first in range(0, len(keys), 100):
        world.arrange(txn(*[leased_put(key, WEBS) for key in keys[first : first + 100]]))
    assert world.do(WEB, ("leases", WEBS)).result[1].startswith(b"config/")
    world.arrange(("access_remove", "web", b"config/"))
    assert world.do(WEB, ("leases", WEBS)).result[1] == b""


@pytest.mark.parametrize("key", [SECRET, b"a"], ids=["after the range", "before the range"])
def test_a_changed_page_token_stays_in_its_range(world: AuthenticatedWorld, key: bytes) -> None:
    token = world.do(WEB, operation("list", **OWN, limit=1)).result[2]
    revision, _key, *rest = msgpack.unpackb(token)
    forged = msgpack.packb((revision, key, *rest))
    page = operation("list", start=b"config/", end=b"config0", token=forged)
    refused(world, page, code="bad_request")
    refused(world, operation("list", **OWN, token=forged), code="bad_request")


def test_a_token_of_another_keys_history_is_refused(world: AuthenticatedWorld) -> None:
    token = world.do(BANK, ("history", SECRET, 1)).result[1]
    refused(world, ("history", b"web/a", 1, token), code="bad_request")


def test_a_changed_cursor_tells_only_the_range_of_its_poll(world: AuthenticatedWorld) -> None:
    cursor = world.do(BANK, ("watch", b"secret/", b"secret0")).result[1]
    forged = read_cursor(cursor)._replace(version_id=MAX_SUB_REVISIONS - 1).pack()
    told = world.do(WEB, operation("watch", **OWN, cursor=forged, previous=True))
    assert event_keys(told) == [b"web/a", b"web/a", b"web/b"]
    refused(world, operation("watch", start=b"secret/", end=b"secret0", cursor=forged))


def test_a_copy_needs_its_source(world: AuthenticatedWorld) -> None:
    refused(world, ("copy", b"secret/", b"web/loot/"))


def test_a_copy_needs_its_whole_target(world: AuthenticatedWorld) -> None:
    for source, target in ((b"web/", b"secret/"), (b"web/", b"config/"), (b"config/", b"web")):
        refused(world, ("copy", source, target))


def test_a_move_must_be_allowed_to_write_its_source(world: AuthenticatedWorld) -> None:
    world.arrange(("put", b"config/db", b"v"))
    refused(world, ("copy", b"config/", b"web/config/", True))
    assert world.do(WEB, ("copy", b"config/", b"web/config/")).result == 1


def test_a_move_takes_no_foreign_lease_along(world: AuthenticatedWorld) -> None:
    world.arrange(leased_put(b"web/shared/k", BANKS), who=BANK)
    refused(world, ("copy", b"web/shared/", b"web/mine/", True))
    world.arrange(("copy", b"web/shared/", b"web/mine/"), who=WEB)
    assert world.do(WEB, ("get", b"web/mine/k")).item.lease == 0


def test_a_stamp_does_not_lengthen_a_key_into_or_out_of_a_grant(world: AuthenticatedWorld) -> None:
    world.arrange(("access_grant", "web", b"queue/0", True))  # a stamp begins with 0
    refused(world, operation("put", key=b"queue/", value=b"v", stamp=True))
    world.arrange(operation("put", key=b"web/", value=b"v", stamp=True), who=WEB)
    assert world.do(WEB, operation("list", **OWN)).result[1] == 3


@pytest.mark.parametrize("name", ["txn", "read"])
def test_a_count_of_a_prefix_needs_the_whole_prefix(world: AuthenticatedWorld, name: str) -> None:
    for keys in ((b"secret/", b"secret0"), (b"config/", b"web0"), (b"web/", b"")):
        refused(world, txn(("get", b"web/a"), when=[("count", ">", 0, *keys)], name=name))


def test_a_refusal_tells_no_revision_and_not_whether_the_key_exists(
    world: AuthenticatedWorld,
) -> None:
    ops = [("put", SECRET, b"v", 99), ("delete", SECRET, 99), txn(("delete", SECRET, 99))]
    errors = [refused(world, op).error for op in ops]
    assert not any("key_revision" in (error or ()) for error in errors)
    world.arrange(("delete", SECRET))
    assert [refused(world, op).error for op in ops] == errors


def executed(world: AuthenticatedWorld, op: RawOp) -> dict[str, Any]:
    """Let web execute a write in a session. Returns the header of its retry."""
    header = {"session": world.do(WEB, ("open_session",)).result[0], "first": 1, "lowest": 1}
    assert world.do(WEB, op, **header).ok
    return header


def test_a_retry_does_not_read_what_its_sender_may_no_longer_read(
    world: AuthenticatedWorld,
) -> None:
    op = txn(("put", b"web/c", b"v"), ("get", b"web/a"))
    header = executed(world, op)
    world.arrange(("access_remove", "web"))
    told = world.do(WEB, op, **header)
    assert (told.code, told.applied, told.result) == ("answer_dropped", "yes", None)


def test_a_remembered_answer_is_not_for_another_name(world: AuthenticatedWorld) -> None:
    op = ("add", b"web/n", 7)
    header = executed(world, op)
    assert world.do(ANYBODY, op, **header).code == "denied"
    world.arrange(("access_remove", "web"))
    assert world.do(WEB, op, **header).result == 7  # it did happen


def test_a_remembered_answer_is_not_for_a_revoked_key(world: AuthenticatedWorld) -> None:
    op = ("add", b"web/n", 7)
    header = executed(world, op)
    revocation = world.send_as(ROOT, "n1", REVOKE_WEB)
    retry = world.send_as(WEB, "n1", op, **header)  # the gateway does not know of it yet
    assert (world.wait_for_outcome(revocation).code, world.wait_for_outcome(retry).code) == (
        "ok",
        "denied",
    )
