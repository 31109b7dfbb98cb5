"""The life of a node: what it leaves on disk, and what it had answered."""

import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from dkv.client import Client
from dkv.protocol.ops import operation
from dkv_actors.storage import start_checks
from dkv_actors.storage.data_dir import DataDirectory
from tests.storage.golden.letters import from_json, to_json
from tests.support.processes.cluster import Cluster
from tests.support.raw_client import RawClient, RawConnection, expect_ok, open_session
from tests.support.requests import txn
from tests.support.waiting import WAIT_TIMEOUT_S

FILES = ("log.db", "state.db", "watermark")
EARLIER = 11  # the revision of the compaction: the earliest that can still be read
RETRIED = ("put", b"in a session", b"once")
LEASES = {1: [], 2**62 - 1: [b"leased/1", b"leased/2"]}  # from 0.3 on
LEASE_TTL_MS = 86_400_000


def live(place: Path, directory: Path) -> dict[str, Any]:
    """Run a node in `place`. Write its directory, a backup and an export to `directory`, and return
    what a later version must find in them."""
    with Cluster(place, size=1, secure=False) as cluster:
        cluster.start()
        cluster.wait_serving()
        with cluster.client() as kv:
            _write(kv)
        facts: dict[str, Any] = {
            "session": _open_session(cluster),
            "exchanges": _use_level_2(cluster),
            "access": _use_level_3(cluster),
        }
        with cluster.client() as kv:
            facts |= told(kv)
        ctl(cluster, "snapshot", "save", str(directory / "backup.dkv"))
        ctl(cluster, "export", str(directory / "export.jsonl"))
        assert cluster.stop() == {"n1": 0}
    facts["directory"] = read(cluster.data_dir("n1"))
    _pack(cluster.data_dir("n1"), directory / "directory.tar.gz")
    return facts


def _write(kv: Client) -> None:
    for number in range(8):
        kv.put(b"key/%d" % number, b"value %d" % number)
    kv.put(b"key/1", b"newer")
    kv.put(b"gone", b"soon")
    kv.delete(b"gone")
    kv.put(b"key/2", b"newer")
    kv.compact(EARLIER)
    kv.put(b"key/3", b"after the compaction")
    kv.put(b"large", b"x" * 5_000)
    kv.put(b"\xff", b"\xff")


@contextmanager
def connected(cluster: Cluster) -> Iterator[RawConnection]:
    client = RawClient(cluster.endpoints()[0], None, WAIT_TIMEOUT_S)
    with closing(client), client.connect() as connection:
        yield connection


def _use_level_2(cluster: Cluster) -> list[dict[str, Any]]:
    """Leave leases and a remembered transaction. Returns messages whose results must stay the same,
    with a cursor and tokens that a client may have kept."""
    with connected(cluster) as connection:
        for lease, keys in (*LEASES.items(), (3, [b"revoked"])):
            puts = [("put", key, b"v", None, lease) for key in keys]
            expect_ok(connection.send(txn(("grant", lease, LEASE_TTL_MS), *puts)))
        expect_ok(connection.send(("revoke", 3)))
        token = expect_ok(connection.request("history", key=b"key/3", limit=1))[1]
        remembered = txn(("add", b"sum", -2), ("list", b"key/", b"", 7), ("delete", b"key/7"))
        first = exchange(connection, remembered, open_session(connection))
        # After the last write: a node keeps what it read for a poll, and later answers end there.
        cursor = expect_ok(connection.request("watch", revision=EARLIER, limit=1))[1]
        reads = (
            operation("list", start=b"key/", token=from_json(first["result"])[1][1][2], limit=1),
            operation("watch", end=b"l", revision=EARLIER),
            operation("watch", start=b"le", cursor=cursor, previous=True),
            operation("history", key=b"key/3", token=token),
        )
        return [first, *(exchange(connection, op, 0) for op in reads)]


def _use_level_3(cluster: Cluster) -> dict[str, Any]:
    """Leave grants, a name without any, a revocation and a user. Returns `access`."""
    changes = (
        ("access_grant", "web", b"web/", True),
        ("access_grant", "web", b"\xff"),
        ("access_grant", "former", b"f/"),
        ("access_remove", "former"),
        ("access_revoke", "thief", 7, 2**45, b"t" * 32),
        ("access_user", "pg", "writer", "hash"),
        ("access_require", True),
    )
    with connected(cluster) as connection:
        for change in changes:
            expect_ok(connection.send(change))
    return access(cluster)


def access(cluster: Cluster) -> dict[str, Any]:
    """Return the grants, revocations and users."""
    with connected(cluster) as connection:
        return {
            name: to_json(part) for name, part in expect_ok(connection.request("access")).items()
        }


def exchange(connection: RawConnection, op: Any, session: int) -> dict[str, Any]:
    result = expect_ok(connection.send(op, session=session, first=min(session, 1)))
    return {"op": to_json(op), "session": session, "result": to_json(result)}


def leases(cluster: Cluster) -> dict[int, list[bytes]]:
    """Return the keys of each lease."""
    with connected(cluster) as connection:
        rows = expect_ok(connection.request("leases"))[0]
    assert {(row[1], row[3]) for row in rows} <= {(LEASE_TTL_MS, "insecure")}
    return {row[0]: row[5] for row in rows}


def _open_session(cluster: Cluster) -> dict[str, Any]:
    """Open a session that is still open when the node stops, with a remembered answer."""
    with connected(cluster) as connection:
        session, _ttl_ms = connection.request("open_session").results[0]
    return {"session": session, "answer": write_in(cluster, session)}


def write_in(cluster: Cluster, session: int) -> Any:
    """Send the first write of a session, and return its result."""
    with connected(cluster) as connection:
        return connection.send(RETRIED, session=session, first=1).results[0]


# -- what a node answers ---------------------------------------------------------------------------
def told(kv: Client) -> dict[str, Any]:
    return {
        "revision": kv.page(b"").revision,
        "hash": kv.state_hash()["hash"],
        "keys": items(kv.list(b"")),
        "read": items([kv.get(b"key/1")]),  # with its author and time
        "earlier": items(kv.list(b"", revision=EARLIER)),
    }


def items(found: Any) -> list[dict[str, Any]]:
    return [{k: _text(v) for k, v in item._asdict().items()} for item in found]


def _text(value: Any) -> Any:
    return value.decode(errors="backslashreplace") if isinstance(value, bytes) else value


# -- what a directory says -------------------------------------------------------------------------
def read(directory: Path) -> dict[str, Any]:
    """Read a copy of the directory by the rules of a start: opening a database may change it."""
    with tempfile.TemporaryDirectory() as place:
        copy = Path(place)
        for name in FILES:
            (copy / name).write_bytes((directory / name).read_bytes())
        with (
            closing(DataDirectory(copy)) as data_directory,
            closing(data_directory.watermark_store()) as watermark_store,
        ):
            log_store = data_directory.log_store()
            hard = log_store.hard_state()
            assert hard is not None
            meta = data_directory.state_store(hard.disk_id).meta()
            found = start_checks.verify(log_store, watermark_store, meta)
    now = found.start.config_history[-1]
    return {
        "name": hard.name,
        "disk": hard.disk_id,
        "term": hard.term,
        "last": [found.last.index, found.last.term, found.last.checksum.hex()],
        "cluster": found.seed.cluster_id().hex(),
        "limits": found.limits._asdict(),
        "members": [list(member) for member in now.members],
        "voters": list(now.voters),
        "formed": [
            now.initial_config_index,
            now.initial_config_checksum.hex(),
            now.bootstrapped_index,
        ],
        "applied": [
            meta.applied_index,
            meta.revision,
            meta.compacted_revision,
            f"{meta.state_hash:016x}",
        ],
        "sessions": meta.last_session_id,
    }


def _pack(directory: Path, file: Path) -> None:
    with tarfile.open(file, "w:gz") as tar:
        for name in FILES:
            member = tarfile.TarInfo(name)  # without owner and time
            member.size = (directory / name).stat().st_size
            with (directory / name).open("rb") as content:
                tar.addfile(member, content)


def unpack(file: Path, directory: Path) -> None:
    directory.mkdir(mode=0o700, parents=True)
    with tarfile.open(file) as tar:
        for name in FILES:
            content = tar.extractfile(name)
            assert content is not None
            (directory / name).write_bytes(content.read())


def ctl(cluster: Cluster, *words: str) -> None:
    flags = (f"--endpoint={cluster.endpoints()[0]}", "--insecure")
    command = [sys.executable, "-m", "dkv_cli.ctl.main", *flags, *words]
    subprocess.run(command, capture_output=True, text=True, check=True)
