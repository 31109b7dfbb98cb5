"""`dkvctl check` on a running cluster."""

import json
import signal
from pathlib import Path

import pytest

from dkv.client._engine.witnesses import Witnesses
from dkv.testing import MemoryCluster
from dkv_cli.exit_codes import Exit
from dkv_services.check.linearizability import KeyVerdict, check, read_history, write_line
from dkv_services.check.linearizability.recorder import AsyncRecorder, Recorder
from tests.support.processes.cluster import Cluster
from tests.support.processes.dkvctl import Ctl
from tests.support.waiting import WAIT_TIMEOUT_S


def test_linearizability_check_passes_and_removes_its_keys(
    shared_cluster: Cluster, tmp_path: Path
) -> None:
    ctl = Ctl(shared_cluster, tmp_path)
    code, output = ctl.run("check", "linearizable", "--seconds=1", "--history=h.jsonl")
    assert code == Exit.OK, output
    assert "h.jsonl: linearizable" in output
    history = read_history((tmp_path / "h.jsonl").read_text().splitlines())
    assert history
    assert all(f"{operation.node} " in output for operation in history if operation.node)
    with shared_cluster.client() as kv:
        assert kv.count(b"dkvctl-check/") == 0


@pytest.mark.parametrize("believes_witnesses", [True, False])
def test_linearizability_check_needs_witnessed_reads(
    shared_cluster: Cluster, tmp_path: Path, monkeypatch, believes_witnesses: bool
) -> None:
    async def read_often(recorder: AsyncRecorder, key: bytes) -> None:
        for _ in range(100 - len(recorder.history)):
            await get(recorder, key)

    # However slow the machine is, each reader makes enough reads.
    get = AsyncRecorder.get
    monkeypatch.setattr(AsyncRecorder, "get", read_often)
    if not believes_witnesses:
        monkeypatch.setattr(Witnesses, "choose", lambda *_arguments, **_options: None)
    line = f"check linearizable -o json --clients=1 --seconds=1 --history={tmp_path / 'h'}"
    output = shared_cluster.ctl(line, code=Exit.OK if believes_witnesses else Exit.UNHEALTHY)
    report, _end = json.JSONDecoder().raw_decode(output)
    assert bool(report["witnessed"]) == believes_witnesses


def test_linearizability_check_without_a_write_is_inconclusive(
    shared_cluster: Cluster, tmp_path: Path
) -> None:
    line = f"check linearizable --seconds=0.1 --history={tmp_path / 'h'}"
    output = shared_cluster.ctl(line, code=Exit.UNHEALTHY, principal="reader")
    assert "no write succeeded: permission denied" in output
    assert "Verified" not in output


def test_interrupted_check_cleans_up_and_keeps_its_history(
    shared_cluster: Cluster, tmp_path: Path
) -> None:
    process = Ctl(shared_cluster, tmp_path).start("check", "linearizable", "--seconds=600")
    with process, shared_cluster.client() as kv, kv.watch(prefix="dkvctl-check/") as writes:
        for _ in range(200):
            assert writes.next(WAIT_TIMEOUT_S)
        process.send_signal(signal.SIGINT)
        assert process.wait(WAIT_TIMEOUT_S) == Exit.INTERRUPTED
        assert kv.count(b"dkvctl-check/") == 0
    (history_file,) = tmp_path.glob("dkvctl-check-*.jsonl")
    history = read_history(history_file.read_text().splitlines())
    assert {operation.node for operation in history} >= set(shared_cluster.names)
    # "cap" is a compare-and-put.
    assert {operation.op for operation in history} == {"get", "put", "cap", "delete"}
    assert check(history).verdict is KeyVerdict.LINEARIZABLE


@pytest.mark.alone
def test_hash_check_compares_nodes_and_reports_unreachable_ones(
    cluster: Cluster, tmp_path: Path
) -> None:
    ctl = Ctl(cluster, tmp_path)
    with cluster.client() as kv:
        for n in range(10):
            kv.put(b"k%d" % n, b"v")
    code, output = ctl.run("check", "hash", "-o", "json")
    assert code == Exit.OK
    rows = json.loads(output)
    assert [row["node"] for row in rows] == cluster.names
    assert {row["verdict"] for row in rows} == {"equal"}
    assert len({(row["index"], row["state_hash"]) for row in rows}) == 1
    follower = next(name for name in cluster.names if name != cluster.leader())
    cluster.kill(follower)
    code, output = ctl.run("check", "hash", "--timeout=3s")
    assert code == Exit.UNAVAILABLE
    assert output.count("equal") == 2
    assert f"{follower}: " in output


def test_without_a_cluster_a_check_fails_and_leaves_no_file(tmp_path: Path) -> None:
    ctl = Ctl(Cluster(tmp_path / "cluster"), tmp_path)
    assert ctl.run("check", "hash", "--timeout=0.1s").code == Exit.UNAVAILABLE
    assert ctl.run("check", "linearizable", "--timeout=0.1s").code == Exit.UNAVAILABLE
    assert not list(tmp_path.glob("*.jsonl"))


def test_recorder_builds_a_history_from_responses(memory: MemoryCluster) -> None:
    with memory.client() as kv:
        # "one" names the client in the history. The optional last argument of `put` and `delete` is
        # the revision that the key must have.
        recorder = Recorder(kv, "one")
        assert recorder.get(b"k") is not None
        put = recorder.put(b"k", b"\xff")
        assert put is not None
        failed_put = recorder.put(b"k", b"w", put.revision + 1 if put.revision else 0)
        delete = recorder.delete(b"k", put.revision)
        second_delete = recorder.delete(b"k")
    assert failed_put is not None
    assert delete is not None
    assert second_delete is not None
    assert (failed_put.ok, failed_put.revision) == (False, put.revision)
    assert (delete.found, delete.revision) == (True, (put.revision or 0) + 1)
    assert (second_delete.found, second_delete.revision) == (False, None)
    assert len(recorder.history) == 5
    lines = [write_line(operation) for operation in recorder.history]
    assert read_history(lines) == recorder.history
    assert check(recorder.history).verdict is KeyVerdict.LINEARIZABLE
