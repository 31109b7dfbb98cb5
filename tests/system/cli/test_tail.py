"""`dkvctl tail`, `dkvctl top` and their `NodeSet`, during failover and membership changes."""

import asyncio
import json
import signal
import threading
from contextlib import ExitStack
from itertools import islice
from pathlib import Path
from typing import Any

import pytest

from dkv.client import AsyncClient
from dkv_cli.exit_codes import Exit
from dkv_services.admin.monitoring.node_set import NodeSet
from tests.support.processes.cluster import Cluster
from tests.support.processes.dkvctl import Ctl, is_put, read_json_until
from tests.support.processes.membership import Operator
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until


def _put_keys(lines: list[Any]) -> list[str]:
    return [line["key"] for line in lines if line.get("op") == "put"]


def test_tail_prints_each_command_once_and_in_order_across_failover(
    cluster: Cluster, tmp_path: Path
) -> None:
    ctl = Ctl(cluster, tmp_path)
    with ctl.start("tail", "-o", "jsonl", "--prefix=k") as tail:
        (first,) = read_json_until(tail, lambda line: bool(line.get("event") == "leader"))
        leader = cluster.leader()
        assert first["leader"] == leader
        with cluster.client() as kv:
            for number in range(20):
                kv.put(b"k%d" % number, b"v")
            records = read_json_until(tail, is_put("k19"))
            with ctl.start("tail", "-o", "jsonl", "--prefix=k", "--from=1") as replay:
                replayed_records = read_json_until(replay, is_put("k19"))
                replay.send_signal(signal.SIGINT)
            assert _put_keys(replayed_records) == [f"k{n}" for n in range(20)]
            cluster.kill(leader)
            for number in range(20, 40):
                kv.put(b"k%d" % number, b"v")
            records += read_json_until(tail, is_put("k39"))
            if not any(line.get("event") == "unreachable" for line in records):
                records += read_json_until(
                    tail, lambda line: bool(line.get("event") == "unreachable")
                )
        tail.send_signal(signal.SIGINT)
        _out, err = tail.communicate(timeout=20)
    assert (tail.returncode, err) == (Exit.INTERRUPTED, "Error: interrupted\n")
    puts = [line for line in records if line.get("op") == "put"]
    assert _put_keys(records) == [f"k{n}" for n in range(40)]
    assert [line["revision"] for line in puts] == list(range(2, 42))
    assert {(line["author"], line["bytes"], line["code"]) for line in puts} == {("admin", 1, "ok")}
    assert all(line["took_us"] > 0 for line in puts)
    events = {
        (line["event"], line.get("node", line.get("leader"))) for line in records if "event" in line
    }
    assert ("unreachable", leader) in events
    assert any(event == "leader" and name != leader for event, name in events)


def test_top_shows_node_progress_and_actor_load(cluster: Cluster, tmp_path: Path) -> None:
    ctl = Ctl(cluster, tmp_path)
    code, output = ctl.run("tail", "--node=n9")
    assert code == Exit.NOT_FOUND
    assert "n9" in output
    cluster.kill(next(name for name in cluster.names if name != cluster.leader()))

    def sample_if_writing() -> list[Any] | None:
        code, output = ctl.run("top", "--once", "--interval=0.5s", "-o", "json")
        assert code == Exit.OK, output
        nodes = json.loads(output)["nodes"]
        return nodes if any(node.get("write_p99_us") for node in nodes) else None

    with ctl.start("bench", "put", "--seconds=600", "--warmup=0.1s") as load, ExitStack() as stack:
        stack.callback(load.kill)
        nodes = wait_until(sample_if_writing, "top shows the benchmark's writes")
        live_nodes = [node for node in nodes if "error" not in node]
        code, table = ctl.run("top", "--once", "--interval=0.5s")
    assert code == Exit.OK, table
    assert len(live_nodes) == len(nodes) - 1 == 2
    assert {node["role"] for node in live_nodes} == {"leader", "follower"}
    for node in live_nodes:
        assert node["lag"] >= 0
        assert set(node["actors"]) == {"gateway", "consensus", "log", "state_machine"}
        assert any(actor["busy"] > 0 for actor in node["actors"].values())
    assert max(node["commands_per_s"] for node in live_nodes) > 0
    assert "Leader: n" in table
    assert "unreachable" in table
    for header in ("role", "cmd/s", "p99", "sync", "busy", "messages"):
        assert header in table


def test_top_prints_a_table_per_interval_into_a_pipe(shared_node: Cluster, tmp_path: Path) -> None:
    with Ctl(shared_node, tmp_path).start("top", "--interval=0.2s") as top:
        assert top.stdout is not None
        watchdog = threading.Timer(WAIT_TIMEOUT_S, top.kill)
        watchdog.start()
        headers = list(islice((line for line in top.stdout if "Leader: n" in line), 2))
        watchdog.cancel()
        top.kill()
    assert len(headers) == 2


@pytest.mark.nightly
def test_tail_and_top_follow_membership_changes(cluster: Cluster, tmp_path: Path) -> None:
    ctl = Ctl(cluster, tmp_path)
    operator = Operator(cluster)

    def node_names(frame: Any) -> set[str]:
        return {node["node"] for node in frame["nodes"] if "error" not in node}

    with ctl.start("tail", "-o", "jsonl") as tail, ctl.start("top", "-o", "jsonl") as top:
        read_json_until(top, lambda frame: node_names(frame) == {"n1", "n2", "n3"})
        # `tail` only reports members that join after it has started.
        read_json_until(tail, lambda line: line.get("event") == "leader")
        assert operator.add_next() == "n4"
        read_json_until(top, lambda frame: "n4" in node_names(frame))
        read_json_until(tail, lambda line: line.get("event") == "joined" and line["node"] == "n4")
        cluster.kill("n4")
        read_json_until(
            tail, lambda line: line.get("event") == "unreachable" and line["node"] == "n4"
        )
        cluster.start("n4")
        read_json_until(
            tail, lambda line: line.get("event") == "reachable" and line["node"] == "n4"
        )
        operator.remove("n4")
        read_json_until(tail, lambda line: line.get("event") == "left" and line["node"] == "n4")
        read_json_until(top, lambda frame: "n4" not in str(frame))
        for program in (tail, top):
            program.send_signal(signal.SIGINT)
            program.communicate(timeout=20)


def test_working_endpoint_is_preferred_over_the_advertised_address(
    shared_cluster: Cluster,
) -> None:
    """A dashboard behind a tunnel needs this. Endpoints that match no member are dropped."""
    tunnel = f"localhost:{shared_cluster.nodes['n1'].client_port}"
    endpoints = [tunnel, "127.0.0.1:1"]
    # "pin" would restrict a client to the given endpoints.
    options = {
        **shared_cluster.client_options(),
        "endpoints": endpoints,
        "timeout": 20,
        "pin": False,
    }

    async def node_names() -> dict[str, str]:
        # The second argument maps addresses to node names, with "" for an unknown name.
        async with NodeSet(options, dict.fromkeys(endpoints, ""), WAIT_TIMEOUT_S) as node_set:
            status = await (await node_set.clients())[tunnel].status(0)
            node_set.prefer_endpoint(tunnel, status.node.name)
            async with asyncio.timeout(WAIT_TIMEOUT_S):
                while "" in node_set.names.values():
                    await asyncio.sleep(0)
                    await node_set.refresh()
            assert (await node_set.clients()).keys() == node_set.names.keys()
            return node_set.names

    n2, n3 = shared_cluster.endpoints("n2", "n3")
    assert asyncio.run(node_names()) == {tunnel: "n1", n2: "n2", n3: "n3"}


def test_task_restarts_when_another_member_takes_over_the_address(shared_node: Cluster) -> None:
    (address,) = shared_node.endpoints()
    options = {**shared_node.client_options(), "endpoints": [address], "timeout": 20, "pin": False}
    node_set = NodeSet(options, {address: "old"}, WAIT_TIMEOUT_S)
    events = []
    replaced = asyncio.Event()

    async def work(address: str, _kv: AsyncClient) -> None:
        name = node_set.names[address]
        events.append(f"{name} begins")
        if name != "old":
            replaced.set()
        try:
            # With `gather`, cancellation takes more than one event loop iteration.
            await asyncio.gather(asyncio.Event().wait())
        finally:
            events.append(f"{name} ends")

    async def follow() -> None:
        async with node_set, asyncio.timeout(WAIT_TIMEOUT_S), asyncio.TaskGroup() as tasks:
            task = tasks.create_task(node_set.follow(work, on_refresh=lambda: None))
            await replaced.wait()
            task.cancel()

    asyncio.run(follow())
    assert events == ["old begins", "old ends", "n1 begins", "n1 ends"]


def test_failed_refresh_is_not_retried_immediately(shared_node: Cluster) -> None:
    """Otherwise each frame of `top` waits for the timeout while there is no leader."""
    options = {
        **shared_node.client_options(),
        "endpoints": ["127.0.0.1:1"],
        "timeout": 0.1,
        "pin": False,
    }

    async def refreshes_again() -> bool:
        async with NodeSet(options, {"127.0.0.1:1": "n1"}, WAIT_TIMEOUT_S) as node_set:
            await node_set.refresh()
            reports = node_set.member_reports
            await node_set.refresh()
            return node_set.member_reports is not reports

    assert not asyncio.run(refreshes_again())
