"""The buffer for an encoded response.

A large response is encoded incrementally, so that other users' tasks run in between.

protobuf allocates a message and all its children in one arena, which is only freed as a whole. The
parts of a message therefore cannot be freed as they are encoded, and buffering the whole encoding
would double the memory. Instead, bulky list elements are *deferred*. They are first encoded only to
find the response's length, which precedes the data on the wire. Those bytes are discarded, and the
elements are encoded again when they are about to be sent.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterator
from typing import NamedTuple

from dkv._limits import KIB
from dkv_services.etcd.budgets import FLAT_MESSAGE_BYTES, ResourceAccount

_CHUNK_BYTES = 32 * KIB  # How much is encoded at once.
_SEND_BYTES = 256 * KIB  # How much is handed to the transport at once.
# Smaller elements are buffered instead of deferred. The RPC handler that built the response has
# already counted a fixed overhead per element against the port's memory limit. That overhead is
# enough to cover an encoded copy of this size.
_MIN_DEFERRED_ELEMENT_BYTES = 256


class _DeferredElements(NamedTuple):
    indexes: range
    encode_element: Callable[[int], bytes]

    def encode(self) -> bytes:
        return b"".join(map(self.encode_element, self.indexes))


class ResponseBody:
    """The bytes of one response, which are charged to the call's account until they are sent.

    Args:
        account: Counts the memory that the call holds (see `budgets`).
        may_defer: False if the body will be sent in one piece, so deferring would save nothing.

    Attributes:
        size: The number of bytes that have not been sent.
        estimated_bytes: The size by which a codec decides whether to encode incrementally. It is
            known in advance, because the handler has already charged the response's data.
    """

    def __init__(self, account: ResourceAccount, may_defer: bool = True) -> None:
        self.account = account
        self.size = 0
        self.estimated_bytes = account.used_bytes
        self._may_defer = may_defer
        self._pieces: deque[bytes | bytearray | _DeferredElements] = deque()
        self._deferred_count = 0
        self._size_at_last_yield = 0
        self._buffered_bytes = 0
        account.pool.begin_sending(account)

    def append(self, piece: bytes) -> None:
        """Append encoded bytes."""
        self.size += len(piece)
        self._buffered_bytes += len(piece)
        if self._buffered_bytes > max(self.account.response_bytes, FLAT_MESSAGE_BYTES):
            self.account.resize_response(self._buffered_bytes)
        self._pieces.append(piece)

    async def append_list(self, length: int, encode_element: Callable[[int], bytes]) -> None:
        """Append the elements of a repeated field, periodically yielding to other tasks.

        Args:
            length: The number of elements.
            encode_element: Encodes the element at an index. May be called again while sending.
        """
        batch = bytearray()
        batch_start = 0
        for index in range(length):
            batch += encode_element(index)
            if len(batch) < _CHUNK_BYTES and index + 1 < length:
                continue
            indexes = range(batch_start, index + 1)
            if self._may_defer and len(batch) >= len(indexes) * _MIN_DEFERRED_ELEMENT_BYTES:
                self.size += len(batch)
                self._pieces.append(_DeferredElements(indexes, encode_element))
                self._deferred_count += 1
            else:
                self.append(bytes(batch))
            batch.clear()
            batch_start = indexes.stop
            await self.yield_if_due()

    def add_placeholder(self) -> bytearray:
        """Append a placeholder for a length prefix that is not known yet."""
        placeholder = bytearray()
        self._pieces.append(placeholder)
        return placeholder

    def fill_placeholder(self, placeholder: bytearray, content: bytes) -> None:
        """Set the content of a placeholder from `add_placeholder`."""
        placeholder += content
        self.size += len(content)

    async def yield_if_due(self) -> None:
        """Let other tasks run, if a full chunk has been encoded since they last did."""
        if self.size - self._size_at_last_yield >= _CHUNK_BYTES:
            self._size_at_last_yield = self.size
            await asyncio.sleep(0)

    def chunks(self) -> Iterator[memoryview]:
        """Yield the bytes to send, reducing the account's charge as memory is freed."""
        message_bytes = self.account.response_bytes
        while self._pieces:
            buffer = memoryview(self._pop_pieces())
            if self._deferred_count:  # Deferred elements keep the whole message alive.
                self.account.resize_response(message_bytes + len(buffer))
            elif message_bytes or self.size > FLAT_MESSAGE_BYTES:
                self.account.resize_response(self.size)
            for start in range(0, len(buffer), _SEND_BYTES):
                yield buffer[start : start + _SEND_BYTES]
            self.size -= len(buffer)

    def _pop_pieces(self) -> bytes:
        """Remove and join the next small pieces, or remove one large piece without copying it."""
        if self.size <= _CHUNK_BYTES and not self._deferred_count:
            data = b"".join(self._pieces)  # type: ignore[arg-type]
            self._pieces.clear()
            return data
        pieces: list[bytes | bytearray] = []
        size = 0
        while self._pieces and size < _CHUNK_BYTES:
            piece = self._pieces[0]
            if pieces and isinstance(piece, bytes) and len(piece) > _SEND_BYTES:
                break
            pieces.append(self._pop_piece())
            size += len(pieces[-1])
        return b"".join(pieces)

    def _pop_piece(self) -> bytes | bytearray:
        piece = self._pieces.popleft()
        if isinstance(piece, _DeferredElements):
            self._deferred_count -= 1
            return piece.encode()
        return piece
