"""What it costs a watch to catch up, in versions that the node scans or visits."""

from collections import Counter
from typing import Any

import pytest

from dkv._packing import pack
from dkv._protocol.ops import operation
from dkv._protocol.ranges import end_of_prefix
from dkv._protocol.results import WatchResult
from dkv._protocol.schema import RawOp
from dkv_actors.core.kv.reads import change_search
from dkv_actors.core.kv.reads.change_search import ChangeSearch
from dkv_actors.core.kv.response import unpack_response
from dkv_actors.core.messages.messages import AwaitChanges, ReadResponse
from dkv_actors.core.messages.payloads import TRUSTED_CALLER
from dkv_actors.state_machine.job_runner import JobRunner
from dkv_actors.state_machine.watches import Watches
from tests.support.actors.replica import Replica, create_bootstrapped_replica

pytestmark = pytest.mark.ci

ROUNDS = 600


@pytest.fixture(scope="module")
def replica() -> Replica:
    """A store in which a busy queue and 10 hot keys surround the changes under "few/"."""
    replica = create_bootstrapped_replica(nonce=b"a nonce.")
    replica.request(*[("put", b"many/%d" % number, b"") for number in range(5_000)])
    for number in range(ROUNDS):
        ops: list[RawOp] = [("put", b"few/%d" % (number % 200), b"")]
        for index in range(10):
            item = b"queue/%d-%d" % (number, index)
            ops += [("put", item, b""), ("delete", item), ("put", b"hot/%d" % index, b"")]
        replica.request(*ops)
    replica.put(b"many/0", b"")
    return replica


@pytest.fixture
def calls(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    calls = Counter[str]()

    def count(owner: type, name: str) -> None:
        method = getattr(owner, name)

        def counted(*arguments: Any) -> Any:
            calls[name] += 1
            return method(*arguments)

        monkeypatch.setattr(owner, name, counted)

    count(ChangeSearch, "step")
    count(ChangeSearch, "_visit")
    count(Watches, "_add_segment")
    return calls


def replay(replica: Replica, prefix: bytes, revision: int, limit: int) -> list[bytes]:
    """Poll until a prefix is up to date, and return the keys of its events."""
    replica.state.stop_recording()  # An earlier test may have left it on.
    runner = JobRunner(replica.state)
    watches = Watches(runner)
    keys = []
    position: dict[str, Any] = {"revision": revision}
    while True:
        op = operation("watch", start=prefix, end=end_of_prefix(prefix), limit=limit, **position)
        watches.add(AwaitChanges(1, 0, pack([op]), TRUSTED_CALLER, 60_000))
        while len(watches):
            runner.run()
        (response,) = [msg for _to, msg in runner.outbox if isinstance(msg, ReadResponse)]
        runner.outbox.clear()
        errors, _revision, results = unpack_response(response.responses[0])
        assert not errors
        result = WatchResult.from_wire(results[0])
        keys += [event[0] for event in result.events]
        if result.complete_revision == replica.state.revision:
            return keys
        position = {"cursor": result.cursor}


def test_polls_of_a_quiet_prefix_share_one_search(replica: Replica, calls: Counter[str]) -> None:
    assert replay(replica, b"few/", 1, 50) == [b"few/%d" % (n % 200) for n in range(ROUNDS)]
    assert calls["_add_segment"] == 1
    assert calls["_visit"] < 2 * ROUNDS


def test_recent_change_among_many_keys_is_scanned(replica: Replica, calls: Counter[str]) -> None:
    assert replay(replica, b"many/", replica.state.revision - 100, 50) == [b"many/0"]
    assert calls["step"] == 0


def test_search_pauses_while_the_scan_finds_enough(replica: Replica, calls: Counter[str]) -> None:
    assert len(replay(replica, b"queue/", 6_000, 1_000)) > 10_000
    assert calls["step"] == 1


def test_search_for_too_many_changes_gives_way_to_the_scan(
    replica: Replica, calls: Counter[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(change_search, "MAX_CHANGES", 1_000)
    assert replay(replica, b"hot/", 1, 1_000) == [b"hot/%d" % (n % 10) for n in range(10 * ROUNDS)]
    assert calls["_add_segment"] > 1
    assert calls["_visit"] < 10 * ROUNDS
