"""An invalid argument raises an error, and leaves the object usable."""

import asyncio
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from dkv._errors import DkvError, Invalid
from dkv.client import If
from dkv.testing import MemoryCluster


@pytest.fixture
def memory() -> Iterator[MemoryCluster]:
    with MemoryCluster() as cluster:
        yield cluster


@pytest.mark.parametrize(("value", "timeout"), [("v", "1"), ("v", float("nan")), (None, 1)])
def test_election_is_usable_after_an_invalid_campaign(
    memory: MemoryCluster, value: Any, timeout: Any
) -> None:
    election = memory.client().election("e")
    with pytest.raises((TypeError, Invalid)):
        election.campaign(value, timeout)
    assert election.campaign("v")


def test_watch_rejects_a_prefix_of_the_wrong_type(memory: MemoryCluster) -> None:
    with pytest.raises(TypeError):
        memory.client().watch(prefix=0)


INVALID_CALLS: list[tuple[str, Callable[[Any], object]]] = [
    ("`timeout` must be a number", lambda memory: memory.client(timeout="5")),
    ("`timeout` must be a number", lambda memory: memory.async_client(timeout="5")),
    ("`timeout` must be a number", lambda memory: memory.client().lock("l").acquire("5")),
    ("`timeout` must be a number", lambda memory: memory.client().watch("k").next("5")),
    ("`ttl` must be a number", lambda memory: memory.client().lease(ttl="10")),
    ("`lease` must be a Lease", lambda memory: memory.client().put("k", "v", lease="5f3a")),
    ("`on_lost` must be callable", lambda memory: memory.client().lock("l", on_lost="f")),
    ("`on_lost` is not awaited", lambda memory: memory.client().lock("l", on_lost=asyncio.sleep)),
    ("`cursor` must be a bytes", lambda memory: memory.client().watch("k", cursor="abc")),
    ("`revision` must be an int", lambda memory: memory.client().revert_prefix("k", "3")),
    (
        "cannot keep the current lease",
        lambda memory: memory.client().put("k", "v", ignore_lease=True),
    ),
    ("`seconds` must be a number", lambda memory: memory.advance("5")),
    ("`count` must be", lambda memory: memory.lose_responses("1")),
    ("does not belong to this", lambda memory: memory.disconnect(object())),
]


@pytest.mark.parametrize(("message", "call"), INVALID_CALLS)
def test_error_identifies_the_invalid_argument(
    memory: MemoryCluster, message: str, call: Any
) -> None:
    with pytest.raises((TypeError, DkvError), match=message):
        call(memory)
    memory.client().put("k", "v")


def test_chained_and_incomplete_comparisons_are_rejected(memory: MemoryCluster) -> None:
    kv = memory.client()
    with pytest.raises(TypeError, match="as a boolean"):
        kv.txn([1 < If.version("a") < 5])
    with pytest.raises(TypeError, match="must be a list"):
        kv.txn([If.value("a")])
