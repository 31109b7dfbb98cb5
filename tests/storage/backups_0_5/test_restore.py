"""Backups of dkv 0.5.0 restore the keys, history, leases and permissions that it reported."""

import json
import re
from collections.abc import Iterator
from contextlib import closing, contextmanager
from itertools import takewhile
from operator import attrgetter
from pathlib import Path
from typing import Any

import pytest

from dkv._limits import MS, SECOND
from dkv._protocol import ops
from dkv.client import Client
from dkv_actors.core.kv.access import Access, password_id, unpack_access
from dkv_actors.core.kv.key_index import is_live
from dkv_actors.core.messages.payloads import Caller, Credential
from dkv_services.backup.encryption import read_identities
from dkv_services.backup.restore_point import RestoreTarget
from dkv_services.restore.source import Reporter, RestoreSource, open_verified
from tests.support.backup.version_0_5 import (
    IDENTITY_FILE,
    Recorded,
    extract,
    read_file,
    recorded_states,
)
from tests.support.processes.cluster import Cluster
from tests.support.processes.dkvctl import Ctl
from tests.support.processes.restore import restore
from tests.support.simulator.backups import restore_node
from tests.support.simulator.world import World

pytestmark = pytest.mark.ci

_ITEM_ROW = attrgetter("key", "value", "mod_revision", "create_revision", "version", "lease")
_EVENT_ROW = attrgetter(
    "key", "value", "mod_revision", "create_revision", "version", "lease", "author", "timestamp_ms"
)


def _as_recorded(value: object) -> Any:
    return json.loads(json.dumps(value, default=lambda data: data.decode("latin-1")))


@contextmanager
def _restored(directory: Path, name: str, *options: str) -> Iterator[Client]:
    with Cluster(directory, size=1) as cluster:
        result = restore(cluster, extract(name, directory), "n1", *options)
        assert result.returncode == 0, result.stderr
        assert "no longer caps" in result.stdout
        if name in ("format-4.dkv", "etcd.db"):
            assert 'viewer: @viewer (write the prefix "web/")' in result.stdout
            assert "former: no access" in result.stdout
            assert re.search("wider access for .*viewer.* on the etcd port", result.stderr)
        cluster.start()
        with cluster.client() as kv:
            yield kv


def _check_state(kv: Client, expected: Recorded) -> None:
    assert _as_recorded([*map(_ITEM_ROW, kv.list())]) == expected.keys
    oldest = kv.list(revision=expected.compact_revision)
    assert _as_recorded([*map(_ITEM_ROW, oldest)]) == expected.keys_at_compact_revision

    kv.put("end of history", "")
    with closing(kv.watch(prefix="", revision=expected.compact_revision)) as watch:
        events = takewhile(lambda event: event.key != b"end of history", watch)
        assert _as_recorded([*map(_EVENT_ROW, events)]) == expected.history

    leases = [
        {"id": info.id, "ttl_ms": info.ttl * 1_000, "owner": info.owner, "keys": info.keys}
        for lease in kv.leases()
        if (info := kv.lease_info(lease.id))
    ]
    assert _as_recorded(leases) == [lease for lease in expected.leases if lease["keys"]]


@pytest.mark.parametrize(
    ("file", "state"),
    [
        ("format-2.dkv", "format-2"),
        ("format-3.dkv", "format-3"),
        ("format-4.dkv", "format-4"),
        ("etcd.db", "format-4"),
    ],
)
def test_snapshot_restores_keys_history_and_leases(file: str, state: str, tmp_path: Path) -> None:
    with _restored(tmp_path, file) as kv:
        _check_state(kv, recorded_states()[state])


@pytest.mark.parametrize("state", ["before-gap", "first-timeline", "second-timeline"])
def test_repository_restores_keys_history_and_leases(state: str, tmp_path: Path) -> None:
    pytest.importorskip("pyrage")
    expected = recorded_states()[state]
    options = [f"--identity={IDENTITY_FILE}", f"--timeline={expected.cluster_id}"]
    if state != "second-timeline":
        options.append(f"--to-revision={expected.revision}")
    with _restored(tmp_path, "repository", *options) as kv:
        _check_state(kv, expected)


def test_export_imports_the_keys_without_a_lease(tmp_path: Path) -> None:
    with Cluster(tmp_path, size=1, options=["--value-bytes-max=2097152"]) as cluster:
        cluster.serve()
        result = Ctl(cluster, tmp_path).run("import", str(extract("export.jsonl", tmp_path)))
        assert result.code == 0, result.output
        with cluster.client() as kv:
            imported = _as_recorded([(item.key, item.value) for item in kv.list()])
    rows = recorded_states()["format-4"].keys
    assert imported == [[key, value] for key, value, *_, lease in rows if not lease]


def test_lease_with_10_000_keys_expires() -> None:
    expected = recorded_states()["format-4"]
    [lease] = [lease for lease in expected.leases if len(lease["keys"]) == 10_000]
    world = World(seed=1, names=["n1"])
    restore_node(world, "n1", read_file("format-4.dkv"))
    state = world.nodes[world.serve()].state
    assert state.leased_keys.count(lease["id"]) == 10_000
    world.run_until(
        lambda: lease["id"] not in state.leases.by_id and not state.leased_keys.count(lease["id"]),
        within_us=lease["ttl_ms"] * MS + 20 * SECOND,
    )
    remaining = [key for key, latest in state.keys.index.items() if is_live(latest)]
    assert _as_recorded(sorted(remaining)) == [
        key for key, *_, lease_id in expected.keys if lease_id != lease["id"]
    ]


def _caller(access: Access, recorded: dict[str, Any]) -> Caller:
    """Return the caller after the move, in which only admins' certificates keep their role."""
    if recorded["credential"] == "certificate":
        role = "admin" if recorded["role"] == "admin" else ""
        return Caller(recorded["name"], role, recorded["serial"], bytes(32))
    user = access.users[recorded["name"]]
    return Caller(user.name, "", user.serial, password_id(user), Credential.PASSWORD)


# The certificates whose access changes, as the restore announces.
_CHANGED_DECISIONS: dict[str, dict[str, list[str]]] = {
    "viewer": {"write": ["web/x"]},  # Its certificate no longer caps its grant.
    "pg": {"read": ["app/x", "key/1"], "write": ["app/x"]},  # It shares the etcd user's roles.
    "stranger": {"read": [], "write": []},
    "onlooker": {"read": []},
}


@pytest.mark.parametrize(
    ("file", "state"),
    [
        ("format-4.dkv", "format-4"),
        ("etcd.db", "format-4"),
        ("repository", "first-timeline"),
        ("repository", "second-timeline"),
    ],
)
def test_converted_rules_keep_credentials_and_decisions(
    file: str, state: str, tmp_path: Path
) -> None:
    pytest.importorskip("pyrage")
    expected = recorded_states()[state]
    timeline = expected.cluster_id if file == "repository" else None
    identities = read_identities(IDENTITY_FILE)
    target = RestoreTarget(revision=expected.revision) if timeline else RestoreTarget()
    source = RestoreSource(str(extract(file, tmp_path)), identities, target, timeline)
    with open_verified(source, tmp_path, Reporter()) as backup:
        access = unpack_access(backup.summary.header.access)

    rules = _as_recorded(access.to_dict())
    token_keys = dict(expected.access["token_keys"])
    users = {name: fields for name, _roles, *fields in rules["users"]}
    for name, _role, *fields in expected.access["users"]:
        assert users[name] == [*fields, token_keys.get(name, "")]
    for field in ("revoked", "auth_enabled"):
        assert rules[field] == expected.access[field]
    for old in expected.decisions["callers"]:
        changes = _CHANGED_DECISIONS if old["credential"] == "certificate" else {}
        recorded = old | changes.get(old["name"], {})
        caller = _caller(access, recorded)
        for text in expected.decisions["keys"]:
            key = text.encode("latin-1")
            may_read = not access.check(caller, ops.Get(key))
            may_write = not access.check(caller, ops.Put(key, b""))
            assert may_read == (text in recorded["read"]), (caller.name, key)
            assert may_write == (text in recorded["write"]), (caller.name, key)
