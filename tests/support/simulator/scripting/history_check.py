"""Checks a script's client requests and responses against the final content of the store.

Revisions give the order of all writes, so no search for a linearization is needed.

- An acknowledged write exists at the revision in its response. A rejected write does not exist.
- Each sequence number of a session is executed at most once. Writes without a session are exempt.
- The unconditional puts of one session request are atomic, and its puts have consecutive revisions.
- A request never observes an older revision than a response that preceded it.
- A read, or a complete paginated listing, matches the store at the revision that it reports.
- All serving replicas have the same versions and state hash.
- A node that has lost durable data exits.
- An idle session expires on time.

A session numbers a client's writes, so that the cluster can deduplicate retries. `world` is the
simulated cluster.

A script is a text file of steps, such as requests and faults, that drives the simulation.
"""

from collections.abc import Iterator
from typing import Any

from dkv._errors import ExitCode
from dkv._protocol.ops import Get, Put
from dkv_actors.core.kv.version import Version
from tests.support.simulator.scripting.cluster import ClientRequest, CompletedOp, ScriptCluster

_MAX_EXPIRY_DELAY_MS = 1_000


def find_violations(cluster: ScriptCluster) -> Iterator[str]:
    """Yield a description of every violation. The cluster must be idle."""
    yield from _check_exits(cluster)
    serving = [n for n in cluster.world.running() if cluster.world.is_serving(n)]
    if not serving:
        yield "no node is serving"
        return
    yield from _check_replicas(cluster, serving)
    yield from _check_session_expiry(cluster)
    trusted = [n for n in serving if n not in cluster.faulty_disks] or serving
    disk = cluster.world.nodes[trusted[0]].disk
    history = [*disk.all_versions.values()]  # Includes compacted versions.
    for key, version_id in {
        version.key: version_id for version_id, version in sorted(disk.all_versions.items())
    }.items():
        if disk.all_versions[version_id].value is not None and version_id not in disk.versions:
            yield f"{key!r} is missing from the disk"
    history.sort(key=lambda v: v.revision)
    yield from _check_writes(cluster, history)
    yield from _check_reads(cluster, history)
    yield from _check_real_time_order(cluster)
    yield from _check_listings(cluster, history)


def _check_exits(cluster: ScriptCluster) -> Iterator[str]:
    for name, node in cluster.world.nodes.items():
        if (
            node.exit_error is not None
            and name not in cluster.faulty_disks
            and not _was_removed(cluster, node)
        ):
            yield f"{name} exited: {node.exit_error}"
        if node.exit_error is None and name in cluster.must_exit:
            yield f"{name} still runs although it has lost durable data"


def _was_removed(cluster: ScriptCluster, node: Any) -> bool:
    """Return whether the node exited because it was removed from the cluster."""
    leader = cluster.world.leader()
    disks = (
        {disk for _name, disk in cluster.world.nodes[leader].raft.config.members} if leader else {}
    )
    hard_state = node.disk.hard_state
    return node.exit_error.exit_code is ExitCode.REMOVED and (
        hard_state is None or hard_state.disk_id not in disks
    )


def _check_replicas(cluster: ScriptCluster, names: list[str]) -> Iterator[str]:
    states = {}
    for name in names:
        node = cluster.world.nodes[name]
        versions = tuple(sorted(checksum for _version, checksum in node.disk.versions.values()))
        states[name] = (
            node.state.applied_index,
            node.state.checksum,
            node.state.state_hash,
            versions,
        )
    for name in names[1:]:
        if states[name] != states[names[0]]:
            yield f"{name} and {names[0]} differ: {states[name][:3]}, {states[names[0]][:3]}"


def _check_session_expiry(cluster: ScriptCluster) -> Iterator[str]:
    leader = cluster.world.nodes[cluster.world.leader() or ""]
    expiry_ms = leader.state.sessions.next_expiry()
    # This reads the clock by which the leader expires sessions.
    now_ms = leader.raft.role.clock.advance(leader.raft.now.us)
    if 0 < expiry_ms < now_ms - _MAX_EXPIRY_DELAY_MS:
        yield f"a session should have expired at {expiry_ms}, and it is {now_ms}"


def _check_writes(cluster: ScriptCluster, history: list[Version]) -> Iterator[str]:
    by_value: dict[bytes, list[int]] = {}
    by_revision = {}
    for version in history:
        by_revision[version.revision] = version
        if version.value is not None:
            by_value.setdefault(version.value, []).append(version.revision)
    for completed_op in cluster.completed_ops():
        if completed_op.outcome.ok:
            yield from _check_durable(completed_op, by_revision)
    yield from _check_rejected(cluster, by_value)
    yield from _check_at_most_once(cluster, by_value)
    for request in {
        request.retry_key: request for request in cluster.requests.values() if request.session
    }.values():
        yield from _check_atomic(request, by_value)


def _check_durable(completed_op: CompletedOp, by_revision: dict[int, Version]) -> Iterator[str]:
    revision = completed_op.outcome.result
    match completed_op.op:
        case ("put", key, value, *_expected):
            client_view = key, value
        case ("delete", key, *_expected) if revision:
            client_view = key, None
        case _:
            return
    version = by_revision.get(revision)
    if version is None or (version.key, version.value) != client_view:
        store_view = "nothing" if version is None else f"{version.key!r} {version.value!r}"
        yield f"{client_view} was acknowledged at {revision}, where the store has {store_view}"


def _check_rejected(cluster: ScriptCluster, by_value: dict[bytes, list[int]]) -> Iterator[str]:
    """Report values that were stored although every attempt to put them was rejected."""
    attempts: dict[bytes, int] = {}
    for request in cluster.requests.values():
        for value in _get_put_values(request):
            attempts[value] = attempts.get(value, 0) + 1
    for _request, op, outcome, _when in cluster.completed_ops():
        if op[0] == "put" and outcome.applied == "no":
            attempts[Put.from_wire(op).value] -= 1
    for value, unrejected_count in attempts.items():
        if not unrejected_count and value in by_value:
            yield f"{value!r} was rejected but executed"


def _get_put_values(request: ClientRequest) -> list[bytes]:
    return [Put.from_wire(op).value for op in request.ops if op[0] == "put"]


def _check_atomic(request: ClientRequest, by_value: dict[bytes, list[int]]) -> Iterator[str]:
    """Check that the puts of one session request are atomic and consecutive."""
    all_puts = [Put.from_wire(op) for op in request.ops if op[0] == "put"]
    # A put with an `expected` revision is conditional, and may fail on its own.
    puts = [put.value for put in all_puts if put.expected is None]
    stored_values = [value for value in puts if value in by_value]
    if stored_values and stored_values != puts:
        yield f"of the puts {puts} of one message, only {stored_values} were executed"
    revisions = [
        revision for value in _get_put_values(request) for revision in by_value.get(value, [])
    ]
    if revisions and revisions != list(range(revisions[0], revisions[0] + len(revisions))):
        yield f"the puts of one message, {puts}, have the revisions {revisions}"


def _check_at_most_once(cluster: ScriptCluster, by_value: dict[bytes, list[int]]) -> Iterator[str]:
    """Check that each sequence number of a session was executed at most once."""
    executed: dict[tuple[int, int], set[bytes]] = {}
    for request in cluster.requests.values():
        for sequence, op in enumerate(
            request.ops if request.session else (), request.first_sequence
        ):
            if op[0] != "put":
                continue
            value = Put.from_wire(op).value
            if revisions := by_value.get(value):
                executed.setdefault((request.session, sequence), set()).add(value)
                if len(revisions) > 1:
                    yield f"{value!r} was executed {len(revisions)} times: {revisions}"
    for (_session, sequence), values in executed.items():
        if len(values) > 1:
            yield f"the sequence {sequence} was executed with {len(values)} values: {values}"


def _check_reads(cluster: ScriptCluster, history: list[Version]) -> Iterator[str]:
    by_key: dict[bytes, list[Version]] = {}
    for version in history:
        by_key.setdefault(version.key, []).append(version)
    for _request, op, outcome, _when in cluster.completed_ops():
        if op[0] == "get" and outcome.ok:
            key = Get.from_wire(op).key
            versions = [v for v in by_key.get(key, []) if v.revision <= outcome.revision]
            store_view = versions[-1].value if versions else None
            client_view = outcome.item and outcome.item.value
            if client_view != store_view:
                yield (
                    f"a read of {key!r} at {outcome.revision} shows {client_view!r}, expected "
                    f"{store_view!r}"
                )


def _check_listings(cluster: ScriptCluster, history: list[Version]) -> Iterator[str]:
    for revision, keys in cluster.listings:
        store_view = {v.key: v.value for v in history if v.revision <= revision}
        expected_keys = sorted(key for key, value in store_view.items() if value is not None)
        if keys != expected_keys:
            yield f"a list as of {revision} had {keys}, the store {expected_keys}"


def _check_real_time_order(cluster: ScriptCluster) -> Iterator[str]:
    """Check that the order of revisions respects real time, which implies linearizability."""
    first_sent_us: dict[tuple[Any, ...], int] = {}
    for request in cluster.requests.values():
        first_sent_us[request.retry_key] = min(
            request.sent_us, first_sent_us.get(request.retry_key, request.sent_us)
        )
    events = []
    for request, op, outcome, when_us in cluster.completed_ops():
        match op:
            case ("put" | "delete", *_) if outcome.ok:
                is_write = outcome.result > 0  # Deleting an absent key returns 0.
            # A get without further arguments is linearizable.
            case ("get", _key) if outcome.ok:
                is_write = False
            case _:
                continue
        revision = outcome.result if is_write else outcome.revision
        events.append((first_sent_us[request.retry_key], 1, revision, is_write))
        events.append((when_us, 0, revision, is_write))
    newest = 0
    for when_us, is_invocation, revision, is_write in sorted(events):
        if not is_invocation:
            newest = max(newest, revision)
        elif revision < newest or (is_write and revision == newest):
            kind = "a write" if is_write else "a read"
            yield f"{kind} sent at {when_us} us has revision {revision}, after one with {newest}"
