"""Send a read before the application asks for its result, as for the next page of a list.

The ordinary call follows once the result is needed, and takes over from the early one. So the
application sees neither an error of the early call, nor a timeout that has run in the meantime.
"""

from dkv._errors import RequestError
from dkv.client._engine.grouping import Call, CallResult
from dkv.client._engine.retries import RetryEngine


class EarlyRead:
    """A read whose result does not depend on when it is executed.

    Only the thread that drives the engine may call its methods.
    """

    def __init__(self) -> None:
        self._retries: RetryEngine | None = None
        self._pending: Call | None = None
        self._response: CallResult | None = None

    def done(self, response: CallResult | None, _error: RequestError | None) -> None:
        """Keep the result. This is the callback of the early call."""
        self._pending = None
        self._response = response

    def track(self, retries: RetryEngine, call: Call) -> None:
        """Record the early call, once it has begun."""
        self._retries = retries
        self._pending = call if call.done else None

    def answer(self, retries: RetryEngine, call: Call) -> bool:
        """Give a call the early result, now or when it arrives. Return False if there is none."""
        # A client replaces its retry engine after a fork, an interruption and `close`.
        if retries is not self._retries or call.done is None:
            return False
        if self._response is not None:
            call.done(self._response, None)
            return True
        early = self._pending
        if early is None or early.group is None:
            return False
        early.done = call.done
        early.deadline_us = call.deadline_us
        early.group.last_deadline_us = max(early.group.last_deadline_us, call.deadline_us)
        return True
