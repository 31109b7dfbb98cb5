"""Compaction: which revisions stay readable, what is deleted and in which order.

No answer depends on how far a replica has come with the deletion.
"""

from pathlib import Path
from random import Random

import msgpack
import pytest

from dkv.errors import Code
from dkv.kv.compaction import compact
from dkv.kv.state import State
from dkv.limits import ClusterLimits
from dkv.protocol.ops import operation
from dkv.protocol.schema import RawOp
from dkv_actors.storage.state_db import SqliteStateStore
from tests.support.replica import Replica


def rows(replica: Replica) -> dict[int, bytes]:
    """Revision → key, of the versions that are kept."""
    return {v.revision: v.key for _row, (v, _check) in sorted(replica.disk.versions.items())}


def written(*script: str) -> Replica:
    """A replica after this script.

    Each word is a key to put, or to delete if a dash precedes it.
    """
    replica = Replica()
    for word in script:
        key = word.strip("-").encode()
        if word[0] == "-":
            replica.execute("delete", key=key)
        else:
            replica.put(key, b"%d" % (replica.state.revision + 1))
    return replica


@pytest.mark.parametrize(
    ("script", "revision", "kept"),
    [
        ("a a a b", 4, [3, 4]),
        ("a a a b", 2, [2, 3, 4]),
        ("a a a b", 1, [1, 2, 3, 4]),
        ("a -a b", 3, [3]),
        ("a -a b", 2, [2, 3]),  # a watch may begin at the tombstone
        ("a -a b", 1, [1, 2, 3]),
        ("a -a a", 2, [2, 3]),
        ("a -a a", 3, [3]),
        ("a b a b -a -b c", 6, [6, 7]),
        ("a b a b -a -b c", 5, [4, 5, 6, 7]),
    ],
)
def test_superseded_versions_and_deletions_are_removed(
    script: str, revision: int, kept: list[int]
) -> None:
    replica = written(*script.split())
    listed = replica.read("list").result
    assert replica.execute("compact", revision=revision).result == (revision,)
    replica.run_compaction()
    assert [*rows(replica)] == kept
    assert known_keys(replica) == sorted({*rows(replica).values()})
    assert replica.read("list").result == listed
    replica.state.commit()
    assert replica.restart().read("list").result == listed


def test_compaction_never_goes_back_nor_beyond_the_newest_revision() -> None:
    replica = written("a", "a", "a")
    assert replica.execute("compact", revision=4).code is Code.FUTURE_REVISION
    assert replica.execute("compact", revision=3, keep=1).code is Code.INVALID
    assert replica.execute("compact", keep=1).result == (2,)
    assert replica.execute("compact", revision=1).result == (2,)
    assert replica.execute("compact", keep=1_000).result == (2,)
    assert replica.execute("compact").result == (3,)


@pytest.mark.parametrize("seed", range(40))
def test_replicas_at_any_progress_of_compaction_have_the_same_state_hash(seed: int) -> None:
    """One replica deletes at once, one now and then, one never; each restarts at random."""
    dice = Random(seed)
    replicas = [Replica() for _ in range(3)]
    eagerness = (1.0, 0.2, 0.0)
    for _ in range(120):
        command = _draw(dice, replicas[0].state.revision)
        for number, chance in enumerate(eagerness):
            replicas[number].request(command)
            steps = compact(replicas[number].state)
            while dice.random() < chance and next(steps, None) is not None:
                pass
            replicas[number].state.commit()
            if dice.random() < 0.1:
                replicas[number] = replicas[number].restart()
        assert len({r.state.state_hash for r in replicas}) == 1
        assert len({tuple(_page(r)) for r in replicas}) == 1
    for replica in replicas:
        replica.run_compaction()
        assert replica.state.id_sum == sum(replica.disk.versions)
    assert len({(r.state.id_sum, *rows(r), *known_keys(r)) for r in replicas}) == 1


def known_keys(replica: Replica) -> list[bytes]:
    keys = replica.state.keys
    return sorted([*keys.live.iter_from(b""), *keys.deleted.iter_from(b"")])


def _draw(dice: Random, revision: int) -> RawOp:
    key = b"%d" % dice.randint(0, 5)
    pick = dice.random()
    if pick < 0.5:
        return operation("put", key=key, value=dice.randbytes(3))
    if pick < 0.8:
        return operation("delete", key=key)
    if pick < 0.85:
        return operation("delete_range", start=b"", limit=3)
    return operation("compact", keep=dice.randint(0, 10))


def _page(replica: Replica) -> list[bytes]:
    return [bytes(item[0]) for item in replica.read("list").result[0]]


@pytest.mark.parametrize("steps", range(1, 6))
def test_a_crash_during_compaction_brings_no_deleted_key_back(steps: int) -> None:
    """The rest of the work is done after the restart."""
    replica = written(*["a", "b", "-a", "c", "-b", "a", "-a", "c"] * 10)
    replica.execute("compact")
    compaction = compact(replica.state)
    for _ in range(steps):
        next(compaction)
    assert replica.state.purged_id == 0  # the work is not finished
    replica.state.commit()
    again = replica.restart()
    assert _page(again) == [b"c"]
    again.run_compaction()
    assert [*rows(again).values()] == [b"c"]
    again.state.commit()
    assert _page(again.restart()) == [b"c"]


def test_a_list_as_of_the_compacted_revision_is_complete() -> None:
    """Its keys are found by walking back over the versions written since."""
    replica = written("a", "-a", "b", "c", "-c", "d")
    token = msgpack.packb((6, b""))
    for word in ("a", "b", "c", "-d", "d", "-b"):
        key = word.strip("-").encode()
        replica.execute("delete", key=key) if word[0] == "-" else replica.put(key, b"new")
    replica.execute("compact", revision=6)
    replica.run_compaction()
    page = replica.read("list", token=token)
    assert (page.code, page.revision) == (Code.OK, 6)
    assert [item[0] for item in page.result[0]] == [b"b", b"d"]
    assert replica.read("list", token=msgpack.packb((5, b""))).code is Code.COMPACTED


def test_compaction_is_done_in_small_steps() -> None:
    replica = written(*["a"] * 2_000)
    replica.execute("compact")
    steps = list(compact(replica.state))
    assert sum(steps) == 1_999
    assert max(steps) <= 16


def test_sqlite_reuses_deleted_space_and_returns_it_when_idle(tmp_path: Path) -> None:
    table = SqliteStateStore(tmp_path / "state.db", 7)
    state = State(table, ClusterLimits())
    replica = Replica()
    replica.state = state

    def fill(rounds: int) -> None:
        for _ in range(rounds):
            for number in range(200):
                replica.put(b"k%03d" % number, bytes([number]) * 1_000)
        state.commit()
        replica.execute("compact")
        replica.run_compaction()
        state.commit()
        table.poll_commit(wait=True)

    fill(10)
    first = table.sizes()
    assert first["free_bytes"] > 3 * first["live_bytes"]
    fill(8)
    again = table.sizes()
    assert again["live_bytes"] + again["free_bytes"] <= 1.2 * sum(list(first.values())[1:])
    assert replica.read("list", keys_only=True).result[1] == 200
    state.commit()
    table.poll_commit(wait=True)
    # its thread waits for a commit, and is not idle yet
    writer = table._writer
    times = 0
    while writer._vacuum():
        times += 1
    writer._maybe_checkpoint(0)
    assert times > 0
    left = table.sizes()
    assert left["free_bytes"] <= (left["free_bytes"] + left["live_bytes"]) / 4 + 256 * 4_096
    assert table._db.execute("PRAGMA integrity_check").fetchone() == ("ok",)
    table.close()
    assert (tmp_path / "state.db").stat().st_size < 1_000_000
