"""Backups of real nodes: saved under load, restored into a new cluster, refused when damaged."""

import json
import os
import threading
import time
from io import TextIOWrapper
from pathlib import Path
from typing import Any

import pytest

from dkv.client import Client
from dkv.errors import ExitCode
from dkv.kv.revision_gaps import FIXED_JUMP
from dkv.kv.state import MAX_RECENT_HASHES
from dkv_cli.exit_codes import Exit
from tests.support.dkvctl import Ctl
from tests.support.processes.cluster import Cluster
from tests.support.processes.restore import restore, restore_all


class Load:
    """A client that puts until it is stopped. It counts the acknowledged puts, and rests at `most`:
    a node must still remember the state hash at the backup's entry."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._enough = threading.Event()
        self.acknowledged = 0
        self.most = MAX_RECENT_HASHES * 3 // 4
        self._thread = threading.Thread(target=self._run)

    def __enter__(self) -> "Load":
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._enough.set()
        self._thread.join()

    def _run(self) -> None:
        with self._cluster.client() as kv:
            while not self._enough.wait(0.002):
                if self.acknowledged < self.most:
                    kv.put(b"load/%d" % (self.acknowledged % 50), b"%d" % self.acknowledged)
                    self.acknowledged += 1


def fill(kv: Client, count: int, size: int) -> None:
    with kv.pipeline() as many:
        for number in range(count):
            many.put(b"key/%05d" % number, os.urandom(size))


@pytest.mark.smoke
def test_a_backup_made_under_load_is_restored_with_the_same_hash(
    cluster: Cluster, tmp_path: Path
) -> None:
    """A node that serves the backup is killed meanwhile. The full pipe holds the save up."""
    ctl = Ctl(cluster, tmp_path)
    file = tmp_path / "a.dkv"
    with cluster.client() as kv:
        fill(kv, 3_000, 4_000)
    with Load(cluster) as load:
        with ctl.start("snapshot", "save", "-", "--timeout=30") as saving:
            assert isinstance(saving.stdout, TextIOWrapper)
            first = saving.stdout.buffer.read(1_000_000)
            cluster.kill("n3")
            assert saving.poll() is None
            file.write_bytes(first + saving.stdout.buffer.read())
            _out, err = saving.communicate(timeout=60)
        assert saving.returncode == Exit.DONE, err
        load.most = load.acknowledged + 20
        _wait(lambda: load.acknowledged >= load.most)
    assert "hash " in err
    code, said = ctl.run("snapshot", "inspect", "a.dkv", "-o", "json")
    assert code == Exit.DONE, said
    found = json.loads(said)
    assert 3_000 <= found["keys"] <= 3_050
    cluster.start("n3")
    cluster.wait_serving("n3")
    with cluster.client("n1") as kv:  # unlike the restarted n3, it remembers that entry's hash
        assert kv.state_hash(found["index"])["hash"] == found["state_hash"]
        expected = [i[:5] for i in kv.list(b"key/")]
        assert kv.page(b"load/", limit=1).revision > found["revision"]
        then = [i[:5] for i in kv.list(b"", revision=found["revision"])]
    with Cluster(tmp_path / "new") as new:
        restore_all(new, file)
        new.start()
        new.wait_serving()
        for name in new.names:
            with new.client(name) as kv:
                assert kv.state_hash(found["index"])["hash"] == found["state_hash"]
                assert [i[:5] for i in kv.list(b"key/")] == expected
                assert [i[:5] for i in kv.list(b"")] == then
        with new.client() as kv:
            assert kv.put(b"new", b"v").revision > found["revision"] + FIXED_JUMP
        assert Ctl(new, tmp_path).run("check", "hash")[0] == Exit.DONE
        new.stop("n2")
        new.start("n2")
        new.wait_serving("n2")


def _wait(holds: Any) -> None:
    give_up = time.monotonic() + 30
    while not holds():
        assert time.monotonic() < give_up
        time.sleep(0.002)


def test_a_backup_with_a_flipped_bit_is_refused_by_name(node: Cluster, tmp_path: Path) -> None:
    ctl = Ctl(node, tmp_path)
    file = tmp_path / "a.dkv"
    with node.client() as kv:
        fill(kv, 200, 2_000)
    assert ctl.run("snapshot", "save", "a.dkv")[0] == Exit.DONE
    assert [p.name for p in tmp_path.glob("a.dkv*")] == ["a.dkv"]
    assert file.stat().st_mode & 0o777 == 0o600
    sound = file.read_bytes()
    for place in (3, 40, len(sound) // 2, len(sound) - 5):
        damaged = bytearray(sound)
        damaged[place] ^= 8
        (tmp_path / "b.dkv").write_bytes(damaged)
        code, said = ctl.run("snapshot", "inspect", "b.dkv")
        assert (code, "b.dkv" in said) == (Exit.USAGE, True), said
        made = restore(node, tmp_path / "b.dkv", "n1", directory=tmp_path / "new")
        assert made.returncode == ExitCode.MISCONFIGURED
        assert "b.dkv" in made.stderr
        assert not (tmp_path / "new").exists()
    assert "Traceback" not in said + made.stderr
    assert restore(node, file, "n1", directory=tmp_path / "new").returncode == 0
    assert (
        restore(node, file, "n1", directory=tmp_path / "new").returncode == ExitCode.MISCONFIGURED
    )


def test_a_save_replaces_a_file_only_with_force_and_needs_an_admin(
    node: Cluster, tmp_path: Path
) -> None:
    ctl = Ctl(node, tmp_path)
    file = tmp_path / "a.dkv"
    file.write_text("precious")
    code, said = ctl.run("snapshot", "save", "a.dkv")
    assert (code, "--force" in said) == (Exit.USAGE, True)
    assert file.read_text() == "precious"
    assert ctl.run("snapshot", "save", "a.dkv", "--force")[0] == Exit.DONE
    assert ctl.run("snapshot", "inspect", "a.dkv")[0] == Exit.DONE
    certs = node.directory / "certs"
    writer = [f"--cert={certs / 'writer.cert'}", f"--key={certs / 'writer.key'}"]
    assert ctl.run("snapshot", "save", "b.dkv", *writer)[0] == Exit.DENIED
    assert ctl.run("snapshot", "save", "none/b.dkv")[0] == Exit.USAGE
    node.stop()
    assert ctl.run("snapshot", "save", "b.dkv", "--timeout=1")[0] == Exit.UNAVAILABLE
    assert [p.name for p in tmp_path.glob("b.dkv*")] == []


def test_a_folder_keeps_the_newest_backups_and_loses_none_to_a_failed_save(
    node: Cluster, tmp_path: Path
) -> None:
    ctl = Ctl(node, tmp_path)
    directory = tmp_path / "backups"
    directory.mkdir()
    saved: set[Path] = set()
    for _ in range(3):
        assert ctl.run("snapshot", "save", "backups", "--keep=2")[0] == Exit.DONE
        saved |= {*directory.iterdir()}
    assert (len(saved), sorted(directory.iterdir())) == (3, sorted(saved)[1:])
    assert ctl.run("snapshot", "inspect", str(max(saved)))[0] == Exit.DONE
    node.stop()
    assert ctl.run("snapshot", "save", "backups", "--keep=1", "--timeout=1")[0] == Exit.UNAVAILABLE
    assert sorted(directory.iterdir()) == sorted(saved)[1:]


def test_an_export_can_be_imported_again(node: Cluster, tmp_path: Path) -> None:
    ctl = Ctl(node, tmp_path)
    pairs = {b"a/text": "жа".encode(), b"a/\xff": b"\0\xff", b"a/empty": b"", b"b": b'"\n\x1b'}
    with node.client() as kv:
        for key, value in pairs.items():
            revision = kv.put(key, value).revision
        kv.put(b"a/text", b"later")
    assert ctl.run("export", "all.jsonl", f"--revision={revision}")[0] == Exit.DONE
    assert ctl.run("export", "all.jsonl")[0] == Exit.USAGE
    code, said = ctl.run("export", "-", "--prefix=a/", "-o", "table")
    assert (code, said.count('"key"'), "later" in said) == (Exit.DONE, 3, True)
    code, said = ctl.run("export", "-", "--revision=99999")
    assert (code, "does not exist yet" in said) == (Exit.UNMET, True), said
    with node.client() as kv:
        kv.delete_prefix(b"")
    assert ctl.run("import", "all.jsonl")[0] == Exit.DONE
    with node.client() as kv:
        assert {i.key: i.value for i in kv.list(b"")} == pairs
