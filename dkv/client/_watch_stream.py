"""`WatchStream`: one `watch` request, to which the node may push several responses.

The request grants the node a credit in bytes (docs/protocol.md, "Pushed events"). The stream ends
when the credit or the wait is used up, and its owner then opens another. An owner that is slow
simply does so later, which bounds the memory on both sides.

A stream never repairs anything. If a response is missing or the node fails, the stream ends, and
the next one resumes from the last cursor.
"""

from collections.abc import Callable

from dkv._errors import RequestError
from dkv._limits import KIB
from dkv._protocol import ops
from dkv._protocol.results import WatchResult
from dkv.client import _txn as txn
from dkv.client._engine.grouping import CallResult
from dkv.client._loop_driver import LoopDriver

# This is enough for over a hundred small events, which makes the cost of the request negligible.
DEFAULT_CREDIT_BYTES = 64 * KIB


class WatchStream:
    """Sends a `watch` request, and passes on its responses for as long as they are consecutive.

    The callbacks run while the client reads its sockets, so they must not start other calls.

    Args:
        driver: The client's driver.
        op: The operation, which must have a cursor. Without a credit, it is a plain long poll.
        on_response: Receives each response.
        on_end: Is called last, with the error if the request failed before its first response. If
            the client is closed, this happens before the constructor returns.
    """

    def __init__(
        self,
        driver: LoopDriver,
        op: ops.Watch,
        on_response: Callable[[CallResult], None],
        on_end: Callable[[RequestError | None], None],
    ) -> None:
        self._driver = driver
        self._on_response = on_response
        self._on_end = on_end
        self._cursor = op.cursor
        self._has_response = False
        self._has_credit = op.credit > 0
        on_push = self._handle_push if self._has_credit else None
        self._call = driver.start_call(txn.execute(op), self._handle_outcome, on_push)

    def cancel(self) -> None:
        """Withdraw the request if it is still pending. No callback runs afterwards."""
        self._driver.cancel_call(self._call)

    def _handle_push(self, response: CallResult) -> bool:
        result = WatchResult.from_wire(response.result)
        if result.more and not self._deliver_if_consecutive(response, result):
            self.cancel()
            self._on_end(None)
        return result.more

    def _deliver_if_consecutive(self, response: CallResult, result: WatchResult) -> bool:
        # A node drops replies when a connection's queue is full, and two nodes may both respond to
        # a request that was retried.
        if result.start_cursor != self._cursor:
            return False
        self._cursor = result.cursor
        self._has_response = True
        self._on_response(response)
        return True

    def _handle_outcome(self, response: CallResult | None, error: RequestError | None) -> None:
        if response is not None and self._has_credit:
            self._deliver_if_consecutive(response, WatchResult.from_wire(response.result))
        elif response is not None:
            self._on_response(response)
        # After a response, an error may concern the request's outdated cursor. If it still applies
        # to the current cursor, the next stream reports it.
        self._on_end(None if self._has_response else error)
