"""`dkvctl bench` reports consistent numbers on a running cluster, with and without faults."""

import json
import signal
from pathlib import Path
from typing import Any

import pytest

from dkv_cli.exit_codes import Exit
from tests.support.processes.cluster import Cluster
from tests.support.processes.dkvctl import Ctl
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until


def parse_report(out: str) -> dict[str, Any]:
    report: dict[str, Any] = json.loads(out[out.index("{") : out.rindex("}") + 1])
    return report


def run_bench(ctl: Ctl, *args: str) -> dict[str, Any]:
    code, output = ctl.run("bench", *args, "-o", "json")
    assert code == Exit.OK, output
    return parse_report(output)


def count_new_revisions(report: dict[str, Any]) -> int:
    return int(report["revision"]["after"] - report["revision"]["before"])


def test_each_put_is_one_revision_and_no_key_is_left_behind(
    cluster: Cluster, tmp_path: Path
) -> None:
    ctl = Ctl(cluster, tmp_path)
    for extra_args in ((), ("--no-batching", "--clients=2", "--route=spread"), ("--no-session",)):
        report = run_bench(ctl, "put", "--seconds=1.5", "--warmup=0.2s", *extra_args)
        assert report["errors"] == {}
        assert report["puts"]["count"] == report["operations"] > 0
        # "all" also counts the puts outside the measured interval.
        assert count_new_revisions(report) == report["all"]["puts"] >= report["puts"]["count"]
        assert report["nodes"].keys() == set(cluster.names)
        roles = [node["role"] for node in report["nodes"].values()]
        assert roles.count("leader") == 1
        for node in report["nodes"].values():
            # CPU microseconds for the whole process, and for each of its parts.
            cpu_us = node["cpu_us_per_op"]
            assert cpu_us["process"] == pytest.approx(
                sum(cpu_us.values()) - cpu_us["process"], abs=0.1
            )
            assert min(cpu_us.values()) > 0
            assert node["commands_per_entry"] >= 1
            assert node["syncs_per_entry"] > 0
            assert node["us_per_sync"] > 0
    with cluster.client() as kv:
        assert kv.count(b"bench/") == 0
        assert kv.status().state_machine.sessions <= 1  # The benchmark closed its sessions.


@pytest.mark.nightly
def test_get_workloads_read_preloaded_keys(node: Cluster, tmp_path: Path) -> None:
    ctl = Ctl(node, tmp_path)
    options = ("--seconds=1.5", "--keys=300", "--keep")
    report = run_bench(ctl, "get", "--value-size=1000", "--consistency=serializable", *options)
    assert report["errors"] == {}
    assert report["gets"]["count"] > 0
    assert count_new_revisions(report) == report["puts"]["count"] == 0
    # Use 80% gets, and keep 16 operations in flight.
    mixed = run_bench(ctl, "mixed", "--gets=80", "--outstanding=16", *options)
    assert mixed["errors"] == {}
    assert mixed["gets"]["count"] > mixed["puts"]["count"] > 0
    assert count_new_revisions(mixed) == mixed["all"]["puts"]
    with node.client() as kv:
        # With --keep, each run leaves its 300 keys and the key written by its initial probe.
        assert kv.count(b"bench/") == 2 * 301


@pytest.mark.nightly
def test_bench_counts_lost_requests_and_follows_a_new_leader(
    cluster: Cluster, tmp_path: Path
) -> None:
    ctl = Ctl(cluster, tmp_path)
    leader = cluster.leader()
    process = ctl.start("bench", "put", "--seconds=600", "--warmup=0", "-o", "json")
    with process, cluster.client(*[n for n in cluster.names if n != leader]) as kv:
        wait_until(lambda: kv.count(b"bench/") > 50, "the benchmark starts")
        cluster.kill(leader)
        wait_until(lambda: kv.members().leader not in ("", leader), "a new leader is elected")
        before = kv.count(b"bench/")
        wait_until(lambda: kv.count(b"bench/") > before + 50, "the benchmark resumes")
        process.send_signal(signal.SIGINT)
        out, err = process.communicate(timeout=2 * WAIT_TIMEOUT_S)
    assert process.returncode == Exit.INTERRUPTED, err
    report = parse_report(out)
    assert report["interrupted"]
    assert report["errors"]["connection_lost"] > 0
    assert report["nodes"][leader] is None
    assert (
        report["all"]["puts"]
        <= count_new_revisions(report)
        <= report["all"]["puts"] + report["unknown_puts"]
    )


def test_errors_have_the_usual_exit_codes(shared_cluster: Cluster, tmp_path: Path) -> None:
    ctl = Ctl(shared_cluster, tmp_path)
    certs = shared_cluster.directory / "certs"
    as_reader = (f"--cert={certs}/reader.cert", f"--key={certs}/reader.key")
    code, output = ctl.run("bench", "put", *as_reader)
    assert code == Exit.DENIED, output
    assert "reader" in output
    code, output = ctl.run("bench", "get", f"--key={certs}/writer.key")
    assert code == Exit.USAGE, output
    code, output = ctl.run("bench", "put", "--value-size=2000000", "--outstanding=1")
    assert code == Exit.USAGE, output
    assert "1572864" in output
    follower = shared_cluster.follower()
    # --pin keeps the client from discovering the leader.
    follower_only = ("--pin", f"--endpoint={shared_cluster.endpoints(follower)[0]}")
    code, output = ctl.run("bench", "put", *follower_only)
    assert code == Exit.UNAVAILABLE, output
    assert "specify it with --endpoint, or use --route spread" in output
    code, output = ctl.run("bench", "mixed", "--endpoint=127.0.0.1:1", "--timeout=0.2s")
    assert code == Exit.UNAVAILABLE, output
    assert "127.0.0.1:1" in output
