"""Adds client sessions, which deduplicate retried writes, to the fake key-value store."""

from typing import Any, NamedTuple

from bindings.conformance.fake_keys import FakeKeys, OperationRejectedError
from dkv._limits import SEQUENCE_WINDOW
from dkv._protocol.frames import RequestMessage
from dkv._protocol.schema import RawOp


class CachedMessage(NamedTuple):
    """The operations of an executed message, and the results to return for a retry."""

    ops: tuple[RawOp, ...]
    results: list[Any]


class FakeSession:
    """A client session.

    Attributes:
        cache: The executed messages, by their first sequence number.
        lowest: The lowest sequence number that the client may still retry.
        last_used_s: The monotonic time of the last request.
    """

    def __init__(self, now_s: float) -> None:
        self.cache: dict[int, CachedMessage] = {}
        self.lowest = 1
        self.last_used_s = now_s


class MessageRejectedError(Exception):
    """An entire message was rejected with the error `code`."""

    def __init__(self, code: str) -> None:
        super().__init__(code)
        self.code = code


class FakeStore(FakeKeys):
    """The state shared by all fake nodes. A message in a session is executed at most once."""

    def __init__(self) -> None:
        super().__init__()
        self.session_ttl_ms = 600_000
        self.sessions: dict[int, FakeSession] = {}
        self._last_session_id = 0

    def process(self, message: RequestMessage, ops: tuple[RawOp, ...], now_s: float) -> list[Any]:
        """Execute `ops`, which are some or all of a message's operations.

        Returns:
            One result per operation, which is an `OperationRejectedError` if the operation failed.

        Raises:
            MessageRejectedError: The session has expired, or the sequence numbers are invalid.
        """
        if not message.session:
            return [self._execute(op, now_s) for op in ops]
        session = self._touch_session(message.session, now_s)
        session.lowest = max(session.lowest, message.lowest_sequence)
        # A message's operations have consecutive sequence numbers, and the first identifies it.
        cached = session.cache.get(message.first_sequence)
        if cached is not None and cached.ops == ops:
            return cached.results
        end = message.first_sequence + len(ops)
        for first, other in session.cache.items():
            if first < end and message.first_sequence < first + len(other.ops):
                raise MessageRejectedError("sequence_reused")
        if message.first_sequence < session.lowest:
            # The client has promised not to retry this.
            raise MessageRejectedError("stale_sequence")
        # The window limits how many writes a session may have in flight.
        if end - session.lowest > SEQUENCE_WINDOW:
            raise MessageRejectedError("sequence_window")
        results = [self._execute(op, now_s) for op in ops]
        session.cache[message.first_sequence] = CachedMessage(ops, results)
        return results

    def _touch_session(self, session_id: int, now_s: float) -> FakeSession:
        session = self.sessions.get(session_id)
        if session is None or (now_s - session.last_used_s) * 1_000 > self.session_ttl_ms:
            raise MessageRejectedError("session_lost")
        session.last_used_s = now_s
        return session

    def _execute(self, op: RawOp, now_s: float) -> Any:
        try:
            match op:
                case ("open_session", *_):
                    self._last_session_id += 1
                    self.sessions[self._last_session_id] = FakeSession(now_s)
                    return self._last_session_id, self.session_ttl_ms
                case ("keep_alive" | "close_session" as name, session_id, *_):
                    self._touch_session(session_id, now_s)
                    if name == "close_session":
                        del self.sessions[session_id]
                    return None
            return self.execute(*op)
        except MessageRejectedError as error:
            return OperationRejectedError(error.code)
        except OperationRejectedError as error:
            return error
