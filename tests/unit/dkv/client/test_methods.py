"""Range deletes in batches, and the argument of `execute`."""

from unittest.mock import patch

import pytest

from dkv._protocol import ops
from dkv.client import Client
from dkv.client._results import Response


def test_delete_range_continues_after_short_and_empty_batches() -> None:
    batches = [Response(result, store_revision=1) for result in ((3, True), (0, True), (2, False))]
    kv = Client("n1:3000", insecure=True)
    with kv, patch.object(kv, "execute", side_effect=batches) as execute:
        assert kv.delete_range("a", "b") == 5
    assert [call.args for call in execute.call_args_list] == [(ops.DeleteRange(b"a", b"b"),)] * 3


def test_execute_rejects_the_name_of_an_operation() -> None:
    with Client("n1:3000", insecure=True) as kv, pytest.raises(TypeError, match=r"lowlevel\.ops"):
        kv.execute("members")
