"""Helpers for tests of witnessed reads in the simulator."""

from typing import Any

from dkv._limits import MS
from dkv.client import Do
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.world import World

FIVE = ("n1", "n2", "n3", "n4", "n5")
THREE = FIVE[:3]
WARM_UP_READS = 12  # Enough for a client to measure plain reads, and to try its followers.


async def by_get(kv: Any) -> bytes:
    return (await kv.get("k")).value


async def by_list(kv: Any) -> bytes:
    return (await kv.page(start="k", end="l")).items[0].value


async def by_txn(kv: Any) -> bytes:
    return (await kv.txn(then=[Do.get("k")])).results[0].value


READS = (by_get, by_list, by_txn)


def count_witnessed(client: ClientProcess) -> int:
    """Return how many replies the client has accepted because of its witnesses."""
    return client.engine.retries.witnesses.read_count


def count_questions(world: World) -> int:
    """Return how many `witness` operations the running nodes have received."""
    return sum(
        count
        for name in world.running()
        for (op, _outcome), count in world.nodes[name].actors.gateway.stats.counts().items()
        if op == "witness"
    )


def count_unconfirmed(world: World, name: str) -> int:
    """Return how many reads a node has answered without confirming its leadership itself."""
    return world.nodes[name].raft.counters.get("reads_witnessed")


def insist_on_witnesses(client: ClientProcess) -> None:
    """Make a client use witnesses even where they gain nothing."""
    client.engine.retries.witnesses.insist()


def warm_up(world: World, client: ClientProcess) -> None:
    """Let a new client learn who leads, and then read until it knows its witnesses."""
    world.run(50 * MS)
    for _ in range(WARM_UP_READS):
        client.run(client.kv.get("k"))


def ask(world: World, *names: str) -> bytes:
    """Return the concatenated testimonies of these nodes."""
    return b"".join(world.call(name, "witness").result[0] for name in names)


def followers(world: World) -> list[str]:
    return [name for name in world.running() if name != world.leader()]
