"""The parts of a backup show one revision, despite writes and whichever node answers."""

import io
from pathlib import Path
from typing import Any

import pytest

from dkv.backup.file_format import parse_header, save_backup
from dkv.errors import Code
from dkv.kv.incarnation import Incarnation
from dkv.kv.state import State
from dkv.kv.store import Store
from dkv.kv.version import Version, id_at, version_bytes
from dkv.limits import INT_MAX, KIB, ClusterLimits
from dkv_actors.storage.state_db import SqliteStateStore
from tests.support.replica import Replica

CLUSTER = b"c" * 16


class SqliteReplica(Replica):
    """A replica whose versions are in SQLite, in chunks of another size than in memory."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self.state = State(SqliteStateStore(directory / "state.db", 1), ClusterLimits())


def fill(replica: Replica, first: int, last: int, size: int = 40) -> None:
    replica.state.incarnation = Incarnation(CLUSTER)
    for number in range(first, last):
        replica.cluster_time_ms += 1
        replica.put(b"%d" % (number % 700), bytes(size))
        if number % 50 == 0:
            replica.execute(
                "delete_range", start=b"%d" % (number % 7), end=b"%d" % (number % 7 + 1)
            )


def begun(of: dict[str, Any]) -> dict[str, Any]:
    return {k: of[k] for k in ("cluster", "index", "revision", "compacted")}


def test_a_backup_shows_the_revision_at_which_it_began(tmp_path: Path) -> None:
    """Between its parts come writes and commits.

    Every second part comes from another replica, whose chunks are cut differently.
    """
    mine = SqliteReplica(tmp_path)
    other = Replica()
    for replica in (mine, other):
        fill(replica, 0, 20_000)
    mine.state.commit()
    versions, after, first = mine.read("snapshot").result
    of = begun(first)
    found = list(versions)
    parts = 1
    expected = other.state.store.scan(0, through=2**62)
    while len(expected) < first["revision"]:
        expected += other.state.store.scan(expected[-1].id, through=2**62)
    while versions:
        for replica in (mine, other):
            fill(replica, parts * 10, parts * 10 + 30)
        replica = (mine, other)[parts % 2]
        versions, after, none = replica.read("snapshot", **of, after=after).result
        assert none is None
        found += versions
        parts += 1
    assert parts > 5
    assert after == 0
    found = [Version(*fields) for fields in found]
    assert found[:5_000] == expected[:5_000]
    assert found[-1].id // 4096 == of["revision"]
    assert mine.state.revision > of["revision"]
    save_backup(io.BytesIO(), parse_header(first, 0), [found])  # it compares the sums


def test_a_part_is_small_and_writes_nothing(tmp_path: Path) -> None:
    replica = SqliteReplica(tmp_path)
    fill(replica, 0, 3_000, size=1_000)
    table = replica.state.store
    waiting = dict(table._new.versions)  # type: ignore[attr-defined]
    assert waiting
    versions, after, of = replica.read("snapshot").result
    revision = of["revision"]
    sizes = []
    while versions:
        sizes.append(sum(version_bytes(Version(*fields)) for fields in versions))
        versions, after, _of = replica.read("snapshot", revision=revision, after=after).result
    assert max(sizes) < 300 * KIB
    assert len(sizes) > 8
    assert table._new.versions == waiting  # type: ignore[attr-defined]


def test_a_question_to_the_wrong_replica_is_refused() -> None:
    replica = Replica()
    fill(replica, 0, 10)
    of = begun(replica.read("snapshot").result[2])
    assert replica.read("snapshot", **of, after=4096).code is Code.OK
    wrong = replica.read("snapshot", **{**of, "cluster": b"d" * 16})
    assert wrong.code is Code.BAD_REQUEST
    assert "another cluster" in wrong.message
    behind = replica.read("snapshot", **{**of, "index": replica.state.applied_index + 1})
    assert behind.code is Code.FUTURE_REVISION
    beyond = replica.read("snapshot", **{**of, "revision": replica.state.revision + 1})
    assert beyond.code is Code.FUTURE_REVISION


def test_the_largest_possible_numbers_are_harmless(tmp_path: Path) -> None:
    replica = SqliteReplica(tmp_path)
    fill(replica, 1, 10)
    most = {"after": INT_MAX, "index": 0, "compacted": INT_MAX, "cluster": CLUSTER}
    assert replica.read("snapshot", **most, revision=9).result == ((), 0, None)
    assert replica.read("snapshot", **most, revision=INT_MAX).code is Code.FUTURE_REVISION
    assert replica.read("snapshot", index=INT_MAX).code is Code.FUTURE_REVISION
    assert replica.read("snapshot", after=INT_MAX).result[0]  # a new backup begins


def test_a_backup_ends_with_compacted_if_its_versions_were_compacted_meanwhile() -> None:
    replica = Replica()
    fill(replica, 0, 40)
    of = begun(replica.read("snapshot").result[2])
    assert replica.execute("compact", revision=20).code is Code.OK
    for revision in (5, 20, 21):  # nothing is gone yet
        assert replica.read("snapshot", **of, after=id_at(revision, 0)).code is Code.OK
    replica.run_compaction()
    for revision, code in ((5, Code.COMPACTED), (20, Code.COMPACTED), (21, Code.OK)):
        answer = replica.read("snapshot", **of, after=id_at(revision, 0))
        assert answer.code is code, revision
    again = replica.read("snapshot").result[2]
    assert again["compacted"] == 20
    assert replica.read("snapshot", **begun(again), after=id_at(5, 0)).code is Code.OK


def test_an_empty_store_has_one_part() -> None:
    assert Replica().read("snapshot").result[0] == ()


@pytest.mark.parametrize("committed", [True, False])
def test_a_backup_can_continue_after_any_version(tmp_path: Path, committed: bool) -> None:
    """Also in the middle of a chunk, and among versions that are not written yet."""
    replica = SqliteReplica(tmp_path)
    fill(replica, 0, 300)
    if committed:
        replica.state.commit()
    store: Store = replica.state.store
    rows = [version.id for version in store.scan(0, through=2**62)]
    assert rows == sorted(set(rows))
    assert len(rows) > 300
    for place in range(0, len(rows), 7):
        end = min(place + 90, len(rows) - 1)
        found = store.scan(rows[place], through=rows[end])
        assert [version.id for version in found] == rows[place + 1 : end + 1]
        assert [version.id for version in store.scan(rows[place] - 1, through=rows[place])] == [
            rows[place]
        ]


def test_a_file_made_of_parts_is_accepted() -> None:
    replica = Replica()
    parts = []
    fill(replica, 0, 2_000)
    versions, after, of = replica.read("snapshot").result
    while versions:
        parts.append([Version(*fields) for fields in versions])
        versions, after, _of = replica.read("snapshot", **begun(of), after=after).result
    found = save_backup(io.BytesIO(), parse_header(of, 5), parts)
    assert found.keys == replica.read("list", count_only=True).result[1]
    assert found.header.state_hash == replica.state.state_hash
