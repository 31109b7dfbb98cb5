"""`tail` and the dashboard's log show the same writes for a prefix: all that overlap it."""

import pytest

from dkv._limits import SECOND
from dkv._protocol.ops import operation
from dkv._protocol.results import EntrySummary
from dkv._protocol.schema import RawOp
from dkv_services.dashboard.log_poller import _describe_entry
from dkv_services.dashboard.recent_log import EntryFilter, EntryView
from tests.support.protocol.requests import take, txn
from tests.support.simulator.world import World

ELSEWHERE = ("put", b"x", b"")


def start_node() -> World:
    world = World(1, ["n1"])
    world.serve()
    return world


def read_log(world: World, after: int, prefix: bytes) -> list[tuple[str, str, str, int]]:
    """Return the operation, key, author and revision of the writes that both views show."""

    def read(prefix: bytes) -> list[EntrySummary]:
        items = world.call("n1", "tail", after=after, prefix=prefix).result["items"]
        return list(map(EntrySummary.from_wire, items))

    writes = [
        (command.op.replace("_", " "), command.key.decode(), command.author, command.revision)
        for entry in read(prefix)
        for command in entry.commands
    ]
    assert writes == [
        (row.op, row.key, row.author, row.revision)
        for entry in read(b"")
        for row in EntryFilter(prefix).select_rows(EntryView(1, 1, 0, _describe_entry(entry)))
    ]
    return writes


@pytest.mark.parametrize(
    ("op", "key"),
    [
        (("copy", b"s/", b"c/p0/"), "c/p0/"),
        (("copy", b"s/", b"c/"), "c/"),
        (("copy", b"c/p0/", b"s/"), None),
        (("copy", b"c/", b"s/", True), "c/"),
        (("copy", b"s/", b"c/p0/a/", True), "c/p0/a/"),
        (("delete_range",), ""),
        (("delete_range", b"c/", b"c0"), "c/"),
        (("delete_range", b"a", b"c/p0/\0"), "a"),
        (("delete_range", b"a", b"c/p0/"), None),
        (("delete_range", b"c/p00"), None),
        (("put", b"c/", b""), None),
        (operation("put", key=b"c/p0/", value=b"", sequential=True), "c/p0/"),
        (operation("put", key=b"c/", value=b"", sequential=True), None),
        (txn(ELSEWHERE, ("delete", b"c/p0/k")), "c/p0/k"),
        (txn(ELSEWHERE, txn(("add", b"c/p0/k"))), "c/p0/k"),
        (txn(ELSEWHERE, txn(("copy", b"s/", b"c/"))), "c/"),
        (txn(ELSEWHERE, ("delete_range", b"", b"d")), ""),
        (txn(take(markers=b"c/")), "c/"),
        (txn(take(prefix=b"c/p0/")), None),
        (txn(ELSEWHERE, ("get", b"c/p0/k"), when=(("version", "=", 0, b"c/p0/k"),)), None),
    ],
)
def test_write_is_shown_if_it_overlaps_the_prefix(op: RawOp, key: str | None) -> None:
    world = start_node()
    assert world.call_many("n1", op)[0].ok
    assert [write[1] for write in read_log(world, 1, b"c/p0/")] == ([] if key is None else [key])


def test_sequential_put_is_shown_under_its_number() -> None:
    world = start_node()
    assert world.call("n1", "put", key=b"q/", value=b"", sequential=True).ok
    assert read_log(world, 1, b"q/0000") == [("put", "q/0", "insecure", 2)]


@pytest.mark.parametrize("revoke", [None, ("lease_revoke", 7), txn(ELSEWHERE, ("lease_revoke", 7))])
def test_keys_of_an_ended_lease_are_shown(revoke: RawOp | None) -> None:
    world = start_node()
    puts = [operation("put", key=key, value=b"", lease=7) for key in (b"a/k", b"c/k")]
    world.call_many("n1", ("lease_grant", 7, 2_000), *puts)
    after = world.nodes["n1"].state.applied_index
    if revoke:
        world.call_many("n1", revoke)
    world.run(4 * SECOND)
    world.put("n1", b"c/later", b"")
    assert read_log(world, after, b"c/") == [
        ("lease delete", "c/k", "insecure" if revoke else "", 4),
        ("put", "c/later", "insecure", 5),
    ]
    assert read_log(world, after, b"b/") == []


def test_detached_keys_are_listed_apart_from_deleted_ones() -> None:
    world = start_node()
    lock = ("lease_grant", 2, 9_000), ("put", b"m/lock", b"", None, 2)
    for op in txn(("put", b"j/1", b""), *lock), txn(take()):
        assert world.call_many("n1", op)[0].ok
    after = world.nodes["n1"].state.applied_index
    assert world.call_many("n1", txn(("lease_revoke", 1), ("lease_revoke", 2)))[0].ok
    writes = [write[:2] for write in read_log(world, after, b"m/")]
    assert writes == [("lease delete", "m/lock"), ("lease detach", "m/1")]
