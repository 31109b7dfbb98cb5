"""Tests that transactions are deterministic across replicas and stay within their limits."""

import pytest

from dkv._errors import Code
from dkv._limits import KIB, SECOND
from dkv._protocol.ops import operation
from dkv._protocol.results import CommandSummary, TxnResult
from dkv._protocol.schema import RawOp
from dkv_actors.core.messages.messages import DiskPressure
from tests.support.actors.replica import create_bootstrapped_replica
from tests.support.compatibility.next_release import NEXT
from tests.support.protocol.outcome import GetResult
from tests.support.protocol.requests import (
    execute_op,
    execute_writes,
    leased_put,
    session_header,
    txn,
)
from tests.support.protocol.results import parse_list
from tests.support.simulator.world import World

PUT = ("put", b"k", b"v")


def test_new_operations_are_rejected_until_all_members_support_them() -> None:
    world = World(1)
    for name in ("n1", "n2"):
        world.install(name, NEXT)
    world.serve()
    # Only NEXT, a made-up future release, has the operation "put_new".
    new_operation = ("put_new", b"new", b"v")
    new_argument = ("delete", b"k", None, 1)
    assert "start all members" in execute_op(world, "n1", new_operation).error_message
    header = session_header(world.open_session("n1"))
    outcomes = world.call_many("n1", PUT, new_operation, new_argument, **header)
    assert [outcome.code for outcome in outcomes] == ["ok", "unsupported", "unsupported"]
    world.reinstall("n3", NEXT)
    world.run(3 * SECOND)
    assert execute_op(world, "n1", new_operation).ok


def test_replicated_results_contain_no_error_text() -> None:
    """Rewording an error must not change the state hash. Golden tests cover the results."""
    replica = create_bootstrapped_replica()
    invalid_ops = (
        ("txn", b"junk"),
        txn(PUT, PUT),
        txn(("fly",)),
        ("lease_revoke", 9),
        txn(*[PUT] * 4_097),
    )
    responses = replica.request(*invalid_ops, session=replica.session(), first_sequence=1)
    assert len({response.code for response in responses} - {Code.OK}) == len(invalid_ops)
    assert {response.message for response in responses} == {""}


@pytest.mark.ci
def test_deleted_keys_do_not_count_against_txn_limit() -> None:
    # Both replicas compact, but only the first goes on to delete (purge) the compacted versions.
    purged_replica = create_bootstrapped_replica()
    unpurged_replica = create_bootstrapped_replica()
    for replica in (purged_replica, unpurged_replica):
        replica.request(*[("put", b"%04d" % number, b"") for number in range(4_200)])
        assert replica.request(txn(("delete_range",)))[0].code is Code.TXN_TOO_LARGE
        replica.request(("delete_range", b"", b"0104"), ("put", b"4000", b""), ("compact",))
    assert purged_replica.run_compaction()
    for replica in (purged_replica, unpurged_replica):
        (response,) = replica.request(txn(("delete_range",)))
        assert TxnResult.from_wire(response.result).results == [4_096]
    assert purged_replica.state.state_hash == unpurged_replica.state.state_hash


@pytest.mark.parametrize(
    "ops",
    [
        # The suffix is the revision (3) and the write's position in it (1),
        # so both puts write the same key.
        (("put", b"q%016x-001" % 3, b""), operation("put", key=b"q", value=b"", sequential=True)),
        (("put", b"b/k", b""), ("copy", b"a/", b"b/")),
        (("copy", b"a/", b"b/"), ("put", b"a/new", b"")),
        (("copy", b"a/", b"b/"), txn(("delete", b"b/k"))),
    ],
)
def test_txn_cannot_write_a_key_twice(ops: tuple[RawOp, ...]) -> None:
    replica = create_bootstrapped_replica()
    replica.put(b"a/k", b"v")
    (response,) = replica.request(txn(*ops))
    assert (response.code, response.revision) == (Code.INVALID, 2)


def test_txn_cannot_attach_key_to_lease_that_it_revokes() -> None:
    replica = create_bootstrapped_replica()
    revoke = ("lease_revoke", 7)
    replica.request(("lease_grant", 7, 9_000), leased_put(b"a/k", 7))
    move = operation("copy", prefix=b"a/", to=b"b/", move=True)
    put = leased_put(b"k", 7)
    responses = replica.request(txn(put, revoke), txn(revoke, put), txn(move, revoke))
    assert [response.code for response in responses] == [Code.INVALID] * 3


def test_all_replicas_reject_read_of_compacted_revision() -> None:
    purged_replica = create_bootstrapped_replica()
    unpurged_replica = create_bootstrapped_replica()
    for replica in (purged_replica, unpurged_replica):
        replica.request(PUT, PUT, ("compact",))
    assert purged_replica.run_compaction()
    for replica in (purged_replica, unpurged_replica):
        (response,) = replica.request(txn(PUT, operation("get", key=b"k", revision=2)))
        assert (response.code, response.revision) == (Code.COMPACTED, 3)


def test_retried_txn_repeats_its_reads_unless_compacted() -> None:
    world = World(2)
    world.serve()
    header = session_header(world.open_session("n1"))
    # "add" increments a counter and returns its new value.
    op = txn(("get", b"n"), ("add", b"n"), ("get", b"n"))
    first = execute_op(world, "n1", op, **header)
    before_add, _total, after_add = TxnResult(*first.result).results
    assert before_add is None
    assert GetResult(*after_add).value == b"1"
    assert execute_op(world, "n2", ("add", b"n")).result == 2
    assert execute_op(world, "n2", op, **header) == first
    assert world.call("n2", "compact").ok
    late_retry = execute_op(world, "n3", op, **header)
    assert (late_retry.code, late_retry.applied) == ("result_unavailable", "yes")
    assert world.get("n3", b"n").item.value == b"2"


def test_reads_of_txn_share_one_size_limit() -> None:
    world = World(3, ["n1"])
    world.serve()
    execute_writes(world, "n1", [("put", b"%d" % number, bytes(100 * KIB)) for number in range(8)])
    outcome = execute_op(world, "n1", txn(*[("list",)] * 126, PUT, ("get", b"k")))
    *pages, _put, item = TxnResult(*outcome.result).results
    assert sum(count for _items, count, _token in pages) == 11
    assert GetResult(*item).value == b"v"
    # The page token refers to the revision before the transaction's put.
    _items, _count, token = pages[-1]
    assert parse_list(world.call("n1", "list", token=token)).key_count == 8
    assert (
        execute_op(world, "n1", txn(*[("get", b"1")] * 12, name="read_txn")).code == "txn_too_large"
    )


@pytest.mark.parametrize(
    "op",
    [("copy", b"a", b"b"), txn(("get", b"k")), txn(txn(when=(("count", "=", 0, b"", b""),)))],
)
def test_potentially_large_write_must_be_alone_in_session_request(op: RawOp) -> None:
    world = World(4, ["n1"])
    world.serve()
    header = session_header(world.open_session("n1"))
    assert "cannot be batched" in world.call_many("n1", op, op, **header)[0].error_message
    assert [outcome.ok for outcome in world.call_many("n1", op, op)] == [True, True]


def test_low_disk_allows_deleting_txn_and_lease_renewal() -> None:
    world = World(5, ["n1"])
    world.serve()
    assert execute_op(world, "n1", ("lease_grant", 7, 60_000)).ok
    world.nodes["n1"].disk.pressure = DiskPressure.LOW
    world.run(5 * SECOND)
    outcomes = world.call_many("n1", txn(txn(PUT)), txn(("delete", b"k")), ("lease_renew", 7))
    assert [outcome.code for outcome in outcomes] == ["disk_low", "ok", "ok"]


def test_read_only_txn_rejects_nested_write() -> None:
    _name, body = txn(txn(PUT))
    assert create_bootstrapped_replica().read("read_txn", body=body).code is Code.BAD_REQUEST


def test_tail_shows_no_value_of_transaction() -> None:
    world = World(6, ["n1"])
    world.serve()
    execute_op(
        world,
        "n1",
        txn(("put", b"a", b"secret"), ("add", b"b", 77), when=(("version", "=", 0, b"c"),)),
    )
    execute_op(world, "n1", ("add", b"b"))
    items = world.call("n1", "tail", after=1, prefix=b"b").result["items"]
    commands = [CommandSummary(*row) for item in items for row in item["commands"]]
    ranges = (b"a", b"a\0"), (b"b", b"b\0")
    assert commands == [
        CommandSummary("txn", b"b", "insecure", 2, 6, session=0, code="ok", ranges=ranges),
        CommandSummary("add", b"b", "insecure", revision=3, value_bytes=0, session=0, code="ok"),
    ]
