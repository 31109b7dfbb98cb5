"""Decoding the payloads of log entries."""

from dkv._packing import pack
from dkv_actors.core.messages.payloads import Request, pack_batch, read_batch


def test_request_fields_added_by_a_newer_release_are_ignored() -> None:
    # The principal, four fields for deduplication, the operations, and the credentials.
    fields = ("alice", 0, 0, 0, b"", (("put", b"k", b"v"),), ())
    payload = pack_batch("n1", 1, 1, (pack((*fields, "future field")),))
    assert read_batch(payload).requests == (Request(*fields),)
