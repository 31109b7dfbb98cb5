"""Range deletes in batches, and the argument of `execute`."""

import pytest

from dkv._protocol import ops
from dkv.client import Client
from dkv.client._range_deletion import delete_in_batches
from dkv.client._results import Response


def test_delete_range_continues_after_short_and_empty_batches() -> None:
    def batches(*results):
        return [Response(result, store_revision=1) for result in results]

    deletion = delete_in_batches(ops.DeleteRange(b"a", b"b"))
    (request,) = next(deletion)
    assert deletion.send(batches((3, True))) == [request] * 4
    assert deletion.send(batches(*[(0, True)] * 4)) == [request] * 4
    # The batches may run in any order, and one that leaves the range empty ends the deletion.
    with pytest.raises(StopIteration) as stop:
        deletion.send(batches((1, True), (2, False), (0, False), (4, True)))
    assert stop.value.value == 10


def test_execute_rejects_the_name_of_an_operation() -> None:
    with Client("n1:3000", insecure=True) as kv, pytest.raises(TypeError, match=r"lowlevel\.ops"):
        kv.execute("members")
