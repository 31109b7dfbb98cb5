"""Transactions in a cluster. docs/decisions/data-model.md lists the attacks by their numbers."""

import pytest

from dkv.errors import Code
from dkv.limits import KIB, SECOND
from dkv.protocol.ops import operation
from dkv.protocol.schema import RawOp
from tests.support.next_release import NEXT
from tests.support.replica import create_bootstrapped_replica
from tests.support.requests import execute_op, execute_writes, leased_put, txn
from tests.support.simulator.world import World

PUT = ("put", b"k", b"v")


def test_attack_01_nothing_new_is_applied_before_all_members_know_it() -> None:
    world = World(1)
    for name in ("n1", "n2"):
        world.install(name, NEXT)
    world.serve()
    new_operation = ("put_new", b"new", b"v")
    new_argument = ("delete", b"k", None, 1)
    assert "until every member" in execute_op(world, "n1", new_operation).error["words"]
    place = {"session": world.open_session("n1"), "first": 1, "lowest": 1}
    in_the_log = world.call_many("n1", PUT, new_operation, new_argument, **place)
    assert [each.code for each in in_the_log] == ["ok", "unsupported", "unsupported"]
    world.reinstall("n3", NEXT)
    world.run(3 * SECOND)
    assert execute_op(world, "n1", new_operation).ok


def test_attack_02_what_replicas_compare_has_no_sentences() -> None:
    """The golden logs of tests/storage/golden hold the limits and results."""
    replica = create_bootstrapped_replica()
    wrong = ("txn", b"junk"), txn(PUT, PUT), txn(("fly",)), ("revoke", 9), txn(*[PUT] * 129)
    answers = replica.request(*wrong, session=replica.session(), first=1)
    assert len({answer.code for answer in answers} - {Code.OK}) == len(wrong)
    assert {answer.message for answer in answers} == {""}


def test_attack_08_deleted_keys_count_against_no_limit() -> None:
    swept = create_bootstrapped_replica()
    unswept = create_bootstrapped_replica()
    for replica in (swept, unswept):
        replica.request(*[("put", b"%04d" % number, b"") for number in range(4_200)])
        assert replica.request(txn(("delete_range",)))[0].code is Code.TXN_TOO_LARGE
        replica.request(("delete_range", b"", b"0104"), ("put", b"4000", b""), ("compact",))
    assert swept.run_compaction()
    for replica in (swept, unswept):
        assert replica.request(txn(("delete_range",)))[0].result[1] == (4_096,)
    assert swept.state.state_hash == unswept.state.state_hash


@pytest.mark.parametrize(
    "ops",
    [
        (("put", b"q%016x-001" % 2, b""), operation("put", key=b"q", value=b"", stamp=True)),
        (("put", b"b/k", b""), ("copy", b"a/", b"b/")),
        (("copy", b"a/", b"b/"), ("put", b"a/new", b"")),
        (("copy", b"a/", b"b/"), txn(("delete", b"b/k"))),
    ],
)
def test_attack_09_no_key_gets_two_versions_in_one_revision(ops: tuple[RawOp, ...]) -> None:
    replica = create_bootstrapped_replica()
    replica.put(b"a/k", b"v")
    assert replica.request(txn(*ops))[0][:2] == (Code.INVALID, 1)


def test_attack_10_no_key_gets_a_lease_that_the_transaction_revokes() -> None:
    replica = create_bootstrapped_replica()
    revoke = ("revoke", 7)
    replica.request(("grant", 7, 9_000), leased_put(b"a/k", 7))
    move = ("copy", b"a/", b"b/", True)
    put = leased_put(b"k", 7)
    answers = replica.request(txn(put, revoke), txn(revoke, put), txn(move, revoke))
    assert [answer.code for answer in answers] == [Code.INVALID] * 3


def test_attack_11_a_read_of_a_compacted_revision_is_refused_by_all_replicas() -> None:
    swept = create_bootstrapped_replica()
    unswept = create_bootstrapped_replica()
    for replica in (swept, unswept):
        replica.request(PUT, PUT, ("compact",))
    assert swept.run_compaction()
    for replica in (swept, unswept):
        assert replica.request(txn(PUT, ("get", b"k", None, 1)))[0][:2] == (Code.COMPACTED, 2)


def test_attack_23_a_retry_reads_the_same_or_says_that_it_cannot() -> None:
    world = World(2)
    world.serve()
    place = {"session": world.open_session("n1"), "first": 1, "lowest": 1}
    op = txn(("get", b"n"), ("add", b"n"), ("get", b"n"))
    first = execute_op(world, "n1", op, **place)
    assert (first.result[1][0], first.result[1][2][0]) == (None, b"1")
    assert execute_op(world, "n2", ("add", b"n")).result == 2
    assert execute_op(world, "n2", op, **place) == first
    assert world.call("n2", "compact").ok
    dropped = execute_op(world, "n3", op, **place)
    assert (dropped.code, dropped.applied) == ("answer_dropped", "yes")
    assert world.get("n3", b"n").item.value == b"2"


def test_attack_26_all_reads_of_a_transaction_share_one_megabyte() -> None:
    world = World(3, ["n1"])
    world.serve()
    execute_writes(world, "n1", [("put", b"%d" % number, bytes(100 * KIB)) for number in range(8)])
    *pages, _put, found = execute_op(
        world, "n1", txn(*[("list",)] * 126, PUT, ("get", b"k"))
    ).result[1]
    assert (sum(count for _items, count, _token in pages), found[0]) == (11, b"v")
    assert world.call("n1", "list", token=pages[-1][2]).result[1] == 8  # still before the put
    assert execute_op(world, "n1", ("read", txn(*[("get", b"1")] * 12)[1])).code == "txn_too_large"


@pytest.mark.parametrize(
    "op",
    [("copy", b"a", b"b"), txn(("get", b"k")), txn(txn(when=(("count", "=", 0, b"", b""),)))],
)
def test_a_write_that_can_be_large_is_alone_in_its_request(op: RawOp) -> None:
    world = World(4, ["n1"])
    world.serve()
    place = {"session": world.open_session("n1"), "first": 1, "lowest": 1}
    assert "must be alone" in world.call_many("n1", op, op, **place)[0].error["words"]
    assert [each.ok for each in world.call_many("n1", op, op)] == [True, True]


def test_on_a_low_disk_a_transaction_may_delete_and_a_lease_is_renewed() -> None:
    world = World(5, ["n1"])
    world.serve()
    assert execute_op(world, "n1", ("grant", 7, 60_000)).ok
    world.nodes["n1"].disk.pressure = 1
    world.run(5 * SECOND)
    told = world.call_many("n1", txn(txn(PUT)), txn(("delete", b"k")), ("renew", 7))
    assert [each.code for each in told] == ["disk_low", "ok", "ok"]


def test_a_reader_cannot_write_by_a_read() -> None:
    assert (
        create_bootstrapped_replica().read("read", body=txn(txn(PUT))[1]).code is Code.BAD_REQUEST
    )


def test_tail_shows_no_value_of_a_transaction() -> None:
    world = World(6, ["n1"])
    world.serve()
    execute_op(
        world,
        "n1",
        txn(("put", b"a", b"secret"), ("add", b"b", 77), when=(("version", "=", 0, b"c"),)),
    )
    execute_op(world, "n1", ("add", b"b"))
    items = world.call("n1", "tail", after=1, prefix=b"b").result["items"]
    told = [row[:5] for item in items for row in item["commands"]]
    assert told == [("txn", b"b", "insecure", 1, 6), ("add", b"b", "insecure", 2, 0)]
