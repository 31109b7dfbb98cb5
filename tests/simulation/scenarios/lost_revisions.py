"""Checks that no client can continue from a revision that a restore has lost.

The model is two lists: every revision that any cluster has shown to a client, and the revisions
that the current cluster has inherited or written. Each run restores the same backup twice, a backup
of a restored cluster, and an older backup after a newer one.
"""

from random import Random
from typing import NamedTuple

from dkv._limits import SECOND
from dkv._protocol.ops import operation
from tests.support.protocol.requests import execute_op, poll, txn
from tests.support.protocol.results import parse_watch
from tests.support.simulator.backups import RESTORE_ID, restore_world, take_backup
from tests.support.simulator.world import World


class Backup(NamedTuple):
    """The contents of a backup file, and the revisions that it includes."""

    data: bytes
    history: list[int]


def restore_cluster(world: World, data: bytes, restore_id: bytes = RESTORE_ID) -> int:
    """Replace the cluster with a restored cluster, and return its initial revision.

    `restore_id` is mixed into the new cluster's id, so that the id differs from the original.
    """
    restore_world(world, data, restore_id)
    # Make the simulator's invariant checks forget the old cluster.
    world.reset_history()
    world.serve()
    revisions = {world.get(name, b"k").revision for name in world.names}
    assert len(revisions) == 1, f"the members begin at different revisions: {revisions}"
    return revisions.pop()


def write(world: World, count: int) -> list[int]:
    """Put a key `count` times, and return the revisions."""
    return [world.put("n1", b"k", b"v").revision for _ in range(count)]


def check_refused(world: World, node: str, lost_revision: int) -> None:
    """Check that a client that has seen a lost revision gets `compacted`, so that it resyncs."""
    outcomes = {
        "watch": world.call(node, "watch", revision=lost_revision + 1),
        "get": world.call(node, "get", key=b"k", revision=lost_revision),
        "list": world.call(node, "list", revision=lost_revision),
        "txn": execute_op(
            world, node, txn(("put", b"x", b""), operation("list", revision=lost_revision))
        ),
    }
    for name, outcome in outcomes.items():
        assert outcome.code == "compacted", (
            f"{name} at lost revision {lost_revision}: {outcome.code}"
        )


def watched_revisions(world: World, node: str, start: int, prev_kv: bool = False) -> list[int]:
    """Return the revisions of the first events of a watch, which must be accepted."""
    outcome = world.wait_for_outcome(poll(world, node, revision=start, prev_kv=prev_kv))
    assert outcome.ok, f"a watch from revision {start} is refused: {outcome.error}"
    return [event.revision for event in parse_watch(outcome).events]


def check_lost_revisions(seed: int) -> None:
    """Restore a series of backups, and check every revision seen so far after each restore."""
    rng = Random(f"lost revisions {seed}")
    # `traced=False` saves time by not hashing every message.
    world = World(seed, ("n1", "n2", "n3") if seed % 2 else ("n1",), traced=False)
    world.serve()
    history = write(world, rng.randrange(3))
    backups = [Backup(take_backup(world, lambda _: "n1"), history)]
    seen_revisions = history + write(world, 2)
    for backup_index in (0, 0, 2, 3, 1, rng.randrange(6)):
        backup = backups[backup_index]
        for member in world.nodes.values():
            member.wall_offset_ms += 60_000 + rng.randrange(5_000)  # The clocks drift apart.
        start = restore_cluster(world, backup.data)
        assert start > max(seen_revisions), (
            f"revision {start} does not exceed {max(seen_revisions)}"
        )
        new_revisions = write(world, rng.randint(1, 3))
        history = [*backup.history, start, *new_revisions]
        node = rng.choice(world.names)
        if rng.random() < 0.5:
            # Depending on the delay, state.db may or may not have persisted the revision jump.
            world.run(rng.randrange(2 * SECOND))
            world.restart(node)
            world.run_until(world.is_serving)
        assert world.get(node, b"k").ok
        # A node that has just started accepts watches only after its first heartbeat.
        world.run(2 * world.timing.heartbeat_us)
        for revision in seen_revisions:
            if revision in history:
                assert world.call(node, "list", revision=revision).ok
            else:
                check_refused(world, node, revision)
        for first in (max(backup.history, default=0) + 1, start, start + 1):
            assert watched_revisions(world, node, first) == new_revisions
        backups.append(Backup(take_backup(world, lambda _: "n1"), history))
        seen_revisions += [start, *new_revisions, *write(world, rng.randrange(2))]
