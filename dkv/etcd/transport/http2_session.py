"""h2's HTTP/2 state machine, configured for a server with many short streams."""

from collections.abc import Iterable
from functools import lru_cache
from typing import Any

from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.frame_buffer import FrameBuffer
from h2.settings import SettingCodes, Settings
from hpack import Encoder, NeverIndexedHeaderTuple
from hyperframe.frame import ContinuationFrame, ExtensionFrame, Frame

from dkv.limits import ETCD_MAX_HEADER_BYTES, ETCD_MAX_STREAMS, MIB

Headers = tuple[tuple[bytes, bytes], ...]

_WINDOW_BYTES = 4 * MIB  # The largest request fits, so a client never waits for a round trip.
_MIN_STREAMS_PER_COUNT = 16
_SETTINGS = {
    SettingCodes.MAX_CONCURRENT_STREAMS: ETCD_MAX_STREAMS,
    SettingCodes.MAX_HEADER_LIST_SIZE: ETCD_MAX_HEADER_BYTES,
    SettingCodes.INITIAL_WINDOW_SIZE: _WINDOW_BYTES,
}
# Validation protects servers that forward headers. This one only looks a few of them up.
_CONFIG = H2Configuration(
    client_side=False,
    validate_inbound_headers=False,
    validate_outbound_headers=False,
    normalize_inbound_headers=False,
    normalize_outbound_headers=False,
)


class Http2Session(H2Connection):
    """The server's side of one connection, without I/O. Its preface is ready to be sent."""

    DEFAULT_MAX_HEADER_LIST_SIZE = ETCD_MAX_HEADER_BYTES
    MAX_CLOSED_STREAMS = 256  # By default, remembering closed streams takes megabytes.

    def __init__(self) -> None:
        super().__init__(_CONFIG)
        self.local_settings = Settings(client=False, initial_values=_SETTINGS)
        self.encoder = _StatelessEncoder()
        self.incoming_buffer = _CoreFrameBuffer(server=True)
        self._recount_at = 0
        self.initiate_connection()
        self.increment_flow_control_window(_WINDOW_BYTES - self.inbound_flow_control_window)

    @property
    def open_inbound_streams(self) -> int:
        """An upper bound on the number of open streams, which is exact at the stream limit.

        h2 compares this with the limit for each new stream. Its own count visits all streams and
        discards the closed ones, which would make every call pay for all concurrent calls.
        """
        if len(self.streams) < self._recount_at:
            return len(self.streams)
        count = super().open_inbound_streams
        self._recount_at = min(2 * count + _MIN_STREAMS_PER_COUNT, ETCD_MAX_STREAMS)
        return count


class _StatelessEncoder(Encoder):
    """Avoids HPACK's dynamic table, so that an encoded block can be reused on any connection."""

    def encode(self, headers: Iterable[Any], huffman: bool = True) -> bytes:
        # A change of the table's size must still be confirmed (RFC 7541 §4.2).
        size_update = super().encode(()) if self.table_size_changes else b""
        return size_update + _encode_block(tuple(headers))


@lru_cache(maxsize=32)
def _encode_block(headers: Headers) -> bytes:
    return Encoder().encode([NeverIndexedHeaderTuple(*header) for header in headers], huffman=False)


class _CoreFrameBuffer(FrameBuffer):
    """Presents all extension frames as unknown, so that they are ignored (RFC 9113 §5.5).

    h2 raises KeyError for some that its parser recognises, such as PRIORITY_UPDATE.
    """

    def __next__(self) -> Frame:
        frame = super().__next__()
        if frame.type is not None and frame.type > ContinuationFrame.type:
            return ExtensionFrame(frame.type, frame.stream_id)
        return frame
