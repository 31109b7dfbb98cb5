"""Backups of real nodes: saving under load, restoring, and rejecting corrupt files."""

import json
import os
import threading
from collections.abc import Iterable
from io import TextIOWrapper
from pathlib import Path

import pytest

from dkv._errors import ExitCode
from dkv._protocol import ops
from dkv.client import Client, Item
from dkv.recipes import WorkQueue
from dkv_actors.core.kv.revision_gaps import FIXED_JUMP
from dkv_actors.core.kv.state import MAX_RECENT_HASHES
from dkv_cli.exit_codes import Exit
from tests.support.processes.cluster import Cluster
from tests.support.processes.dkvctl import Ctl
from tests.support.processes.restore import restore, restore_cluster
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until


class BackgroundWriter:
    """A background thread that keeps writing, but pauses after `max_puts` acknowledged puts.

    Nodes remember only their most recent state hashes. The limit ensures that the hash at the
    backup's log index is still available afterwards.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._stop = threading.Event()
        self.acknowledged = 0
        self.max_puts = MAX_RECENT_HASHES * 3 // 4
        self._thread = threading.Thread(target=self._run)

    def __enter__(self) -> BackgroundWriter:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()

    def _run(self) -> None:
        with self._cluster.client() as kv:
            while not self._stop.wait(0.002):
                if self.acknowledged < self.max_puts:
                    kv.put(b"load/%d" % (self.acknowledged % 50), b"%d" % self.acknowledged)
                    self.acknowledged += 1


def summarize(items: Iterable[Item]) -> list[tuple[object, ...]]:
    """Return the fields of each item that a restore must preserve."""
    return [
        (item.key, item.value, item.mod_revision, item.create_revision, item.version)
        for item in items
    ]


def fill(kv: Client, count: int, size: int) -> None:
    # In one long pipeline, the last puts could time out on a busy machine.
    for start in range(0, count, 100):
        with kv.pipeline() as pipeline:
            for number in range(start, min(start + 100, count)):
                pipeline.put(b"key/%05d" % number, os.urandom(size))
    assert kv.count(b"key/") == count


def test_backup_taken_under_load_restores_to_the_same_hash(
    cluster: Cluster, tmp_path: Path
) -> None:
    """A node is killed during the save, which is blocked on a full pipe at that point."""
    ctl = Ctl(cluster, tmp_path)
    file = tmp_path / "a.dkv"
    with cluster.client() as kv:
        fill(kv, 3_000, 4_000)
    with BackgroundWriter(cluster) as load:
        with ctl.start("snapshot", "save", "-", "--timeout=30s") as process:
            assert isinstance(process.stdout, TextIOWrapper)
            first_chunk = process.stdout.buffer.read(1_000_000)
            cluster.kill("n3")
            assert process.poll() is None
            file.write_bytes(first_chunk + process.stdout.buffer.read())
            _out, err = process.communicate(timeout=60)
        assert process.returncode == Exit.OK, err
        load.max_puts = load.acknowledged + 20
        wait_until(lambda: load.acknowledged >= load.max_puts, "20 more puts")
    assert "hash " in err
    code, output = ctl.run("snapshot", "inspect", "a.dkv", "-o", "json")
    assert code == Exit.OK, output
    metadata = json.loads(output)
    assert 3_000 <= metadata["keys"] <= 3_050
    cluster.start("n3")
    cluster.wait_serving("n3")
    with cluster.client("n1") as kv:  # Unlike the restarted n3, n1 still remembers the hash.
        assert kv.execute(ops.Hash(metadata["applied_index"])).result[1] == metadata["state_hash"]
        expected = summarize(kv.list(b"key/"))
        assert kv.page(b"load/", limit=1).store_revision > metadata["revision"]
        items_at_backup = summarize(kv.list(b"", revision=metadata["revision"]))
    with Cluster(tmp_path / "new") as new_cluster:
        restore_cluster(new_cluster, file)
        new_cluster.start()
        new_cluster.wait_serving()
        for name in new_cluster.names:
            with new_cluster.client(name) as kv:
                assert (
                    kv.execute(ops.Hash(metadata["applied_index"])).result[1]
                    == metadata["state_hash"]
                )
                assert summarize(kv.list(b"key/")) == expected
                assert summarize(kv.list(b"")) == items_at_backup
        with new_cluster.client() as kv:
            # A restore skips at least FIXED_JUMP revisions, so that no revision is used twice.
            assert kv.put(b"new", b"v").mod_revision > metadata["revision"] + FIXED_JUMP
        assert Ctl(new_cluster, tmp_path).run("check", "hash").code == Exit.OK
        new_cluster.stop("n2")
        new_cluster.start("n2")
        new_cluster.wait_serving("n2")


@pytest.mark.nightly
def test_work_queue_continues_after_a_restore(node: Cluster, tmp_path: Path) -> None:
    with node.client() as kv:
        queue = WorkQueue(kv, "q")
        ids = {value: queue.put(value) for value in ("dead", "claimed", "delayed", "waiting")}
        WorkQueue(kv, "q", max_attempts=1).claim().retry()
        with queue.claim() as old_job:
            queue.claim().retry(3_600)
            (delayed,) = queue.list("delayed")
            assert Ctl(node, tmp_path).run("snapshot", "save", "a.dkv").code == Exit.OK
    with Cluster(tmp_path / "new") as new_cluster:
        restore_cluster(new_cluster, tmp_path / "a.dkv")
        new_cluster.start()
        new_cluster.wait_serving()
        with new_cluster.client() as kv:
            queue = WorkQueue(kv, "q")
            ids["new"] = queue.put("new")
            assert ids["new"] > ids["waiting"]

            def finish_job(source: WorkQueue) -> tuple[str, int, bool]:
                job = source.claim(WAIT_TIMEOUT_S)
                assert job is not None
                assert job.id == ids[job.text]
                assert job.token > old_job.token
                job.ack()
                return job.text, job.attempt, job.interrupted

            finished = {finish_job(queue) for _ in range(3)}
            assert finished == {("waiting", 1, False), ("new", 1, False), ("claimed", 1, True)}
            assert queue.claim(timeout=0) is None
            assert queue.list("delayed") == [delayed]
            assert (delayed.id, delayed.attempts) == (ids["delayed"], 1)
            assert queue.cancel(delayed.id)
            assert finish_job(queue.dead_letters) == ("dead", 1, False)
            assert kv.count("q/") == 0


def test_backup_with_a_flipped_bit_is_rejected(node: Cluster, tmp_path: Path) -> None:
    ctl = Ctl(node, tmp_path)
    file = tmp_path / "a.dkv"
    with node.client() as kv:
        fill(kv, 200, 2_000)
    assert ctl.run("snapshot", "save", "a.dkv").code == Exit.OK
    assert [p.name for p in tmp_path.glob("a.dkv*")] == ["a.dkv"]
    assert file.stat().st_mode & 0o777 == 0o600
    original = file.read_bytes()
    for offset in (3, 40, len(original) // 2, len(original) - 5):
        corrupt = bytearray(original)
        corrupt[offset] ^= 8
        (tmp_path / "b.dkv").write_bytes(corrupt)
        code, output = ctl.run("snapshot", "inspect", "b.dkv")
        assert (code, "b.dkv" in output) == (Exit.USAGE, True), output
        result = restore(node, tmp_path / "b.dkv", "n1", directory=tmp_path / "new")
        assert result.returncode == ExitCode.MISCONFIGURED
        assert "b.dkv" in result.stderr
        assert not list((tmp_path / "new").glob("*.db"))
    assert "Traceback" not in output + result.stderr
    assert restore(node, file, "n1", directory=tmp_path / "new").returncode == 0
    assert (
        restore(node, file, "n1", directory=tmp_path / "new").returncode == ExitCode.MISCONFIGURED
    )


def test_save_requires_an_admin_and_overwrites_only_with_force(
    node: Cluster, tmp_path: Path
) -> None:
    ctl = Ctl(node, tmp_path)
    file = tmp_path / "a.dkv"
    file.write_text("precious")
    code, output = ctl.run("snapshot", "save", "a.dkv")
    assert (code, "--force" in output) == (Exit.USAGE, True)
    assert file.read_text() == "precious"
    assert ctl.run("snapshot", "save", "a.dkv", "--force").code == Exit.OK
    assert ctl.run("snapshot", "inspect", "a.dkv").code == Exit.OK
    certs = node.directory / "certs"
    writer = [f"--cert={certs / 'writer.cert'}", f"--key={certs / 'writer.key'}"]
    assert ctl.run("snapshot", "save", "b.dkv", *writer).code == Exit.DENIED
    assert ctl.run("snapshot", "save", "none/b.dkv").code == Exit.USAGE
    node.stop()
    assert ctl.run("snapshot", "save", "b.dkv", "--timeout=0.1s").code == Exit.UNAVAILABLE
    assert [p.name for p in tmp_path.glob("b.dkv*")] == []


def test_export_and_import_round_trip(node: Cluster, tmp_path: Path) -> None:
    ctl = Ctl(node, tmp_path)
    pairs = {b"a/text": "жа".encode(), b"a/\xff": b"\0\xff", b"a/empty": b"", b"b": b'"\n\x1b'}
    with node.client() as kv:
        for key, value in pairs.items():
            revision = kv.put(key, value).mod_revision
        kv.put(b"a/text", b"later")
    assert ctl.run("export", "all.jsonl", f"--revision={revision}").code == Exit.OK
    assert ctl.run("export", "all.jsonl").code == Exit.USAGE
    code, output = ctl.run("export", "-", "--prefix=a/", "-o", "table")
    assert (code, output.count('"key"'), "later" in output) == (Exit.OK, 3, True)
    code, output = ctl.run("export", "-", "--revision=99999")
    assert (code, "99999" in output) == (Exit.FAILED, True), output
    with node.client() as kv:
        kv.delete_range("", "")
    assert ctl.run("import", "all.jsonl").code == Exit.OK
    with node.client() as kv:
        assert {i.key: i.value for i in kv.list(b"")} == pairs
