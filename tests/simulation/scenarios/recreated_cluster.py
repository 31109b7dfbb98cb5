"""A property: a cluster that is made anew accepts no session, cursor, page token or lease of the
one before it.

Both clusters get the same settings and the same writes, so every number that is only counted comes
out the same in both. The seed chooses their size, the release that founded the first one, whether
both are restored from one file with one salt, and what disturbs the formation of the second one.
"""

from contextlib import ExitStack
from random import Random
from typing import Any

from dkv.client import Do
from dkv.kv.version import last_id_in
from dkv.limits import MAX_KEYS_PER_LEASE, MAX_SPACE_NAMES, MS, SECOND
from dkv.messages.address import Local
from dkv.protocol.cursor import Cursor
from dkv.protocol.ops import operation
from dkv.protocol.schema import RawOp
from dkv.release import CURRENT_RELEASE, FEATURE_LEVEL_3, Release
from tests.simulation.scenarios.backups import restore_node, take_backup
from tests.support.requests import execute_op, execute_writes, leased_put
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.world import World

OLDER = Release(FEATURE_LEVEL_3, "0.4.0")
_LONG_MS = 3_600_000
_DOUBLE_MAX = 2**53  # JavaScript and jq hold integers up to here


def world_of(seed: int, *releases: Release) -> World:
    world = World(seed, [f"n{n}" for n in range(1, len(releases) + 1)], traced=False)
    for name, release in zip(world.names, releases, strict=True):
        world.install(name, release)
    return world


def fill(world: World) -> None:
    """Write so much that each kind of read has a second page."""
    leases = range(1, MAX_KEYS_PER_LEASE // 8 + 2)
    execute_writes(world, "n1", [("grant", lease, _LONG_MS) for lease in leases])
    execute_writes(world, "n1", [leased_put(b"%04096d" % n, 1) for n in range(260)])
    execute_writes(world, "n1", [("put", b"g%d/k" % n, b"") for n in range(MAX_SPACE_NAMES)])
    for value in (b"1", b"2"):
        assert world.put("n1", b"k", value).ok


def what_clients_keep(world: World) -> dict[str, RawOp]:
    """Begin everything that takes several requests, and return the next request of each."""
    session = world.open_session("n1")
    kept = {"session": operation("keep_alive", session=session)}
    kept["cursor"] = operation("watch", cursor=world.call("n1", "watch").result[1])
    paged: dict[str, tuple[str, dict[str, Any]]] = {
        "list": ("list", {"limit": 1}),
        "history": ("history", {"key": b"k", "limit": 1}),
        "leases": ("leases", {}),
        "keys of a lease": ("leases", {"lease": 1}),
        "space": ("space", {}),
    }
    for what, (name, fields) in paged.items():
        token = world.call("n1", name, **fields).result[-1]
        assert token, f"{what} has only one page"
        kept[what] = operation(name, **fields, token=token)
    _versions, after, of = world.call("n1", "snapshot").result
    begun = {name: of[name] for name in ("cluster", "index", "revision", "compacted")}
    return kept | {"backup": operation("snapshot", **begun, after=after)}


def codes(world: World, node: str, kept: dict[str, RawOp]) -> dict[str, str]:
    return {what: execute_op(world, node, op).code for what, op in kept.items()}


def check_accepted(world: World, node: str, kept: dict[str, RawOp]) -> None:
    found = codes(world, node, kept)
    assert set(found.values()) == {"ok"}, f"{node} refuses what its own cluster gave out: {found}"


def restart_all(world: World, release: Release) -> None:
    """Restart the nodes one after the other, each with its state on disk."""
    for name in world.names:
        world.stop(name)
        world.install(name, release)
        world.start(name)
        world.run_until(world.is_serving)
    world.run_until(
        lambda: {n.state.feature_level for n in world.nodes.values()} == {release.level}
    )


def _make_anew(world: World, backup: bytes | None, release: Release) -> None:
    for name in world.names:
        world.wipe(name)
        world.install(name, release)
        if backup:
            restore_node(world, name, backup)
    world.reset_history()
    world.start()


class _Application:
    """A process that mirrors the keys `config/`, holds a lock and counts."""

    def __init__(self, process: ClientProcess) -> None:
        self.process = process
        self.lock = process.kv.lock("job")
        self.mirror: dict[bytes, bytes] = {}

    def begin(self, setting: str) -> None:
        kv = self.process.kv
        run = self.process.run
        run(kv.put(f"config/{setting}", "v"))
        run(self.lock.acquire())
        self.process.start(self._follow())

    async def _follow(self) -> None:
        async for event in self.process.kv.watch(prefix="config/", initial=True):
            if event.kind == "reset":
                self.mirror.clear()
            elif event.kind == "put":
                self.mirror[event.key] = event.value

    def count(self) -> int:
        total: int = self.process.run(self.process.kv.add("n"))
        return total


def check_recreated_cluster(seed: int) -> None:
    dice = Random(f"anew {seed}")
    size = (1, 3)[seed % 2]
    founder = (CURRENT_RELEASE, CURRENT_RELEASE, OLDER)[seed % 3]
    backup = None
    world = world_of(seed, *[founder] * size)
    world.serve()
    if seed % 4 == 0:
        backup = take_backup(world, lambda _part: "n1")
        _make_anew(world, backup, founder)
        world.run_until(world.is_serving)
    with ExitStack() as processes:
        # Without certificates all clients have one name, as two runs of one program have.
        old = _Application(processes.enter_context(ClientProcess(world, "old")))
        old.begin("old")
        fence = old.lock.held
        token = old.lock.token
        assert old.count() == 1
        fill(world)
        kept = what_clients_keep(world)
        cluster = world.call("n1", "members").result["cluster"]
        restart_all(world, CURRENT_RELEASE)
        check_accepted(world, dice.choice(world.names), kept)
        assert world.call("n1", "members").result["cluster"] == cluster

        _make_anew(world, backup, CURRENT_RELEASE)
        _check_during_bootstrap(world, dice)
        new = _Application(processes.enter_context(ClientProcess(world, "new")))
        new.begin("new")
        assert backup or new.lock.token == token == 2  # revisions begin at 1 again
        counted = [new.count(), new.count(), old.count()]
        assert counted == [1, 2, 3], f"three adds returned {counted}"
        assert not old.process.run(old.process.kv.txn([fence], [Do.put("x", "")])), "two holders"
        fill(world)
        _check_refused(world, dice.choice(world.names), kept)
        assert world.call("n1", "members").result["cluster"] != cluster, "the id is the old one"
        world.run_until(lambda: old.lock.lost.is_set() and old.mirror == {b"config/new": b"v"})
        assert not new.lock.lost.is_set()


def _check_during_bootstrap(world: World, dice: Random) -> None:
    """Send an old cursor to a node that serves clients but has not applied BOOTSTRAPPED yet."""
    world.run(dice.randrange(1_000) * MS)
    world.restart(dice.choice(world.names))
    late = dice.choice(world.names)
    world.restart(late)
    world.run(1)  # its first turn
    world.nodes[late].runners[Local.MACHINE].busy_until = world.now_us + 3 * SECOND
    world.run_until(world.is_serving)
    world.run(200 * MS)
    # A predecessor without a nonce has issued cursors with the bare bootstrap id.
    cursor = Cursor(world.nodes[late].state.incarnation.bootstrap_id, last_id_in(1))
    poll = operation("watch", cursor=cursor.pack())
    assert not execute_op(world, late, poll).ok, (
        "a node took the old cursor before it knew its cluster"
    )


def _check_refused(world: World, node: str, kept: dict[str, RawOp]) -> None:
    own = what_clients_keep(world)
    assert own["session"][1] < _DOUBLE_MAX
    check_accepted(world, node, own)
    due = dict.fromkeys(kept, "compacted") | {"session": "session_lost", "backup": "bad_request"}
    wrong = {what: code for what, code in codes(world, node, kept).items() if code != due[what]}
    assert not wrong, f"the new cluster answers what the old one gave out with {wrong}"
