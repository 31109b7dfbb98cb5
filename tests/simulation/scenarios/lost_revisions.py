"""A property: after any series of restores, no client continues from a lost revision.

The model is two lists: every revision that any cluster has shown to a client, and those that the
current cluster has inherited or written. Each run restores one backup twice, a backup of a restored
cluster, and an older backup after a newer one.
"""

from random import Random
from typing import NamedTuple

from dkv.limits import SECOND
from dkv.protocol.ops import operation
from tests.simulation.scenarios.backups import SALT, restore_node, take_backup
from tests.support.requests import execute_op, poll, txn
from tests.support.simulator.world import World


class Backup(NamedTuple):
    data: bytes
    history: list[int]


def restore_cluster(world: World, data: bytes, salt: bytes = SALT) -> int:
    """Replace the cluster by a restored one, and return the revision at which that begins."""
    for name in world.names:
        restore_node(world, name, data, salt)
    world.reset_history()
    world.serve()
    revisions = {world.get(name, b"k").revision for name in world.names}
    assert len(revisions) == 1, f"the members begin at different revisions: {revisions}"
    return revisions.pop()


def write(world: World, count: int) -> list[int]:
    """Put a key `count` times, and return the revisions."""
    return [world.put("n1", b"k", b"v").revision for _ in range(count)]


def check_refused(world: World, node: str, seen: int) -> None:
    """Check that a client which has seen this revision is told to start again."""
    outcomes = {
        "watch": world.call(node, "watch", revision=seen + 1),
        "get": world.call(node, "get", key=b"k", revision=seen),
        "list": world.call(node, "list", revision=seen),
        "txn": execute_op(world, node, txn(("put", b"x", b""), operation("list", revision=seen))),
    }
    for name, outcome in outcomes.items():
        assert outcome.code == "compacted", f"{name} at lost revision {seen}: {outcome.code}"


def watched_revisions(world: World, node: str, start: int, previous: bool = False) -> list[int]:
    """Return the revisions of the first events of a watch, which must be accepted."""
    outcome = world.wait_for_outcome(poll(world, node, revision=start, previous=previous))
    assert outcome.ok, f"a watch from revision {start} is refused: {outcome.error}"
    return [event[2] for event in outcome.result[0]]


def check_lost_revisions(seed: int) -> None:
    rng = Random(f"lost revisions {seed}")
    world = World(seed, ("n1", "n2", "n3") if seed % 2 else ("n1",), traced=False)
    world.serve()
    history = write(world, rng.randrange(3))
    backups = [Backup(take_backup(world, lambda _: "n1"), history)]
    seen = history + write(world, 2)
    for choice in (0, 0, 2, 3, 1, rng.randrange(6)):
        backup = backups[choice]
        for member in world.nodes.values():
            member.wall_offset_ms += 60_000 + rng.randrange(5_000)  # the clocks drift apart
        start = restore_cluster(world, backup.data)
        assert start > max(seen), f"revision {start} does not exceed {max(seen)}"
        written = write(world, rng.randint(1, 3))
        history = [*backup.history, start, *written]
        node = rng.choice(world.names)
        if rng.random() < 0.5:
            world.run(rng.randrange(2 * SECOND))  # `state.db` may or may not have OPENED
            world.restart(node)
            world.run_until(world.is_serving)
        assert world.get(node, b"k").ok
        for revision in seen:
            if revision in history:
                assert world.call(node, "list", revision=revision).ok
            else:
                check_refused(world, node, revision)
        for first in (max(backup.history, default=0) + 1, start, start + 1):
            assert watched_revisions(world, node, first) == written
        backups.append(Backup(take_backup(world, lambda _: "n1"), history))
        seen += [start, *written, *write(world, rng.randrange(2))]
