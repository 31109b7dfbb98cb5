"""Every release reads the files of earlier ones, and they say what they said then.

A later release may add to an answer, but everything that was there must still be there.
"""

import json
import re
import subprocess
import sys
from inspect import getsource
from itertools import chain
from pathlib import Path
from typing import Any

import msgpack
import pytest

from dkv.errors import Code
from dkv.kv import access, apply, sessions, state, txn
from dkv.messages.codec import decode_frame, encode_frame
from dkv.messages.entries import Entry, EntryKind, Request, read_batch
from dkv.messages.messages import PEER_MESSAGE_TYPES
from dkv.packing import unpack
from dkv.protocol import txn as bodies
from dkv.protocol import validation as checking
from dkv.protocol.ops import OPERATIONS
from tests.storage.golden import RELEASES, letters, life, log
from tests.support.processes.cluster import Cluster

WITHOUT_LEASES = ("0.2",)
WITHOUT_RIGHTS = (*WITHOUT_LEASES, "0.3")
OBSOLETE = (RELEASES / "0.1" / "backup.dkv", RELEASES / "0.3" / "directory.tar.gz")


def with_file(name: str) -> pytest.MarkDecorator:
    """Run a test for each release that has this file in a supported format."""
    releases = sorted(path.parent for path in RELEASES.glob(f"*/{name}") if path not in OBSOLETE)
    return pytest.mark.parametrize("release", releases, ids=[path.name for path in releases])


def log_of(release: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in (release / "log.jsonl").read_text().splitlines()]


def still_says(found: Any, then: Any) -> bool:
    """Return whether everything in `then` is still in `found`. Maps may have grown."""
    if isinstance(then, dict):
        return isinstance(found, dict) and all(
            key in found and still_says(found[key], value) for key, value in then.items()
        )
    if isinstance(then, list):
        same = isinstance(found, list) and len(found) == len(then)
        return same and all(map(still_says, found, then))
    return bool(found == then)


# -- the log ---------------------------------------------------------------------------------------
@pytest.mark.parametrize("restarts", [False, True])
@with_file("log.jsonl")
def test_a_log_gives_the_same_states_and_answers(release: Path, restarts: bool) -> None:
    records = log_of(release)
    for record, (state_hash, answers) in zip(
        records, log.replay(records, restarts=restarts), strict=True
    ):
        assert (record["about"], state_hash, answers) == (
            record["about"],
            record["hash"],
            record["answers"],
        )


def test_the_log_of_this_release_has_everything_that_can_be_applied() -> None:
    """A new operation, kind of entry or refusal must be added to `log.py`."""
    records = log.records()
    entries = [Entry(*unpack(bytes.fromhex(r["entry"]), use_list=False)) for r in records]
    assert {entry.kind for entry in entries} == set(EntryKind)
    answers = [answer for record in records for answer in record["answers"]]
    batches = [read_batch(entry.payload) for entry in entries if entry.kind == EntryKind.COMMANDS]
    requests = [request for batch in batches for request in batch.requests]
    done = {
        op[0]
        for request, (errors, _revision, _results) in zip(requests, answers, strict=True)
        for place, op in enumerate(Request(*request).ops)
        if not {None, place} & {error[0] for error in errors}
    }
    assert done == {name for name, row in OPERATIONS.items() if row.route == "write"}
    refused = {Code(error[1]).name for errors, *_rest in answers for error in errors}
    sources = "".join(map(getsource, (access, apply, state, sessions, checking, txn, bodies)))
    assert refused == set(re.findall(r"\bCode\.([A-Z_]+)", sources))


# -- a directory -----------------------------------------------------------------------------------
@with_file("directory.tar.gz")
def test_a_node_starts_on_a_directory_and_serves_everything(release: Path, tmp_path: Path) -> None:
    then = json.loads((release / "facts.json").read_text())
    with Cluster(tmp_path, size=1, secure=False) as cluster:
        life.unpack(release / "directory.tar.gz", cluster.data_dir("n1"))
        assert still_says(life.read(cluster.data_dir("n1")), then["directory"])
        cluster.start()
        cluster.wait_serving()
        with cluster.client() as kv:
            now = life.told(kv)
        assert still_says(now, {name: then[name] for name in now})
        check_level_2(cluster, then["exchanges"])
        check_level_3(cluster, release)
        session = then["session"]
        assert life.write_in(cluster, session["session"]) == session["answer"]
        with cluster.client() as kv:  # the retry was not executed again
            assert kv.put(b"new", b"v").revision == then["revision"] + 1
        assert cluster.stop() == {"n1": 0}


def check_level_2(cluster: Cluster, exchanges: list[dict[str, Any]]) -> None:
    assert life.leases(cluster) == life.LEASES
    with life.connected(cluster) as caller:
        for then in exchanges:
            assert life.exchange(caller, letters.from_json(then["op"]), then["session"]) == then


def check_level_3(cluster: Cluster, release: Path) -> None:
    if release.name not in WITHOUT_RIGHTS:
        then = json.loads((release / "facts.json").read_text())
        assert still_says(life.access(cluster), then["access"])


# -- a backup and an export ------------------------------------------------------------------------
@with_file("backup.dkv")
def test_a_backup_and_an_export_bring_back_the_same_keys(release: Path, tmp_path: Path) -> None:
    with Cluster(tmp_path, size=1, secure=False) as cluster:
        options = ("--name", "--data-dir", "--initial-cluster=", "--insecure")
        flags = [flag for flag in cluster.flags("n1") if flag.startswith(options)]
        command = [
            sys.executable,
            "-m",
            "dkv_cli.node.main",
            "restore",
            str(release / "backup.dkv"),
        ]
        subprocess.run([*command, *flags], check=True)
        cluster.start()
        with cluster.client() as kv:
            restored = {item.key: item.value for item in kv.list()}
            with_keys = {lease: keys for lease, keys in life.LEASES.items() if keys}
            assert life.leases(cluster) == ({} if release.name in WITHOUT_LEASES else with_keys)
            check_level_3(cluster, release)
            assert kv.delete_prefix(b"") == len(restored) > 1
            life.ctl(cluster, "import", str(release / "export.jsonl"))
            for key in chain(*with_keys.values()):  # an export leaves them out
                restored.pop(key, None)
            assert {item.key: item.value for item in kv.list()} == restored


# -- letters ---------------------------------------------------------------------------------------
def kind_of(record: dict[str, Any]) -> Any:
    """Find the class by its tag, because it may have another name today."""
    _version, _envelope, [msg] = msgpack.unpackb(bytes.fromhex(record["frame"]))
    return PEER_MESSAGE_TYPES[msg[0]]


def letter_of(record: dict[str, Any]) -> Any:
    return kind_of(record)(*map(letters.from_json, record["fields"].values()))


def letters_of(release: Path) -> Any:
    return json.loads((release / "letters.json").read_text())


@with_file("letters.json")
def test_an_old_frame_gives_the_same_letter(release: Path) -> None:
    for record in letters_of(release):
        envelope, found = decode_frame(bytes.fromhex(record["frame"]))
        assert found == [letter_of(record)]
        assert envelope == letters.ENVELOPE


@with_file("letters.json")
def test_a_letter_is_encoded_so_that_older_versions_can_read_it(release: Path) -> None:
    """The bytes are equal. A letter that has grown since begins with the same fields."""
    for record in letters_of(release):
        written = encode_frame(letters.ENVELOPE, [letter_of(record)])
        version, envelope, [msg] = msgpack.unpackb(written, use_list=False)
        known = msgpack.packb((version, envelope, [msg[: 1 + len(record["fields"])]]))
        assert known.hex() == record["frame"], record["letter"]


@with_file("letters.json")
def test_a_field_of_a_letter_keeps_its_position(release: Path) -> None:
    """If two numbers changed places, the bytes would be equal. Another name does no harm."""
    for record in letters_of(release):
        now = kind_of(record).__struct_fields__
        places = {name: place for place, name in enumerate(record["fields"])}
        assert {n: now.index(n) for n in now if n in places} == {
            n: places[n] for n in now if n in places
        }


def test_the_golden_files_exist() -> None:
    """Without files there would be no tests, and nothing could fail."""
    names = {path.parent.name for path in RELEASES.glob("*/backup.dkv")}
    assert names >= {"0.1", "0.2", "0.3", "0.4"}
    logs = {path.parent.name for path in RELEASES.glob("*/log.jsonl")}
    assert logs == names - {"0.1", "0.2", "0.3"}
