"""The data of the simulated nodes: their keys, and sessions that remember their answers."""

from typing import Any

from dkv.conformance.fake_keys import FakeKeys, OperationRejectedError
from dkv.limits import SEQUENCE_WINDOW
from dkv.protocol.frames import RequestMessage
from dkv.protocol.schema import RawOp


class FakeSession:
    """`answers`: first sequence of a message → its operations and their results. `last_used_s`: when it
    was last used."""

    def __init__(self, now_s: float) -> None:
        self.answers: dict[int, tuple[tuple[RawOp, ...], list[Any]]] = {}
        self.lowest = 1
        self.last_used_s = now_s


class MessageRejectedError(Exception):
    """A whole message is refused, with this code."""

    def __init__(self, code: str) -> None:
        super().__init__(code)
        self.code = code


class FakeStore(FakeKeys):
    """Executes whole messages, and those of a session only once."""

    def __init__(self) -> None:
        super().__init__()
        self.session_ttl_ms = 600_000
        self.sessions: dict[int, FakeSession] = {}
        self._last_session_id = 0

    def process(self, message: RequestMessage, ops: tuple[RawOp, ...], now_s: float) -> list[Any]:
        """Return the results of these operations of a message; a `OperationRejectedError` stands for each
        that is refused. Raises `MessageRejectedError`."""
        if not message.session:
            return [self._execute(op, now_s) for op in ops]
        session = self._touch_session(message.session, now_s)
        session.lowest = max(session.lowest, message.lowest)
        known = session.answers.get(message.first)
        if known is not None and known[0] == ops:
            return known[1]
        end = message.first + len(ops)
        for first, (others, _results) in session.answers.items():
            if first < end and message.first < first + len(others):
                raise MessageRejectedError("sequence_reused")
        if message.first < session.lowest:
            raise MessageRejectedError("stale")
        if end - session.lowest > SEQUENCE_WINDOW:
            raise MessageRejectedError("sequence_window")
        results = [self._execute(op, now_s) for op in ops]
        session.answers[message.first] = ops, results
        return results

    def _touch_session(self, session_id: int, now_s: float) -> FakeSession:
        session = self.sessions.get(session_id)
        if session is None or (now_s - session.last_used_s) * 1_000 > self.session_ttl_ms:
            raise MessageRejectedError("session_lost")
        session.last_used_s = now_s
        return session

    def _execute(self, op: RawOp, now_s: float) -> Any:
        try:
            match op[0]:
                case "open_session":
                    self._last_session_id += 1
                    self.sessions[self._last_session_id] = FakeSession(now_s)
                    return self._last_session_id, self.session_ttl_ms
                case "keep_alive" | "close_session":
                    self._touch_session(op[1], now_s)
                    if op[0] == "close_session":
                        del self.sessions[op[1]]
                    return None
            return self.execute(*op)
        except MessageRejectedError as error:
            return OperationRejectedError(error.code)
        except OperationRejectedError as error:
            return error
