"""An encoded response, in pieces.

A large response is encoded a few list elements at a time. So other users run in between, the size
limit applies before the memory is taken, and the objects are freed while the bytes grow.
"""

import asyncio
from collections import deque
from collections.abc import Iterator

from dkv.etcd.budgets import Account
from dkv.etcd.errors import RESOURCE_EXHAUSTED, EtcdError
from dkv.etcd.node_view import Message
from dkv.limits import ETCD_MAX_REPLY_BYTES, KIB, MIB

_LARGE_BYTES = 256 * KIB
_CHUNK_BYTES = 32 * KIB  # encoded or sent at once
_BATCH_LENGTH = 8  # each element may have megabytes


class ResponseBody:
    """The bytes of one response, which are charged to the call's account until they are sent.

    Attributes:
        size: The bytes that have not been sent.
        is_large: Whether it should be encoded in steps. A handler charges what it collects, so
            the account tells that in advance.
    """

    def __init__(self, account: Account) -> None:
        self.size = 0
        self.is_large = account.held_bytes > _LARGE_BYTES
        self._account = account
        self._pieces: deque[bytes | bytearray] = deque()
        self._paused_at = 0

    def append(self, piece: bytes) -> None:
        """Raises `EtcdError` if the response becomes too large."""
        self.size += len(piece)
        if self.size > ETCD_MAX_REPLY_BYTES:
            text = f"a reply may have {ETCD_MAX_REPLY_BYTES // MIB} MiB; ask for fewer keys at once"
            raise EtcdError(RESOURCE_EXHAUSTED, f"etcdserver: dkv: {text}")
        if self.size > self._account.response_bytes:
            self._account.resize_response(self.size)
        self._pieces.append(piece)

    def leave_gap(self) -> bytearray:
        """Append room for a length that is not known yet; see `fill_gap`."""
        gap = bytearray()
        self._pieces.append(gap)
        return gap

    def fill_gap(self, gap: bytearray, content: bytes) -> None:
        gap += content
        self.size += len(content)

    async def pause(self) -> None:
        """Let other tasks run, if enough was encoded since the last time."""
        if self.size - self._paused_at >= _CHUNK_BYTES:
            self._paused_at = self.size
            await asyncio.sleep(0)

    def chunks(self) -> Iterator[bytes]:
        """Yield the bytes for sending, and release what the caller has sent."""
        while self._pieces:
            self._account.resize_response(self.size)
            joined = bytearray()
            while self._pieces and len(joined) < _CHUNK_BYTES:
                joined += self._pieces.popleft()
            for start in range(0, len(joined), _CHUNK_BYTES):
                yield bytes(joined[start : start + _CHUNK_BYTES])
            self.size -= len(joined)


def drain_in_batches(elements: list[Message]) -> Iterator[list[Message]]:
    """Yield a list's elements a few at a time, and remove them from it."""
    elements.reverse()
    while elements:
        yield [elements.pop() for _ in range(min(_BATCH_LENGTH, len(elements)))]
