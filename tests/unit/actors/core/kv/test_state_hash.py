"""Reading a replica's state hash at a log index, and comparing the hashes of several nodes.

A request for index 0 returns the latest hash.
"""

import pytest

from dkv._errors import Code
from dkv._protocol.results import HashResult
from dkv_actors.core.kv.state import MAX_RECENT_HASHES
from dkv_actors.core.messages.entries import EntryKind
from dkv_cli.exit_codes import Exit, exit_code_for
from dkv_services.admin.monitoring.state_hashes import (
    NodeHash,
    compare_with_majority,
    require_agreement,
)
from dkv_services.tool_errors import ToolError
from tests.support.actors.replica import OpResponse, Replica


def request_hash(replica: Replica, index: int = 0) -> OpResponse:
    return replica.read("hash", index=index)


def hash_at(replica: Replica, index: int) -> int:
    return HashResult(*request_hash(replica, index).result).hash


def test_equal_logs_give_equal_hashes_at_every_index() -> None:
    first = Replica()
    second = Replica()
    for n in range(5):
        first.put(b"k%d" % n, b"v")
        second.put(b"k%d" % n, b"v")
    first.put(b"later", b"v")
    hashes = [hash_at(first, index) for index in range(1, 6)]
    assert hashes == [hash_at(second, index) for index in range(1, 6)]
    assert len(set(hashes)) == 5
    assert request_hash(second).result == (5, hashes[-1])


def test_different_value_changes_the_hash_from_its_entry_on() -> None:
    first = Replica()
    second = Replica()
    first.put(b"a", b"v")
    second.put(b"a", b"v")
    first.put(b"k", b"right")
    second.put(b"k", b"wrong")
    first.execute("delete", key=b"k")
    second.execute("delete", key=b"k")
    matches = [hash_at(first, n) == hash_at(second, n) for n in (1, 2, 3)]
    assert matches == [True, False, False]


def test_future_and_evicted_indexes_are_rejected() -> None:
    replica = Replica()
    replica.put(b"k", b"v")
    assert request_hash(replica, 2).code is Code.FUTURE_REVISION
    for _ in range(MAX_RECENT_HASHES):
        replica.apply_entry(EntryKind.NOOP)
    assert request_hash(replica, 1).code is Code.COMPACTED
    assert request_hash(replica, 2).code is Code.OK


def test_restarted_replica_has_hashes_from_its_last_commit_on() -> None:
    replica = Replica()
    for _ in range(3):
        replica.put(b"k", b"v")
    # This is a commit to disk, not a Raft commit.
    replica.state.commit()
    restarted_replica = replica.restart()
    restarted_replica.put(b"k", b"v")
    assert request_hash(restarted_replica, 3).result == request_hash(replica, 3).result
    codes = [request_hash(restarted_replica, index).code for index in (2, 4, 5)]
    assert codes == [Code.COMPACTED, Code.OK, Code.FUTURE_REVISION]


def build_node_hashes(*hashes: str | None) -> list[NodeHash]:
    """Return one result per node. None stands for an unreachable node."""
    return [NodeHash(f"n{n}", "", state_hash=state_hash) for n, state_hash in enumerate(hashes, 1)]


@pytest.mark.parametrize(
    ("hashes", "expected"),
    [
        (("a", "a", "a"), ["equal", "equal", "equal"]),
        (("a", "b", "a"), ["equal", "differs", "equal"]),
        (("a", None, "b"), ["differs", "unknown", "differs"]),
        (("a", None, "a"), ["equal", "unknown", "equal"]),
        (("a", "b", "c"), ["differs", "differs", "differs"]),
        ((None, None, "a"), ["unknown", "unknown", "equal"]),
        ((None,), ["unknown"]),
    ],
)
def test_majority_decides_which_replica_differs(
    hashes: tuple[str | None, ...], expected: list[str]
) -> None:
    nodes = build_node_hashes(*hashes)
    assert [compare_with_majority(node, nodes) for node in nodes] == expected


@pytest.mark.parametrize(
    ("hashes", "code", "message"),
    [
        (("a", "b", "a"), Exit.UNHEALTHY, "the data on n2 differs"),
        (("a", None, "b"), Exit.UNHEALTHY, "n1, n3 have different data"),
        (("a", None, "a"), Exit.UNAVAILABLE, "1 of 3 nodes did not return a hash"),
    ],
)
def test_exit_code_distinguishes_divergence_from_unreachable_nodes(
    hashes: tuple[str | None, ...], code: Exit, message: str
) -> None:
    with pytest.raises(ToolError, match=message) as raised:
        require_agreement(build_node_hashes(*hashes))
    assert exit_code_for(raised.value) == code
