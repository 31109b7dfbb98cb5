"""State hashes: which ones a replica remembers, how they are requested and compared."""

import pytest

from dkv.errors import Code
from dkv.kv.state import MAX_RECENT_HASHES
from dkv.monitoring.state_hashes import NodeHash, compare_with_majority, require_agreement
from dkv.tool_errors import ToolError
from dkv_cli.exit_codes import Exit, exit_code_for
from tests.support.replica import OpResponse, Replica


def ask(replica: Replica, index: int = 0) -> OpResponse:
    return replica.read("hash", index=index)


def test_replicas_with_the_same_entries_have_the_same_hash_at_each() -> None:
    one = Replica()
    other = Replica()
    for n in range(5):
        one.put(b"k%d" % n, b"v")
        other.put(b"k%d" % n, b"v")
    one.put(b"later", b"v")
    hashes = [ask(one, index).result[1] for index in range(1, 6)]
    assert hashes == [ask(other, index).result[1] for index in range(1, 6)]
    assert len(set(hashes)) == 5
    assert ask(other).result == (5, hashes[-1])


def test_a_different_value_changes_the_hash_from_its_entry_on() -> None:
    one = Replica()
    other = Replica()
    one.put(b"a", b"v")
    other.put(b"a", b"v")
    one.put(b"k", b"right")
    other.put(b"k", b"wrong")
    one.execute("delete", key=b"k")
    other.execute("delete", key=b"k")
    same = [ask(one, n).result[1] == ask(other, n).result[1] for n in (1, 2, 3)]
    assert same == [True, False, False]


def test_hashes_of_future_and_forgotten_entries_are_refused() -> None:
    replica = Replica()
    replica.put(b"k", b"v")
    assert ask(replica, 2).code is Code.FUTURE_REVISION
    for _ in range(MAX_RECENT_HASHES):
        replica.apply_entry(1)
    assert ask(replica, 1).code is Code.COMPACTED
    assert ask(replica, 2).code is Code.OK


def test_a_replica_knows_the_hash_of_the_entry_it_starts_from() -> None:
    replica = Replica()
    for _ in range(3):
        replica.put(b"k", b"v")
    replica.state.commit()
    again = replica.restart()
    again.put(b"k", b"v")
    assert ask(again, 3).result == ask(replica, 3).result
    codes = [ask(again, index).code for index in (2, 4, 5)]
    assert codes == [Code.COMPACTED, Code.OK, Code.FUTURE_REVISION]


def rows(*hashes: str | None) -> list[NodeHash]:
    return [NodeHash(f"n{n}", "", state_hash=h) for n, h in enumerate(hashes, 1)]


@pytest.mark.parametrize(
    ("hashes", "verdicts"),
    [
        (("a", "a", "a"), "equal equal equal"),
        (("a", "b", "a"), "equal differs equal"),
        (("a", None, "b"), "differs, not asked, differs"),
        (("a", None, "a"), "equal, not asked, equal"),
        (("a", "b", "c"), "differs differs differs"),
        ((None, None, "a"), "not asked, not asked, equal"),
        ((None,), "not asked,"),
    ],
)
def test_the_majority_decides_which_replica_differs(
    hashes: tuple[str | None, ...], verdicts: str
) -> None:
    expected = verdicts.split(", ") if "," in verdicts else verdicts.split()
    nodes = rows(*hashes)
    assert [compare_with_majority(node, nodes) for node in nodes] == [
        e.strip(",") for e in expected
    ]


@pytest.mark.parametrize(
    ("hashes", "code", "words"),
    [
        (("a", "b", "a"), Exit.UNHEALTHY, "the state of n2 differs"),
        (("a", None, "b"), Exit.UNHEALTHY, "the states of n1, n3 differ"),
        (("a", None, "a"), Exit.UNAVAILABLE, "1 of 3 nodes could not be asked"),
    ],
)
def test_the_exit_code_of_a_comparison_names_the_problem(
    hashes: tuple[str | None, ...], code: Exit, words: str
) -> None:
    with pytest.raises(ToolError, match=words) as ended:
        require_agreement(rows(*hashes))
    assert exit_code_for(ended.value) == code
