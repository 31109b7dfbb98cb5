"""Every method passes its `timeout` to each request that it sends."""

import inspect
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime
from itertools import islice
from typing import Any

import pytest

from dkv import AccessControl, ChangePlan, Client, Difference, Invalid, Item, Pipeline, Rejected
from dkv._limits import SECOND
from dkv._protocol import ops
from dkv.client._blocking.methods import SyncMethods
from dkv.client._engine.core import Engine
from dkv.testing import MemoryCluster

TIMEOUT_S = 77
# A value for each required parameter, and for the optional ones without which a call is refused.
NEEDED = {("grant", "read"), ("delete_range", "end"), ("compact", "revision")}
ARGUMENTS = {
    **dict.fromkeys(("key", "start", "name", "user", "read"), "k"),
    "end": "l",
    **dict.fromkeys(("revision", "first", "lease", "serial", "until"), 1),
    "value": "1",
    "prefix": "k/",
    "to": "other/",
    "change": lambda value: value,
    "ttl": 60,
    "on": False,
    "password_hash": "",
    "role": "reader",
    "op": ops.Members(),
    "time": datetime.fromtimestamp(0, UTC),
    "values": {"k/a": "1"},
    "plan": ChangePlan(b"k/", (Difference(None, Item(b"k/b", b"", 0, 0, 0)),), (), 1, True, None),
}


@pytest.fixture
def kv() -> Iterator[Client]:
    with MemoryCluster() as cluster:
        yield cluster.client(timeout=30)


@pytest.fixture
def timeouts(monkeypatch: pytest.MonkeyPatch) -> set[float]:
    """Collect the timeouts of all requests, in seconds."""
    seen = set()
    begin = Engine.begin

    def record(engine: Engine, call: Any) -> None:
        seen.add(call.timeout_us / SECOND)
        begin(engine, call)

    monkeypatch.setattr(Engine, "begin", record)
    return seen


def request_methods(cls: type) -> list[str]:
    return [
        name
        for name, member in vars(cls).items()
        if inspect.isfunction(member)
        and not name.startswith("_")
        and name not in ("default_lock_value", "wait", "results")
    ]


def call_with_timeout(method: Any) -> Any:
    arguments = {
        name: ARGUMENTS[name]
        for name, parameter in inspect.signature(method).parameters.items()
        if name in ARGUMENTS
        and (parameter.default is parameter.empty or (method.__name__, name) in NEEDED)
    }
    return method(**arguments, timeout=TIMEOUT_S)


@pytest.mark.ci
@pytest.mark.parametrize("cls", [SyncMethods, AccessControl])
def test_client_methods(kv: Client, timeouts: set[float], cls: type) -> None:
    target = kv.access if cls is AccessControl else kv
    for name in request_methods(cls):
        kv.put("k", "2")
        timeouts.clear()
        with suppress(Rejected):
            result = call_with_timeout(getattr(target, name))
            if isinstance(result, Iterator):
                list(islice(result, 1))
        assert timeouts == {TIMEOUT_S}, name


def test_pipeline_methods(kv: Client, timeouts: set[float]) -> None:
    with kv.pipeline() as pipeline:
        for name in request_methods(Pipeline):
            call_with_timeout(getattr(pipeline, name))
    assert timeouts == {TIMEOUT_S}


def test_pages_watches_leases_and_locks(kv: Client, timeouts: set[float]) -> None:
    kv.put("a", "", timeout=TIMEOUT_S)
    kv.put("b", "", timeout=TIMEOUT_S)
    assert len(list(kv.list("", limit=1, timeout=TIMEOUT_S))) == 2
    kv.watch(prefix="", initial=True, timeout=TIMEOUT_S).close()
    kv.lease(1e9, timeout=TIMEOUT_S)
    kv.lock("job").locked(timeout=TIMEOUT_S)
    kv.election("job").leader(timeout=TIMEOUT_S)
    assert timeouts == {TIMEOUT_S}


def test_invalid_timeouts_are_rejected(kv: Client) -> None:
    for timeout in (0, -1, True, float("nan"), float("inf")):
        with pytest.raises(Invalid, match="`timeout` must be"):
            kv.get("k", timeout=timeout)
    with pytest.raises(TypeError, match="`timeout` must be"):
        kv.get("k", timeout="1")
