"""A call that takes several requests is rejected only if none of them has changed anything."""

import asyncio
from collections.abc import Callable
from unittest.mock import patch

import pytest

from dkv._errors import Code
from dkv.client import AsyncClient, Client, RequestError, Unavailable, Uncertain
from dkv.client._blocking.methods import SyncMethods
from dkv.client._results import Response
from dkv.testing import MemoryCluster

DISK_LOW = Unavailable(Code.DISK_LOW, "disk is full")


def failure_of(call: Callable[[Client], object], *outcomes: object) -> RequestError:
    """Return the error of a call whose requests have these results or errors."""
    with (
        Client("n1:3000", insecure=True) as kv,
        patch.object(kv, "_call", side_effect=outcomes),
        patch.object(Client, "_call_batch", SyncMethods._call_batch),  # It uses `_call`.
        pytest.raises(RequestError) as caught,
    ):
        call(kv)
    return caught.value


def assert_partial(error: RequestError, code: Code, progress: str) -> None:
    assert (type(error), error.applied, error.code) == (Uncertain, "unknown", code)
    assert str(error).startswith(f"failed after {progress}: ")


def batch(deleted: int) -> Response:
    return Response((deleted, True), store_revision=1)


def test_delete_counts_the_batches_before_and_beside_a_failed_one() -> None:
    beside = batch(3), DISK_LOW, batch(20), DISK_LOW
    error = failure_of(lambda kv: kv.delete_prefix("a"), batch(1_000), *beside)
    assert_partial(error, Code.DISK_LOW, "deleting 1,023 of the keys")
    assert error.__cause__ is DISK_LOW


def test_rejected_batch_does_not_hide_an_uncertain_one() -> None:
    timeout = Uncertain(Code.TIMEOUT, "timed out", "unknown")
    beside = DISK_LOW, timeout, DISK_LOW, DISK_LOW
    assert failure_of(lambda kv: kv.delete_prefix("a"), batch(5), *beside).__cause__ is timeout


def test_delete_that_has_changed_nothing_is_rejected() -> None:
    assert failure_of(lambda kv: kv.delete_prefix("a"), batch(0), *[DISK_LOW] * 4) is DISK_LOW


def test_removal_reports_its_earlier_prefixes() -> None:
    error = failure_of(lambda kv: kv.access.remove("app", ["a", "b"]), True, DISK_LOW)
    assert_partial(error, Code.DISK_LOW, "removing 1 of the permissions")


def test_grant_reports_the_prefixes_that_it_has_granted() -> None:
    with MemoryCluster() as cluster, pytest.raises(RequestError) as caught:
        cluster.client().access.grant("app", read=["a/" * 50_000, "b/"])
    assert_partial(caught.value, caught.value.code, "granting 1 of 2 permissions")


def test_rejected_grant_does_not_hide_an_uncertain_one() -> None:
    timeout = Uncertain(Code.TIMEOUT, "timed out", "unknown")

    async def grant() -> None:
        async with AsyncClient("n1:3000", insecure=True) as kv:
            with patch.object(kv, "_call", side_effect=[DISK_LOW, timeout]):
                await kv.access.grant("app", read=["a/", "b/"])

    with pytest.raises(Uncertain):
        asyncio.run(grant())
