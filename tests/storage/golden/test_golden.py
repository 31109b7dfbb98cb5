"""The current code reads the files of earlier releases and finds the same contents.

A later release may add fields to a response, but must not remove or change any. The package
docstring describes the files.

"exchanges" lists operations together with their recorded results.
"""

import gzip
import json
import re
import shutil
import subprocess
import sys
from inspect import getsource
from itertools import chain
from pathlib import Path
from typing import Any

import msgpack
import pytest
from msgspec.msgpack import encode

from dkv._errors import Code
from dkv._packing import unpack
from dkv._protocol import txn as txn_protocol
from dkv._protocol import validation
from dkv._protocol.ops import OPERATIONS
from dkv.client import Client
from dkv_actors.core.kv import access, apply, quota, sessions, state, txn
from dkv_actors.core.messages.codec import decode_frame, encode_frame
from dkv_actors.core.messages.entries import Entry, EntryKind
from dkv_actors.core.messages.messages import PEER_MESSAGE_TYPES
from dkv_actors.core.messages.payloads import read_batch
from tests.storage.golden import log, peer_messages, sample_node, sample_repository
from tests.support.backup.long_history import read_long_history
from tests.support.compatibility.releases import RELEASES, is_released
from tests.support.processes.cluster import Cluster
from tests.support.processes.insecure_dkvctl import run_dkvctl


def for_each_release_with(name: str) -> pytest.MarkDecorator:
    """Run a test for each release that has this file."""
    releases = sorted(path.parent for path in RELEASES.glob(f"*/{name}"))
    return pytest.mark.parametrize("release", releases, ids=[path.name for path in releases])


def read_log(release: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in (release / "log.jsonl").read_text().splitlines()]


def contains(actual: Any, expected: Any) -> bool:
    """Return whether `actual` equals `expected`, ignoring extra dictionary keys at any depth."""
    if isinstance(expected, dict):
        return isinstance(actual, dict) and all(
            key in actual and contains(actual[key], value) for key, value in expected.items()
        )
    if isinstance(expected, list):
        same_length = isinstance(actual, list) and len(actual) == len(expected)
        return same_length and all(map(contains, actual, expected, strict=True))
    return bool(actual == expected)


@pytest.mark.parametrize("restarts", [False, pytest.param(True, marks=pytest.mark.ci)])
@for_each_release_with("log.jsonl")
def test_replayed_log_gives_recorded_hashes_and_responses(release: Path, restarts: bool) -> None:
    records = read_log(release)
    advice = (
        "this breaks compatibility" if is_released(release) else "if intended, `make regenerate`"
    )
    for record, (state_hash, responses) in zip(
        records, log.replay(records, restarts=restarts), strict=True
    ):
        assert (record["description"], state_hash, responses) == (
            record["description"],
            record["hash"],
            record["responses"],
        ), advice


def test_golden_log_covers_all_entry_kinds_writes_and_errors() -> None:
    """A new write operation, entry kind or error code must be added to log.py."""
    records = log.generate_records()
    entries = [Entry(*unpack(bytes.fromhex(r["entry"]), use_list=False)) for r in records]
    assert {entry.kind for entry in entries} == set(EntryKind)
    responses = [response for record in records for response in record["responses"]]
    batches = [read_batch(entry.payload) for entry in entries if entry.kind == EntryKind.COMMANDS]
    requests = [request for batch in batches for request in batch.requests]
    successful_ops = {
        op[0]
        for request, (errors, _revision, _results) in zip(requests, responses, strict=True)
        for index, op in enumerate(request.ops)
        if not {None, index} & {error[0] for error in errors}
    }
    writes = {name for name, row in OPERATIONS.items() if row.route == "write"}
    assert successful_ops == writes - {"take"}  # It only succeeds inside a transaction.
    error_codes = {Code(error[1]).name for errors, *_rest in responses for error in errors}
    sources = "".join(
        map(getsource, (access, apply, quota, state, sessions, validation, txn, txn_protocol))
    )
    assert error_codes == set(re.findall(r"\bCode\.([A-Z_]+)", sources))


@pytest.mark.ci
@for_each_release_with("directory.tar.gz")
def test_node_serves_recorded_data_directory(release: Path, tmp_path: Path) -> None:
    expected = json.loads((release / "expected.json").read_text())
    with Cluster(tmp_path, size=1, secure=False) as cluster:
        sample_node.extract_directory(release / "directory.tar.gz", cluster.data_dir("n1"))
        assert contains(
            sample_node.inspect_directory(cluster.data_dir("n1")), expected["directory"]
        )
        cluster.start()
        cluster.wait_serving()
        with cluster.client() as kv:
            actual = sample_node.read_contents(kv)
            check_long_history(kv, expected)
        assert contains(actual, {name: expected[name] for name in actual})
        check_leases_and_txns(cluster, expected["exchanges"])
        check_access_rules(cluster, release)
        session = expected["session"]
        assert sample_node.send_session_write(cluster, session["session"]) == session["response"]
        with cluster.client() as kv:  # The retry must not have been executed again.
            assert kv.put(b"new", b"v").mod_revision == expected["revision"] + 1
        check_end_of_lease(cluster, expected)
        assert cluster.stop() == {"n1": 0}


def check_long_history(kv: Client, expected: dict[str, Any]) -> None:
    """From dkv 3.0 on, the samples have a long history. Earlier ones have one floor for all."""
    actual = read_long_history(kv)
    if "long_history" in expected:
        assert actual == expected["long_history"]
        assert len({revision for _start, revision in actual["floors"]}) > 1
    else:
        assert actual["floors"] == [["", kv.status().state_machine.compact_revision]]


def check_end_of_lease(cluster: Cluster, expected: dict[str, Any]) -> None:
    """From dkv 2.0 on, the recorded lease keeps its keys."""
    with cluster.client() as kv:
        assert kv.lease_revoke(sample_node.LEASE_WITH_KEYS) == 2
        assert kv.count("leased/") == expected.get("kept_key_count", 0)


def check_leases_and_txns(cluster: Cluster, exchanges: list[dict[str, Any]]) -> None:
    assert sample_node.read_leases(cluster) == sample_node.LEASES
    with sample_node.connect(cluster) as connection:
        for expected in exchanges:
            op = peer_messages.from_json(expected["op"])
            actual = sample_node.exchange(connection, op, expected["session"])
            # The protocol lets a newer node append elements to a result.
            if isinstance(expected["result"], list):
                actual["result"] = actual["result"][: len(expected["result"])]
            assert actual == expected


def check_access_rules(cluster: Cluster, release: Path) -> None:
    expected = json.loads((release / "expected.json").read_text())
    assert contains(sample_node.read_access(cluster), expected["access"])


def restore(cluster: Cluster, *args: str) -> None:
    options = ("--name", "--data-dir", "--initial-cluster=", "--insecure")
    flags = [flag for flag in cluster.flags("n1") if flag.startswith(options)]
    subprocess.run(
        [sys.executable, "-m", "dkv_cli.node.main", "restore", *args, *flags], check=True
    )


@pytest.mark.ci
@pytest.mark.parametrize("position", [1, -1], ids=["before the gap", "newest"])
@for_each_release_with("repository.json")
def test_backup_repository_restores_recorded_state(
    release: Path, position: int, tmp_path: Path
) -> None:
    pytest.importorskip("pyrage")
    expected = json.loads((release / "repository.json").read_text())
    point = expected.pop("points")[position]
    shutil.unpack_archive(release / "repository.zip", tmp_path / "repository")
    args = [str(tmp_path / "repository"), f"--identity={release / 'repository.identity'}"]
    if position != -1:
        args.append(f"--to-revision={point['revision']}")
        expected["leases"] = []
    with Cluster(tmp_path, size=1, secure=False) as cluster:
        restore(cluster, *args)
        cluster.start()
        with cluster.client() as kv:
            assert sample_repository.read_keys(kv) == point["keys"]
            check_long_history(kv, point)
        assert contains(sample_repository.read_leases_and_rules(cluster), expected)


@pytest.mark.ci
@for_each_release_with("backup.dkv")
def test_backup_and_export_restore_the_same_keys(release: Path, tmp_path: Path) -> None:
    expected = json.loads((release / "expected.json").read_text())
    with Cluster(tmp_path, size=1, secure=False) as cluster:
        restore(cluster, str(release / "backup.dkv"))
        cluster.start()
        with cluster.client() as kv:
            restored = {item.key: item.value for item in kv.list()}
            nonempty_leases = {lease: keys for lease, keys in sample_node.LEASES.items() if keys}
            assert sample_node.read_leases(cluster) == (nonempty_leases)
            check_access_rules(cluster, release)
            check_long_history(kv, expected)
            check_end_of_lease(cluster, expected)
            assert kv.delete_range("", "") > 1
            run_dkvctl(cluster, "import", str(release / "export.jsonl"))
            for key in chain(*nonempty_leases.values()):  # An export omits leased keys.
                restored.pop(key, None)
            assert {item.key: item.value for item in kv.list()} == restored


@pytest.mark.ci
@for_each_release_with("etcd_snapshot.db.gz")
def test_snapshot_in_etcds_format_keeps_what_etcd_lacks(release: Path, tmp_path: Path) -> None:
    expected = json.loads((release / "expected.json").read_text())
    file = tmp_path / "snapshot.db"
    file.write_bytes(gzip.decompress((release / "etcd_snapshot.db.gz").read_bytes()))
    with Cluster(tmp_path, size=1, secure=False) as cluster:
        restore(cluster, str(file), "--keep-revision")
        cluster.start()
        with cluster.client() as kv:
            actual = sample_node.read_contents(kv)
            check_long_history(kv, expected)
        for name in ("keys", "read", "at_compact_revision"):
            assert contains(actual[name], expected[name])
        lease = sample_node.LEASE_WITH_KEYS
        assert sample_node.read_leases(cluster) == {lease: sample_node.LEASES[lease]}
        check_access_rules(cluster, release)


def find_message_type(record: dict[str, Any]) -> Any:
    """Look up a message class by its wire tag, because the class may have been renamed."""
    _version, _envelope, [msg] = msgpack.unpackb(bytes.fromhex(record["frame"]))
    return PEER_MESSAGE_TYPES[msg[0]]


def build_message(record: dict[str, Any]) -> Any:
    return find_message_type(record)(*map(peer_messages.from_json, record["fields"].values()))


def read_message_records(release: Path) -> Any:
    return json.loads((release / "messages.json").read_text())


@for_each_release_with("messages.json")
def test_recorded_frame_decodes_to_the_same_message(release: Path) -> None:
    for record in read_message_records(release):
        envelope, messages = decode_frame(bytes.fromhex(record["frame"]))
        assert encode(messages) == encode([build_message(record)])
        assert envelope == peer_messages.ENVELOPE


@for_each_release_with("messages.json")
def test_message_encoding_is_readable_by_older_versions(release: Path) -> None:
    """The encoding must be identical, except for fields that were appended since."""
    for record in read_message_records(release):
        frame = encode_frame(peer_messages.ENVELOPE, [build_message(record)])
        version, envelope, [msg] = msgpack.unpackb(frame, use_list=False)
        old_fields_frame = msgpack.packb((version, envelope, [msg[: 1 + len(record["fields"])]]))
        assert old_fields_frame.hex() == record["frame"], record["type"]


@for_each_release_with("messages.json")
def test_message_fields_keep_their_positions(release: Path) -> None:
    """The other tests fill fields by position, so they would miss a swap. Renames are allowed."""
    for record in read_message_records(release):
        fields = find_message_type(record).__struct_fields__
        positions = {name: index for index, name in enumerate(record["fields"])}
        assert {name: fields.index(name) for name in fields if name in positions} == {
            name: positions[name] for name in fields if name in positions
        }


def test_the_golden_files_exist() -> None:
    """If the files were missing, the parametrized tests would silently not run."""
    for name in (
        "1.0/backup.dkv",
        "1.0/repository.json",
        "1.0/levels.json",
        "1.0/log.jsonl",
        "1.0/messages.json",
        "1.0/directory.tar.gz",
        "2.0/levels.json",
        "2.0/log.jsonl",
        "3.0/directory.tar.gz",
        "3.0/repository.json",
    ):
        assert (RELEASES / name).exists()
