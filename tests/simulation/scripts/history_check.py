"""Checks all requests and answers of a script's clients against the final content of the store.

The store numbers its writes, so their order is known and no search for one is needed.

    kept        an acknowledged write exists, at the revision in its answer
    once        a write in a session exists only once, and no other with its sequence; a definitely
                refused write does not exist. (A write without a session is executed twice if the
                network duplicates its letter.)
    together    the unconditional puts of a message in a session all exist, or none; the revisions
                of all its puts follow each other
    in time     a request that began after an answer is not older than that answer
    as read     a read returns what the key held at the revision that it names
    whole       a list, with all pages, has the keys of the revision it names, or says `compacted`
    equal       replicas that serve clients have the same versions and state hash
    refused     a node whose disk lost what it had promised ends
    ended       an unused session expires when its time is over
"""

from collections.abc import Iterator
from typing import Any

from dkv.errors import ExitCode
from dkv.kv.version import Version
from tests.simulation.scripts.cluster import Answered, Asked, ScriptCluster

_LATE_MS = 1_000


def objections(cluster: ScriptCluster) -> Iterator[str]:
    """Yield everything that is wrong in a world that has come to rest."""
    yield from _nodes(cluster)
    serving = [n for n in cluster.world.running() if cluster.world.is_serving(n)]
    if not serving:
        yield "nobody serves"
        return
    yield from _replicas(cluster, serving)
    yield from _sessions(cluster)
    trusted = [n for n in serving if n not in cluster.damaged] or serving
    disk = cluster.world.nodes[trusted[0]].disk
    history = [*disk.all_versions.values()]  # deleted ones too
    for key, row in {
        version.key: row for row, version in sorted(disk.all_versions.items())
    }.items():
        if disk.all_versions[row].value is not None and row not in disk.versions:
            yield f"{key!r} is no longer there"
    history.sort(key=lambda v: v.revision)
    yield from _writes(cluster, history)
    yield from _reads(cluster, history)
    yield from _in_time(cluster)
    yield from _walks(cluster, history)


def _nodes(cluster: ScriptCluster) -> Iterator[str]:
    for name, node in cluster.world.nodes.items():
        if (
            node.exit_error is not None
            and name not in cluster.damaged
            and not _is_gone(cluster, node)
        ):
            yield f"{name} ended: {node.exit_error}"
        if node.exit_error is None and name in cluster.must_refuse:
            yield f"{name} goes on with a disk that lost what it had promised"


def _is_gone(cluster: ScriptCluster, node: Any) -> bool:
    """Return whether the node ended because its disk was removed from the members."""
    leader = cluster.world.leader()
    disks = (
        {disk for _name, disk in cluster.world.nodes[leader].raft.config.members} if leader else {}
    )
    hard = node.disk.hard_state
    return node.exit_error.exit_code is ExitCode.REMOVED and (
        hard is None or hard.disk_id not in disks
    )


def _replicas(cluster: ScriptCluster, names: list[str]) -> Iterator[str]:
    found = {}
    for name in names:
        node = cluster.world.nodes[name]
        versions = tuple(sorted(check for _version, check in node.disk.versions.values()))
        found[name] = (
            node.state.applied_index,
            node.state.checksum,
            node.state.state_hash,
            versions,
        )
    for name in names[1:]:
        if found[name] != found[names[0]]:
            yield f"{name} and {names[0]} differ: {found[name][:3]}, {found[names[0]][:3]}"


def _sessions(cluster: ScriptCluster) -> Iterator[str]:
    leader = cluster.world.nodes[cluster.world.leader() or ""]
    due = leader.state.sessions.next_expiry()
    now = leader.raft.role.clock.advance(leader.raft.now.us)
    if 0 < due < now - _LATE_MS:
        yield f"a session should have ended at {due}, and it is {now}"


def _writes(cluster: ScriptCluster, history: list[Version]) -> Iterator[str]:
    by_value: dict[bytes, list[int]] = {}
    at = {}
    for version in history:
        at[version.revision] = version
        if version.value is not None:
            by_value.setdefault(version.value, []).append(version.revision)
    for answered in cluster.answered():
        if answered.outcome.ok:
            yield from _kept(answered, at)
    yield from _refused(cluster, by_value)
    yield from _once(cluster, by_value)
    for asked in {asked.unit: asked for asked in cluster.asked.values() if asked.session}.values():
        yield from _together(asked, by_value)


def _kept(answered: Answered, at: dict[int, Version]) -> Iterator[str]:
    revision = answered.outcome.result
    match answered.op:
        case ("put", key, value, *_expected):
            told = key, value
        case ("delete", key, *_expected) if revision:
            told = key, None
        case _:
            return
    version = at.get(revision)
    if version is None or (version.key, version.value) != told:
        held = "nothing" if version is None else f"{version.key!r} {version.value!r}"
        yield f"{told} was acknowledged at {revision}, where the store has {held}"


def _refused(cluster: ScriptCluster, by_value: dict[bytes, list[int]]) -> Iterator[str]:
    """Yield the values that exist although every attempt to put them was refused definitely."""
    attempts: dict[bytes, int] = {}
    for asked in cluster.asked.values():
        for value in _values(asked):
            attempts[value] = attempts.get(value, 0) + 1
    for _asked, op, outcome, _when in cluster.answered():
        if op[0] == "put" and outcome.applied == "no":
            attempts[op[2]] -= 1
    for value, left in attempts.items():
        if not left and value in by_value:
            yield f"{value!r} was refused definitely, and executed"


def _values(asked: Asked) -> list[bytes]:
    return [op[2] for op in asked.ops if op[0] == "put"]


def _together(asked: Asked, by_value: dict[bytes, list[int]]) -> Iterator[str]:
    """Check the unconditional puts of one message in a session."""
    puts = [op[2] for op in asked.ops if op[0] == "put" and len(op) == 3]
    found = [value for value in puts if value in by_value]
    if found and found != puts:
        yield f"of the puts {puts} of one message, only {found} were executed"
    revisions = [at for value in _values(asked) for at in by_value.get(value, [])]
    if revisions and revisions != list(range(revisions[0], revisions[0] + len(revisions))):
        yield f"the puts of one message, {puts}, have the revisions {revisions}"


def _once(cluster: ScriptCluster, by_value: dict[bytes, list[int]]) -> Iterator[str]:
    """Check that each sequence of a session was executed once, with one value."""
    executed: dict[tuple[int, int], set[bytes]] = {}
    for asked in cluster.asked.values():
        for sequence, op in enumerate(asked.ops if asked.session else (), asked.first):
            if op[0] == "put" and op[2] in by_value:
                executed.setdefault((asked.session, sequence), set()).add(op[2])
                if len(by_value[op[2]]) > 1:
                    times = by_value[op[2]]
                    yield f"{op[2]!r} was executed {len(times)} times: {times}"
    for (_session, sequence), values in executed.items():
        if len(values) > 1:
            yield f"the sequence {sequence} was executed with {len(values)} values: {values}"


def _reads(cluster: ScriptCluster, history: list[Version]) -> Iterator[str]:
    by_key: dict[bytes, list[Version]] = {}
    for version in history:
        by_key.setdefault(version.key, []).append(version)
    for _asked, op, outcome, _when in cluster.answered():
        if op[0] == "get" and outcome.ok:
            seen = [v for v in by_key.get(op[1], []) if v.revision <= outcome.revision]
            held = seen[-1].value if seen else None
            told = outcome.item and outcome.item.value
            if told != held:
                yield (
                    f"a read of {op[1]!r} at {outcome.revision} shows {told!r}, the store held "
                    f"{held!r}"
                )


def _walks(cluster: ScriptCluster, history: list[Version]) -> Iterator[str]:
    for revision, keys in cluster.walks:
        held = {v.key: v.value for v in history if v.revision <= revision}
        there = sorted(key for key, value in held.items() if value is not None)
        if keys != there:
            yield f"a list as of {revision} had {keys}, the store {there}"


def _in_time(cluster: ScriptCluster) -> Iterator[str]:
    """Check that real time and revisions agree. As revisions are the order, this is
    linearizability."""
    called: dict[tuple[Any, ...], int] = {}
    for asked in cluster.asked.values():
        called[asked.unit] = min(asked.called_us, called.get(asked.unit, asked.called_us))
    events = []
    for asked, op, outcome, when in cluster.answered():
        match op:
            case ("put" | "delete", *_) if outcome.ok:
                wrote = outcome.result > 0  # else the key to be deleted was absent
            case ("get", _key) if outcome.ok:  # not serializable
                wrote = False
            case _:
                continue
        revision = outcome.result if wrote else outcome.revision
        events.append((called[asked.unit], 1, revision, wrote))
        events.append((when, 0, revision, wrote))
    newest = 0
    for when, is_call, revision, wrote in sorted(events):
        if not is_call:
            newest = max(newest, revision)
        elif revision < newest or (wrote and revision == newest):
            what = "a write" if wrote else "a read"
            yield f"{what} asked at {when} us is of {revision}, after an answer of {newest}"
