"""At any point of a round of purging, a replica knows which versions it still has."""

from itertools import islice
from random import Random
from typing import Any
from unittest.mock import patch

import pytest

from dkv._limits import SECOND
from dkv_actors.core.kv.compaction import compact
from dkv_actors.core.kv.version import Version
from dkv_actors.core.limits import TOMBSTONE_KEY_WEIGHT
from dkv_actors.state_machine.watches import Watches
from dkv_services.backup.download import SnapshotDownload
from tests.simulation.scenarios.backup_client import connect, single_node
from tests.support.actors.replica import Replica, create_bootstrapped_replica
from tests.support.protocol.outcome import Outcome
from tests.support.protocol.requests import event_keys, poll
from tests.support.seeds import seeds


def _write_or_compact(replica: Replica, rng: Random) -> None:
    key = b"k" * rng.randint(1, 6)
    match rng.choice(["put"] * 10 + ["delete"] * 4 + ["delete_range", "compact"]):
        case "put":
            replica.put(key, bytes(rng.randrange(9)))
        case "delete":
            replica.execute("delete", key=key)
        case "delete_range":
            replica.execute("delete_range", start=key)
        case "compact":
            replica.execute("compact", keep=rng.randrange(3))


def _stored_history(replica: Replica) -> list[Version]:
    """Return the superseded versions and the tombstones in the store."""
    versions = [version for _id, (version, _checksum) in sorted(replica.disk.versions.items())]
    latest = {version.key: version for version in versions}
    return [each for each in versions if each.value is None or each is not latest[each.key]]


def _history_size(version: Version) -> int:
    if version.value is None:
        return TOMBSTONE_KEY_WEIGHT * len(version.key)
    return len(version.key) + len(version.value)


@patch("dkv_actors.core.kv.usage._BLOCK_ENTRIES", 4)
def progress_is_exact_after_every_step(seed: int) -> None:
    """Writes, compactions and restarts interrupt the rounds."""
    rng = Random(seed)
    replica = create_bootstrapped_replica()
    steps = compact(replica.state)
    written: dict[int, Version] = {}
    for _ in range(300):
        if rng.random() < 0.6:
            _write_or_compact(replica, rng)
            written |= {each: version for each, (version, _) in replica.disk.versions.items()}
        elif rng.random() < 0.1:
            replica.state.commit()
            replica = replica.restart()
            steps = compact(replica.state, drops_per_step=2)
        elif next(steps, None) is None:
            steps = compact(replica.state, drops_per_step=2)
        state = replica.state
        stored = replica.disk.versions
        assert max(written.keys() - stored.keys(), default=0) <= state.purged_id
        for version in written.values():
            if version.version != 1:
                assert version.id > state.purged_id or version.previous_id not in stored
                assert version.id <= state.purge_round.through_id or version.previous_id in stored
        # The tombstones that are kept for watches count as purged.
        counted = [
            v for v in _stored_history(replica) if v.value is not None or v.id > state.purged_id
        ]
        usage = state.keys.usage
        assert usage.unpurged_versions == len(counted)
        assert usage.unpurged_bytes == sum(map(_history_size, counted))
    replica.put(b"last", b"")
    replica.execute("compact")
    sum(steps)
    replica.run_compaction()
    assert _stored_history(replica) == []
    assert len(replica.state.key_index) == len(replica.disk.versions)


@pytest.mark.parametrize("seed", seeds(6))
def test_progress_is_exact_after_every_step(seed: int) -> None:
    progress_is_exact_after_every_step(seed)


def _watch_during_round(seed: int, deletions: int, **arguments: Any) -> Outcome:
    """Return a poll's outcome if its events are compacted and partly purged before its turn.

    The round deletes a value of `a`, which is not watched, then the value that the second event
    replaced, and then that event's own version.
    """
    world = single_node(seed)
    a, j, k = [("put", key, b"") for key in (b"a", b"j", b"k")]
    world.call_many("n1", a, k, a)
    request = poll(world, "n1", start=b"j", revision=5, wait_ms=5_000, **arguments)
    SnapshotDownload(connect(world))  # The node pauses purging, so that the test can run its steps.
    world.run(SECOND)
    steps = islice(filter(None, compact(world.nodes["n1"].state, drops_per_step=1)), deletions)
    sync_step = Watches._sync_step

    def purge_first(*args: Any) -> None:
        sum(steps)
        sync_step(*args)

    with patch.object(Watches, "_sync_step", purge_first):
        world.call_many("n1", j, k, k, ("compact",))
        return world.wait_for_outcome(request)


def watch_continues_until_it_lacks_a_version(seed: int) -> None:
    keys = [b"j", b"k", b"k"]
    assert event_keys(_watch_during_round(seed, 1, prev_kv=True)) == keys
    assert _watch_during_round(seed, 2, prev_kv=True).code == "compacted"
    assert event_keys(_watch_during_round(seed, 2, prev_kv=True, only="deletes")) == []
    assert event_keys(_watch_during_round(seed, 2)) == keys
    assert _watch_during_round(seed, 3).code == "compacted"


def test_watch_continues_until_it_lacks_a_version() -> None:
    watch_continues_until_it_lacks_a_version(1)
