"""Tests of the kit that judges servers: a node keeps every rule, and a node with a mistake breaks
the rule for it."""

import json
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgpack
import pytest

from dkv.cli.conformance import raw_client
from dkv.cli.conformance.driver import Broken
from dkv.cli.conformance.raw_client import Caller, RawClient
from dkv.cli.conformance.rules import SERVER
from dkv.cli.conformance.server_runner import ALL_CASES
from dkv.cli.conformance.verdicts import PASSED, SKIPPED
from dkv.limits import SUB_MAX
from dkv.security.identity import load_identity
from dkv.wire.cursor import read_cursor
from dkv.wire.operations import TABLE
from tests.system.real.cluster import PATIENCE_S, Cluster
from tests.system.real.first_level import FirstLevelCluster

OF_SECURITY = {"S23", "S24", "S26"}
OF_LEVEL_2 = {rule for rule in SERVER if int(rule[1:]) >= 30}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("cluster"), size=3) as found:
        found.start()
        found.wait_serving()
        with found.client() as kv:
            kv.put(b"k", b"1")
            kv.compact(kv.put(b"k", b"2").revision)
        yield found


def judge(*options: str) -> tuple[int, list[dict[str, str]]]:
    """Returns the exit code and the verdicts of dkvctl."""
    command = (sys.executable, "-m", "dkv.cli.ctl.main", "conformance", "server", "-o", "json")
    run = subprocess.run([*command, *options], capture_output=True, text=True, check=False)
    return run.returncode, json.loads(run.stdout or "[]")


def flags(cluster: Cluster, name: str, who: str) -> list[str]:
    files = cluster.client_options(who)
    named = [word for option, path in files.items() for word in (f"--{option}", str(path))]
    return ["--endpoint", cluster.endpoints(name)[0], *named]


@pytest.mark.parametrize("name", ["n1", "n2"])
def test_a_node_keeps_every_rule(cluster: Cluster, name: str) -> None:
    code, verdicts = judge(*flags(cluster, name, "writer"))
    assert [v for v in verdicts if v["outcome"] != PASSED] == []
    assert {v["rule"] for v in verdicts} == set(SERVER)
    assert code == 0
    with cluster.client() as kv:
        assert kv.count(b"conformance/") == 0


def test_a_client_that_may_not_write_cannot_judge_a_node(cluster: Cluster) -> None:
    code, verdicts = judge(*flags(cluster, "n1", "reader"))
    assert (code, verdicts) == (5, [])


@pytest.mark.parametrize(("kind", "lacking"), [(Cluster, {"S54"}), (FirstLevelCluster, OF_LEVEL_2)])
def test_rules_are_skipped_without_security_compaction_or_their_level(
    tmp_path: Path, kind: type[Cluster], lacking: set[str]
) -> None:
    with kind(tmp_path, size=1, secure=False) as cluster:
        cluster.start()
        cluster.wait_serving()
        code, verdicts = judge("--endpoint", cluster.endpoints("n1")[0], "--insecure")
    skipped = {v["rule"] for v in verdicts if v["outcome"] == SKIPPED}
    assert skipped == OF_SECURITY | lacking
    assert {v["rule"] for v in verdicts if v["outcome"] == PASSED} == set(SERVER) - skipped
    assert code == 0


# -- nodes with a mistake --------------------------------------------------------------------------
# A mistake changes what a true node receives, or what it answers: [id, place, errors, revision,
# results, …] beside the message that was asked.
Values = list[Any]
Change = Callable[[Values, Values], None]
COPY = 10**9  # the id of what is sent beside a message


def allows(*codes: str) -> Change:
    """What should be refused for these reasons seems to succeed."""

    def change(reply: Values, asked: Values) -> None:
        hidden = [error for error in reply[2] or () if error["code"] in codes]
        if hidden and "place" not in hidden[0]:
            reply[4] = [1] * len(asked[6])
        reply[2] = [error for error in reply[2] or () if error not in hidden]

    return change


def every_result(change: Callable[[Any], Any]) -> Change:
    def changed(reply: Values, _asked: Values) -> None:
        reply[4] = [change(result) for result in reply[4]]

    return changed


def every_error(**fields: Any) -> Change:
    def changed(reply: Values, _asked: Values) -> None:
        for error in reply[2] or ():
            error.update(fields)

    return changed


def forgets_sessions(message: Values) -> None:
    if message[2]:
        message[2:5] = 0, 0, 0


def ignores_arguments(message: Values) -> None:
    message[6] = [
        op[: 1 + len(TABLE[op[0]].arguments)] if op[0] in TABLE else op for op in message[6]
    ]


def reversed_list(result: Any) -> Any:
    is_list = type(result) is list and result and type(result[0]) is list
    return [result[0][::-1], *result[1:]] if is_list else result


def ignores(name: str, argument: str) -> Callable[[Values], None]:
    place = 1 + [each.name for each in TABLE[name].arguments].index(argument)

    def change(message: Values) -> None:
        for op in message[6]:
            if op[0] == name and len(op) > place:
                op[place] = None

    return change


def every_body(
    change: Callable[[Values, Values], tuple[Values, Values]],
) -> Callable[[Values], None]:
    """`change` gets and returns the compares and the first branch of a transaction."""

    def changed(message: Values) -> None:
        for op in message[6]:
            if op[0] == "txn":
                when, then, otherwise = msgpack.unpackb(op[1])
                op[1] = msgpack.packb([*change(when, then), otherwise])

    return changed


def results_of(name: str, change: Callable[[Any], Any]) -> Change:
    return lambda reply, asked: (
        every_result(change)(reply, asked) if asked[6][0][0] == name else None
    )


def skips_the_rest_of_a_revision(result: Values) -> Values:
    cursor = read_cursor(result[1])
    return [result[0], cursor._replace(row=cursor.row | SUB_MAX - 1).pack(), *result[2:]]


ANSWERS: dict[str, Change] = {
    "S2": lambda reply, _asked: reply.__setitem__(0, reply[0] % 2**53),
    "S6": allows("bad_request"),
    "S7": allows("too_large"),
    "S8": every_result(lambda result: [result]),
    "S9": every_error(leader=None),
    "S10": lambda reply, _asked: reply.__setitem__(1, 0),
    "S11": every_error(place=0),
    "S15": allows("sequence_reused"),
    "S16": allows("stale"),
    "S17": allows("session_lost"),
    "S18": every_error(key_revision=0),
    "S19": every_result(reversed_list),
    "S20": allows("bad_request"),
    "S21": lambda reply, _asked: reply.__delitem__(slice(5, None)),
    "S23": allows("certificate_needed"),
    "S24": allows("certificate_refused"),
    "S26": allows("denied"),
    "S32": every_error(at=0),
    "S33": allows("txn_too_large"),
    "S40": results_of("renew", lambda ttl_ms: ttl_ms or 2_000),
    "S42": results_of("watch", lambda result: [result[0][::-1], *result[1:]]),
    "S50": results_of("watch", skips_the_rest_of_a_revision),
    "S52": results_of("watch", lambda result: [*result[:2], 0, True]),
    "S54": every_error(first=3),
    "S55": results_of("history", reversed_list),
    "S56": results_of("withdraw", lambda _was_waiting: False),
}
MESSAGES: dict[str, Callable[[Values], None]] = {
    "S3": lambda message: message.__setitem__(0, 2),
    "S5": ignores_arguments,
    "S14": forgets_sessions,
    "S25": lambda message: message[6].reverse() if message[2] else None,
    "S30": every_body(lambda when, then: (when[:1], then)),
    "S31": every_body(
        lambda when, then: (when, [(*op, None, 2) if op[0] == "get" else op for op in then])
    ),
    "S34": forgets_sessions,
    "S35": ignores("copy", "move"),
    "S41": ignores("put", "keep_lease"),
    "S51": ignores("watch", "wait_ms"),
    "S53": ignores("watch", "previous"),
}


def mistaken(rule: str) -> type[Caller]:
    class Mistaken(Caller):
        """A connection to a node that makes the mistake for this rule."""

        asked: Values = []

        def say(self, *frames: bytes) -> None:
            try:
                _version, _id, *_head, ops = message = msgpack.unpackb(frames[0])
            except Exception:
                return super().say(*frames)
            self.asked = message
            if rule in MESSAGES:
                MESSAGES[rule](message)
            if rule == "S13" and ops[0][0] == "put":  # it is done, and then refused
                super().say(msgpack.packb([2, COPY, 0, 0, 0, 5_000, [["put", ops[0][1], b""]]]))
            return super().say(msgpack.packb(message))

        def hear(self) -> list[bytes]:
            version, *replies = msgpack.unpackb(super().hear()[0])
            replies = [reply for reply in replies if reply[0] != COPY]
            for reply in replies:
                ANSWERS.get(rule, lambda _reply, _asked: None)(reply, self.asked)
            return [msgpack.packb([version, *replies])] if replies else self.hear()

    return Mistaken


@pytest.mark.parametrize("rule", SERVER)
def test_each_rule_finds_a_node_that_breaks_it(
    cluster: Cluster, rule: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = cluster.client_options("writer")
    identity = load_identity(files["cert"], files["key"], files["cacert"], int(time.time()))
    client = RawClient(cluster.endpoints("n1")[0], identity, PATIENCE_S)
    client.find_key()
    monkeypatch.setattr(raw_client, "Caller", mistaken(rule))
    (go,) = [case.go for case in ALL_CASES if case.rule == rule]
    with client.caller() as caller, pytest.raises(Broken):
        go(client, caller)
    client.close()
