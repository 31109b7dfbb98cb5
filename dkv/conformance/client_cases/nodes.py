"""Test cases about several nodes (rules C40 to C44): dead, silent, leading, not configured."""

import socket

from dkv.conformance.case import SILENCE, client_case, done, expect, refuse
from dkv.conformance.fake_node import FakeReply, Seen
from dkv.conformance.harness import HOST, Harness, free_port

_WRITES = 8


@client_case("C40", size=2)
def a_dead_endpoint_first(harness: Harness) -> None:
    harness.endpoints = [f"{HOST}:{free_port()}", *harness.endpoints]
    for number in range(3):
        done(harness, harness.call("put", key=b"k", value=b"%d" % number), "a put")
    done(harness, harness.call("get", key=b"k"), "a get")


@client_case("C40")
def a_mute_endpoint_first(harness: Harness) -> None:
    """This endpoint accepts connections and never sends a byte."""
    with socket.create_server((HOST, 0)) as mute:
        harness.endpoints = [f"{HOST}:{mute.getsockname()[1]}", *harness.endpoints]
        done(harness, harness.call("put", key=b"k", value=b"v"), "a put")
        done(harness, harness.call("get", key=b"k"), "a get")


def _whoever_is_first(harness: Harness, op: str) -> list[str]:
    """Make the node that gets the first such request silent for ever. The returned list has its
    name as soon as it is known."""
    silent: list[str] = []

    def react(seen: Seen) -> list[FakeReply] | None:
        if seen.name == op and not silent:
            silent.append(seen.node)
        return SILENCE if seen.node in silent else None

    harness.react = react
    return silent


@client_case("C41", size=2)
def a_node_that_is_silent(harness: Harness) -> None:
    done(harness, harness.call("get", key=b"k"), "a get")
    silent = _whoever_is_first(harness, "get")
    done(harness, harness.call("get", key=b"k", timeout_ms=6_000), "a get of a silent node")
    expect(silent, "no get arrived")


@client_case("C42", size=2)
def a_node_that_hangs_up(harness: Harness) -> None:
    done(harness, harness.call("put", key=b"k", value=b"1"), "a put")
    gone: list[str] = []

    def react(seen: Seen) -> list[FakeReply] | None:
        if seen.name != "put" or gone:
            return None
        gone.append(seen.node)
        harness.shut(seen.node)
        return SILENCE

    harness.react = react
    done(harness, harness.call("put", key=b"k", value=b"2", timeout_ms=6_000), "a put")
    expect(gone, "no put arrived")


@client_case("C43", size=3)
def writes_go_to_the_leader(harness: Harness) -> None:
    harness.leader = "n2"

    def react(seen: Seen) -> list[FakeReply] | None:
        if seen.name == "put" and seen.node != harness.leader and seen.node == "n2":
            return refuse("not_leader", leader=harness.leader)
        return None

    harness.react = react
    done(harness, harness.call("put", key=b"k", value=b"first"), "a put")
    harness.run(lambda: False, 0.3)
    for leader in ("n2", "n3"):
        harness.leader = leader
        before = len(harness.asked("put"))
        for number in range(_WRITES):
            done(harness, harness.call("put", key=b"k", value=b"%d" % number), "a put")
        there = [seen.node for seen in harness.asked("put")[before:]]
        share = there.count(leader) / len(there)
        expect(share > 0.6, f"{leader} leads, and writes went to {', '.join(there)}")


@client_case("C44", size=3)
def nodes_that_nobody_named(harness: Harness) -> None:
    """The client knows one endpoint. `members` names two more nodes, then the first one stops."""
    harness.endpoints = harness.endpoints[:1]
    harness.leader = "n2"
    done(harness, harness.call("put", key=b"k", value=b"1"), "a put")
    harness.run(lambda: any(s.node != "n1" for s in harness.seen), 1.0)
    harness.shut("n1")
    done(harness, harness.call("put", key=b"k", value=b"2", timeout_ms=4_000), "a put")
