"""Checks that a recreated cluster rejects the sessions, cursors, tokens and leases of the old one.

Both clusters get the same settings and the same writes, so any id that is a plain counter would be
equal in both. The seed chooses the cluster size, the release that bootstraps the first cluster,
whether both are restored from the same backup, and the faults during the second bootstrap.
"""

from contextlib import ExitStack
from random import Random
from typing import Any
from unittest.mock import patch

from dkv._limits import KIB, MAX_IMPLICIT_KEYS, MS, SECOND
from dkv._protocol.cursor import Cursor
from dkv._protocol.ops import named_arguments, operation
from dkv._protocol.schema import RawOp
from dkv._protocol.status import ClusterInfo
from dkv._release import CURRENT_RELEASE, Release
from dkv.client import Do
from dkv_actors.core.kv.reads.space import MAX_SPACE_PREFIXES
from dkv_actors.core.kv.version import last_id_in
from dkv_actors.core.messages.address import Local
from tests.support.protocol.requests import execute_op, execute_writes, leased_put
from tests.support.protocol.results import parse_watch
from tests.support.simulator.backups import restore_node, take_backup
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.world import World

_LONG_TTL_MS = 3_600_000
_MAX_SAFE_INTEGER = 2**53  # JavaScript and jq lose precision above this.


def create_world(seed: int, *releases: Release) -> World:
    """Create a cluster with one node per given release."""
    # `traced=False` saves time by not hashing all messages.
    world = World(seed, [f"n{n}" for n in range(1, len(releases) + 1)], traced=False)
    for name, release in zip(world.names, releases, strict=True):
        world.install(name, release)
    return world


def fill(world: World) -> None:
    """Write enough data that every paginated read has a second page."""
    leases = range(1, MAX_IMPLICIT_KEYS // 8 + 2)
    execute_writes(world, "n1", [("lease_grant", lease, _LONG_TTL_MS) for lease in leases])
    execute_writes(world, "n1", [leased_put(b"%04096d" % n, 1 + n % 2) for n in range(260)])
    execute_writes(world, "n1", [("put", b"g%d/k" % n, b"") for n in range(MAX_SPACE_PREFIXES)])
    for value in (b"1", b"2"):
        assert world.put("n1", b"k", value).ok


# With the real page size, only a restored lease can have more than one page of keys.
@patch("dkv_actors.core.kv.reads.list_leases.MAX_LIST_BYTES", 256 * KIB)
def collect_follow_ups(world: World) -> dict[str, RawOp]:
    """Start every kind of multi-request interaction, and return the follow-up request of each."""
    session = world.open_session("n1")
    follow_ups = {"session": operation("keep_alive", session=session)}
    follow_ups["cursor"] = operation("watch", cursor=parse_watch(world.call("n1", "watch")).cursor)
    paginated_reads: dict[str, tuple[str, dict[str, Any]]] = {
        "list": ("list", {"limit": 1}),
        "history": ("history", {"key": b"k", "limit": 1}),
        "leases": ("leases", {}),
        "keys of a lease": ("leases", {"lease": 1}),
        # `space` reports disk usage by key prefix.
        "space": ("space", {}),
    }
    for kind, (name, fields) in paginated_reads.items():
        token = world.call("n1", name, **fields).result[2 if name == "list" else 1]
        assert token, f"{kind} has only one page"
        follow_ups[kind] = operation(name, **fields, token=token)
    _versions, after, metadata = world.call("n1", "snapshot").result
    snapshot_fields = {
        name: metadata[name]
        for name in ("cluster_id", "applied_index", "revision", "compact_revision")
    }
    return follow_ups | {"backup": operation("snapshot", **snapshot_fields, after=after)}


def execute_follow_ups(world: World, node: str, follow_ups: dict[str, RawOp]) -> dict[str, str]:
    """Execute the follow-up requests, and return the status code of each."""
    return {kind: execute_op(world, node, op).code for kind, op in follow_ups.items()}


def check_accepted(world: World, node: str, follow_ups: dict[str, RawOp]) -> None:
    """Check that the node accepts all follow-up requests."""
    codes = execute_follow_ups(world, node, follow_ups)
    assert set(codes.values()) == {"ok"}, f"{node} rejects its own cluster's tokens: {codes}"


def restart_all(world: World, release: Release) -> None:
    """Perform a rolling restart onto `release`, and wait for its feature level."""
    for name in world.names:
        world.stop(name)
        world.install(name, release)
        world.start(name)
        world.run_until(world.is_serving)
    world.run_until(
        lambda: {node.state.feature_level for node in world.nodes.values()} == {release.level}
    )


def _recreate_cluster(world: World, backup: bytes | None, release: Release) -> None:
    """Wipe all nodes and start them again, either empty or from a backup."""
    for name in world.names:
        world.wipe(name)
        world.install(name, release)
        if backup:
            restore_node(world, name, backup)
    world.reset_history()
    world.start()


class _Application:
    """A client that mirrors the prefix `config/`, holds a lock and increments a counter."""

    def __init__(self, process: ClientProcess) -> None:
        self.process = process
        self.mirror: dict[bytes, bytes] = {}

    def start(self, setting: str) -> None:
        kv = self.process.kv
        run = self.process.run
        run(kv.put(f"config/{setting}", "v"))
        self.permit = run(kv.lock("job").acquire())
        self.process.start(self._update_mirror())

    async def _update_mirror(self) -> None:
        async for event in self.process.kv.watch(prefix="config/", initial=True):
            if event.kind == "reset":
                self.mirror.clear()
            elif event.kind == "put":
                self.mirror[event.key] = event.value

    def increment(self) -> int:
        total: int = self.process.run(self.process.kv.add("n"))
        return total


def check_recreated_cluster(seed: int) -> None:
    """Recreate a cluster under a running client, and check that no client state carries over."""
    # The label in the seed is arbitrary, but changing it would alter every recorded run.
    rng = Random(f"anew {seed}")
    size = (1, 3)[seed % 2]
    backup = None
    world = create_world(seed, *[CURRENT_RELEASE] * size)
    world.serve()
    if seed % 4 == 0:
        backup = take_backup(world, lambda _part: "n1")
        _recreate_cluster(world, backup, CURRENT_RELEASE)
        world.run_until(world.is_serving)
    with ExitStack() as processes:
        # Without certificates all clients are the same principal, like two runs of one program.
        old = _Application(processes.enter_context(ClientProcess(world, "old")))
        old.start("old")
        fence = old.permit.held
        fencing_token = old.permit.token
        assert old.increment() == 1
        fill(world)
        follow_ups = collect_follow_ups(world)
        cluster = ClusterInfo.from_wire(world.call("n1", "members").result).cluster_id
        restart_all(world, CURRENT_RELEASE)
        check_accepted(world, rng.choice(world.names), follow_ups)
        assert ClusterInfo.from_wire(world.call("n1", "members").result).cluster_id == cluster

        _recreate_cluster(world, backup, CURRENT_RELEASE)
        _check_during_bootstrap(world, rng)
        new = _Application(processes.enter_context(ClientProcess(world, "new")))
        new.start("new")
        assert backup or new.permit.token == fencing_token == 3  # Revisions start over.
        totals = [new.increment(), new.increment(), old.increment()]
        assert totals == [1, 2, 3], f"three adds returned {totals}"
        assert not old.process.run(old.process.kv.txn([fence], [Do.put("x", "")])), "two holders"
        fill(world)
        _check_refused(world, rng.choice(world.names), follow_ups)
        assert ClusterInfo.from_wire(world.call("n1", "members").result).cluster_id != cluster, (
            "the id is the old one"
        )
        world.run_until(lambda: old.permit.lost.is_set() and old.mirror == {b"config/new": b"v"})
        assert not new.permit.lost.is_set()


def _check_during_bootstrap(world: World, rng: Random) -> None:
    """Send an old cursor to a node that serves clients but has not applied the bootstrap yet."""
    world.run(rng.randrange(1_000) * MS)
    world.restart(rng.choice(world.names))
    lagging = rng.choice(world.names)
    world.restart(lagging)
    world.run(1)  # Let the actors start.
    world.nodes[lagging].runners[Local.STATE_MACHINE].busy_until = world.now_us + 3 * SECOND
    world.run_until(world.is_serving)
    world.run(200 * MS)
    # The bootstrap id is derived from the settings, and so is equal in both clusters. Until the
    # node learns the nonce, its cluster id equals the bootstrap id, but it must not accept a cursor
    # with that id.
    cursor = Cursor(world.nodes[lagging].state.incarnation.bootstrap_id, last_id_in(1))
    poll = operation("watch", cursor=cursor.pack())
    assert not execute_op(world, lagging, poll).ok, (
        "a node accepted the old cursor before it knew its cluster"
    )


def _check_refused(world: World, node: str, follow_ups: dict[str, RawOp]) -> None:
    new_follow_ups = collect_follow_ups(world)
    assert named_arguments(new_follow_ups["session"])["session"] < _MAX_SAFE_INTEGER
    check_accepted(world, node, new_follow_ups)
    expected = dict.fromkeys(follow_ups, "compacted") | {
        "session": "session_lost",
        "backup": "bad_request",
    }
    mismatches = {
        kind: code
        for kind, code in execute_follow_ups(world, node, follow_ups).items()
        if code != expected[kind]
    }
    assert not mismatches, f"unexpected responses to the old cluster's tokens: {mismatches}"
