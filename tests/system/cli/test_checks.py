"""`dkvctl check` on a running cluster."""

import json
import signal
import time
from pathlib import Path

from dkv.linearizability import KeyVerdict, check, read_history, write_line
from dkv.linearizability.recorder import Recorder
from dkv_cli.exit_codes import Exit
from tests.support.dkvctl import Ctl
from tests.support.processes.cluster import Cluster
from tests.support.waiting import WAIT_TIMEOUT_S


def test_a_check_leaves_the_cluster_as_it_was(cluster: Cluster, tmp_path: Path) -> None:
    ctl = Ctl(cluster, tmp_path)
    code, said = ctl.run("check", "linearizable", "--seconds=2", "--history=h.jsonl")
    assert code == Exit.DONE, said
    assert "h.jsonl: linearizable" in said
    assert all(f"{name} " in said for name in cluster.names)
    history = read_history((tmp_path / "h.jsonl").read_text().splitlines())
    assert len(history) > 50
    assert {o.node for o in history} >= set(cluster.names)
    assert {o.op for o in history} == {"get", "put", "cap", "delete"}
    assert check(history).verdict is KeyVerdict.LINEARIZABLE
    with cluster.client() as kv:
        assert kv.count(b"dkvctl-check/") == 0


def test_an_interrupted_check_cleans_up(node: Cluster, tmp_path: Path) -> None:
    process = Ctl(node, tmp_path).start("check", "linearizable", "--seconds=600")
    with process, node.client() as kv:
        give_up = time.monotonic() + WAIT_TIMEOUT_S
        while not kv.count(b"dkvctl-check/"):
            assert time.monotonic() < give_up
        process.send_signal(signal.SIGINT)
        assert process.wait(WAIT_TIMEOUT_S) == Exit.INTERRUPTED
        assert kv.count(b"dkvctl-check/") == 0
    (written,) = tmp_path.glob("dkvctl-check-*.jsonl")
    assert read_history(written.read_text().splitlines())


def test_hashes_are_compared_and_silent_nodes_are_named(cluster: Cluster, tmp_path: Path) -> None:
    ctl = Ctl(cluster, tmp_path)
    with cluster.client() as kv:
        for n in range(10):
            kv.put(b"k%d" % n, b"v")
    code, said = ctl.run("check", "hash", "-o", "json")
    assert code == Exit.DONE
    rows = json.loads(said)
    assert [r["node"] for r in rows] == cluster.names
    assert {r["verdict"] for r in rows} == {"equal"}
    assert len({(r["index"], r["state_hash"]) for r in rows}) == 1
    silent = next(name for name in cluster.names if name != cluster.leader())
    cluster.kill(silent)
    code, said = ctl.run("check", "hash", "--timeout=3")
    assert code == Exit.UNAVAILABLE
    assert said.count("equal") == 2
    assert f"{silent}: " in said


def test_without_a_cluster_a_check_fails_and_leaves_no_file(tmp_path: Path) -> None:
    ctl = Ctl(Cluster(tmp_path / "cluster"), tmp_path)
    assert ctl.run("check", "hash", "--timeout=0.5")[0] == Exit.UNAVAILABLE
    assert ctl.run("check", "linearizable", "--timeout=0.5")[0] == Exit.UNAVAILABLE
    assert not list(tmp_path.glob("*.jsonl"))


def test_a_recorder_writes_a_clients_answers_into_a_history(node: Cluster) -> None:
    with node.client() as kv:
        recorder = Recorder(kv, "one")
        assert recorder.get(b"k") is not None
        put = recorder.put(b"k", b"\xff")
        assert put is not None
        refused = recorder.put(b"k", b"w", put.revision + 1 if put.revision else 0)
        deleted = recorder.delete(b"k", put.revision)
        again = recorder.delete(b"k")
    assert refused is not None
    assert deleted is not None
    assert again is not None
    assert (refused.ok, refused.revision) == (False, put.revision)
    assert (deleted.found, deleted.revision) == (True, (put.revision or 0) + 1)
    assert (again.found, again.revision) == (False, None)
    assert len(recorder.history) == 5
    lines = [write_line(o) for o in recorder.history]
    assert read_history(lines) == recorder.history
    assert check(recorder.history).verdict is KeyVerdict.LINEARIZABLE
