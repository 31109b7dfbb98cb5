"""Equal polls share a push, and sharing never changes what a poll receives."""

from collections import defaultdict
from typing import Any

import pytest

from dkv._limits import INT_MAX, KIB, MIB, MS
from dkv._packing import pack
from dkv._protocol.ops import operation
from dkv_actors.core.messages.messages import AwaitChanges, ReadResponse, WatchPush
from dkv_actors.core.messages.payloads import TRUSTED_CALLER, Caller
from dkv_actors.state_machine.job_runner import JobRunner
from dkv_actors.state_machine.watches import Watches
from tests.support.actors.replica import create_bootstrapped_replica, write_as
from tests.support.protocol.requests import txn

WEB = Caller("web", "reader", serial=2)
# How a poll differs from the one before it.
DIFFERENCES: list[dict[str, Any]] = [
    {},
    {"revision": 2},
    {"only": "deletes"},
    {"prev_kv": True},
    {"limit": 1},
    {"credit": 0},
    {"credit": 300},
    {"wait_ms": 15},
    {"caller": Caller("web", "reader", serial=1)},
]


class Node:
    """The watches of a replica, which are served one turn after each write."""

    def __init__(self) -> None:
        self.replica = create_bootstrapped_replica()
        self._runner = JobRunner(self.replica.state)
        self._watches = Watches(self._runner)

    def add_poll(self, batch: int, wait_ms: int = 500, caller: Caller = WEB, **fields: Any) -> None:
        op = operation("watch", **{"revision": 1, "credit": MIB, **fields})
        self._watches.add(AwaitChanges(batch, wait_ms, pack([op]), caller, 60_000))

    def write(self, value: bytes = b"") -> None:
        self.replica.request(txn(("put", b"a", value), ("put", b"b", value)))
        self._runner.now_us += 10 * MS
        self._watches.wake()
        self._runner.run()

    def pushed_batches(self) -> list[tuple[int, ...]]:
        return [msg.batches for _to, msg in self._runner.outbox if type(msg) is WatchPush]

    def responses(self) -> dict[int, list[bytes]]:
        responses = defaultdict(list)
        for _to, msg in self._runner.outbox:
            if type(msg) is WatchPush:
                for batch in msg.batches:
                    responses[batch].append(msg.response)
            elif type(msg) is ReadResponse:
                responses[msg.batch] += msg.responses
        return responses


def serve(polls: dict[int, dict[str, Any]]) -> dict[int, list[bytes]]:
    """Return the responses to these polls while keys change and a certificate is revoked."""
    node = Node()
    for batch, fields in polls.items():
        node.add_poll(batch, **fields)
    node.write()
    node.write()
    revoke = operation("access_revoke", name="web", serial=1, until=INT_MAX)
    assert write_as(node.replica, TRUSTED_CALLER, revoke)[0].result is True
    node.write()
    return node.responses()


def check_sharing_changes_no_response(_seed: int = 0) -> None:
    for fields in DIFFERENCES:
        separately = serve({1: {}}) | serve({2: fields})
        assert serve({1: {}, 2: fields}) == separately, f"a poll with {fields} got a wrong push"


def test_sharing_changes_no_response() -> None:
    check_sharing_changes_no_response()


def test_equal_polls_share_a_push() -> None:
    node = Node()
    for batch in (1, 2, 3):
        node.add_poll(batch, wait_ms=100 * batch, credit=batch * KIB)
    node.write()
    node.write()
    assert node.pushed_batches() == [(1, 2, 3)] * 2


@pytest.mark.parametrize(("value_bytes", "max_polls"), [(0, 250), (4 * KIB, 50), (64 * KIB, 5)])
def test_large_fan_out_is_spread_over_turns(value_bytes: int, max_polls: int) -> None:
    node = Node()
    for batch in range(300):
        node.add_poll(batch)
    node.write(bytes(value_bytes))
    assert 0 < len(node.responses()) <= max_polls
