"""`dkvctl tail` and `dkvctl top` on a running cluster that loses its leader."""

import asyncio
import json
import signal
import threading
import time
from itertools import islice
from pathlib import Path
from typing import Any

from dkv.client import AsyncClient
from dkv.monitoring.node_set import NodeSet
from dkv_cli.exit_codes import Exit
from tests.support.dkvctl import Ctl, is_put, read_json_until
from tests.support.processes.cluster import Cluster
from tests.support.processes.membership import Operator
from tests.support.waiting import WAIT_TIMEOUT_S


def _keys(lines: list[Any]) -> list[str]:
    return [line["key"] for line in lines if line.get("op") == "put"]


def test_every_command_is_printed_once_and_in_order_although_the_leader_dies(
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
            found = read_json_until(tail, is_put("k19"))
            with ctl.start("tail", "-o", "jsonl", "--prefix=k", "--from=1") as again:
                from_the_first = read_json_until(again, is_put("k19"))
                again.send_signal(signal.SIGINT)
            assert _keys(from_the_first) == [f"k{n}" for n in range(20)]
            cluster.kill(leader)
            for number in range(20, 40):
                kv.put(b"k%d" % number, b"v")
            found += read_json_until(tail, is_put("k39"))
            if not any(line.get("event") == "away" for line in found):
                found += read_json_until(tail, lambda line: bool(line.get("event") == "away"))
        tail.send_signal(signal.SIGINT)
        _out, err = tail.communicate(timeout=20)
    assert (tail.returncode, err) == (Exit.INTERRUPTED, "Error: interrupted\n")
    puts = [line for line in found if line.get("op") == "put"]
    assert _keys(found) == [f"k{n}" for n in range(40)]
    assert [line["revision"] for line in puts] == list(range(1, 41))
    assert {(line["author"], line["bytes"], line["code"]) for line in puts} == {("admin", 1, "ok")}
    assert all(line["took_us"] > 0 for line in puts)
    events = {
        (line["event"], line.get("node", line.get("leader"))) for line in found if "event" in line
    }
    assert ("away", leader) in events
    assert any(what == "leader" and who != leader for what, who in events)


def test_top_shows_the_progress_of_every_node_and_the_work_of_its_actors(
    cluster: Cluster, tmp_path: Path
) -> None:
    ctl = Ctl(cluster, tmp_path)
    code, said = ctl.run("tail", "--node=n9")
    assert code == Exit.NOT_FOUND
    assert "there is no node named n9" in said
    cluster.kill(next(name for name in cluster.names if name != cluster.leader()))
    with ctl.start("bench", "put", "--seconds=30", "--warmup=0.1") as load:
        give_up = time.monotonic() + WAIT_TIMEOUT_S
        while True:  # until the load has begun
            code, said = ctl.run("top", "--once", "--interval=0.5", "-o", "json")
            assert code == Exit.DONE, said
            nodes = json.loads(said)["nodes"]
            present = [node for node in nodes if "error" not in node]
            if max(node["write_p99_us"] or 0 for node in present) > 0:
                break
            assert time.monotonic() < give_up, said
        code, words = ctl.run("top", "--once", "--interval=0.5")
        load.terminate()
        load.communicate()
    assert code == Exit.DONE, words
    assert len(present) == len(nodes) - 1 == 2
    assert {node["role"] for node in present} == {"leader", "follower"}
    for node in present:
        assert node["lag"] < 1_000
        assert set(node["actors"]) == {"gateway", "consensus", "log", "machine"}
        assert all(0 <= actor["busy"] < 1.5 for actor in node["actors"].values())
    assert max(node["commands_per_s"] for node in present) > 0
    assert " leads, term " in words
    assert " does not answer: " in words
    for head in ("role", "cmd/s", "p99", "sync", "busy", "letters"):
        assert head in words


def test_top_prints_a_table_per_interval_into_a_pipe(node: Cluster, tmp_path: Path) -> None:
    with Ctl(node, tmp_path).start("top", "--interval=0.2") as top:
        assert top.stdout is not None
        give_up = threading.Timer(WAIT_TIMEOUT_S, top.kill)
        give_up.start()
        heads = list(islice((line for line in top.stdout if " leads, term " in line), 2))
        give_up.cancel()
        top.kill()
    assert len(heads) == 2


def test_running_tails_follow_members_that_join_and_leave(cluster: Cluster, tmp_path: Path) -> None:
    ctl = Ctl(cluster, tmp_path)
    operator = Operator(cluster)

    def names(frame: Any) -> set[str]:
        return {node["node"] for node in frame["nodes"] if "error" not in node}

    with ctl.start("tail", "-o", "jsonl") as tail, ctl.start("top", "-o", "jsonl") as top:
        read_json_until(top, lambda frame: names(frame) == {"n1", "n2", "n3"})
        assert operator.add_next() == "n4"
        read_json_until(top, lambda frame: "n4" in names(frame))
        read_json_until(tail, lambda line: line.get("event") == "joined" and line["node"] == "n4")
        cluster.kill("n4")
        read_json_until(tail, lambda line: line.get("event") == "away" and line["node"] == "n4")
        cluster.start("n4")
        read_json_until(tail, lambda line: line.get("event") == "back" and line["node"] == "n4")
        operator.remove("n4")
        read_json_until(tail, lambda line: line.get("event") == "left" and line["node"] == "n4")
        read_json_until(top, lambda frame: "n4" not in str(frame))
        for program in (tail, top):
            program.send_signal(signal.SIGINT)
            program.communicate(timeout=20)


def test_a_member_that_answered_at_an_endpoint_is_not_asked_where_it_advertises(
    cluster: Cluster,
) -> None:
    """As for a dashboard behind a tunnel. An endpoint that is no member is given up."""
    tunnel = f"localhost:{cluster.client_ports['n1']}"
    endpoints = [tunnel, "127.0.0.1:1"]
    options = {**cluster.client_options(), "endpoints": endpoints, "timeout": 5, "pin": False}

    async def names() -> dict[str, str]:
        async with NodeSet(options, dict.fromkeys(endpoints, ""), WAIT_TIMEOUT_S) as node_set:
            status = await (await node_set.clients())[tunnel].status(0)
            node_set.prefer(tunnel, status["node"]["name"])
            async with asyncio.timeout(WAIT_TIMEOUT_S):
                while "" in node_set.names.values():
                    await asyncio.sleep(0)
                    await node_set.refresh()
            assert (await node_set.clients()).keys() == node_set.names.keys()
            return node_set.names

    n2, n3 = cluster.endpoints("n2", "n3")
    assert asyncio.run(names()) == {tunnel: "n1", n2: "n2", n3: "n3"}


def test_work_begins_anew_for_another_member_at_the_same_address(node: Cluster) -> None:
    (address,) = node.endpoints()
    options = {**node.client_options(), "endpoints": [address], "timeout": 5, "pin": False}
    node_set = NodeSet(options, {address: "old"}, WAIT_TIMEOUT_S)
    events = []
    replaced = asyncio.Event()

    async def work(address: str, _kv: AsyncClient) -> None:
        name = node_set.names[address]
        events.append(f"{name} begins")
        if name != "old":
            replaced.set()
        try:
            await asyncio.gather(asyncio.Event().wait())  # takes more than one turn to cancel
        finally:
            events.append(f"{name} ends")

    async def follow() -> None:
        async with node_set, asyncio.timeout(WAIT_TIMEOUT_S), asyncio.TaskGroup() as tasks:
            following = tasks.create_task(node_set.follow(work, on_refresh=lambda: None))
            await replaced.wait()
            following.cancel()

    asyncio.run(follow())
    assert events == ["old begins", "old ends", "n1 begins", "n1 ends"]


def test_a_refresh_that_nobody_answered_is_not_repeated_at_once(node: Cluster) -> None:
    """Otherwise each frame of `top` waits for the timeout while there is no leader."""
    options = {**node.client_options(), "endpoints": ["127.0.0.1:1"], "timeout": 5, "pin": False}

    async def asks_again() -> bool:
        async with NodeSet(options, {"127.0.0.1:1": "n1"}, WAIT_TIMEOUT_S) as node_set:
            await node_set.refresh()
            survey = node_set.member_reports
            await node_set.refresh()
            return node_set.member_reports is not survey

    assert not asyncio.run(asks_again())
