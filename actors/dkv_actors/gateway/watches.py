"""Pass watch requests to the state machine, which responds as soon as it has events.

A watch is a sequence of long polls. Polls wait for a long time, so they have their own limits and
do not count as requests in flight. They fail when this node has had no leader for a few seconds, or
lags that far behind. Such a node would stay silent while keys change, so the client must fail over.
A poll with a credit may get several responses. All but the last are called pushes.

A poll is not linearizable, so this node may not yet know a permission that the client has just been
granted. A denied poll is therefore retried once, after a read barrier. After a push, a retry would
repeat events, so it is left to the client, which has the current cursor.

A poll whose cursor is ahead of this node is also retried after a barrier. Usually the node merely
lags. But the barrier began after the cursor was issued, so if the cursor is still ahead afterwards,
the cluster has lost committed entries: its data was rolled back.
"""

from dkv._errors import Code
from dkv._limits import KIB, MS, NEVER_US, SECOND
from dkv._protocol import ops
from dkv_actors.core.client_limiter import ClientLimiter
from dkv_actors.core.kv.reads.watch_poll import ROLLED_BACK_MESSAGE
from dkv_actors.core.kv.response import has_errors, pack_response, unpack_response
from dkv_actors.core.limits import (
    MAX_WATCHES,
    MAX_WATCHES_PER_CONNECTION,
    MAX_WATCHES_PER_PRINCIPAL,
    WATCH_MARGIN_MS,
)
from dkv_actors.core.messages.address import Local
from dkv_actors.core.messages.messages import AwaitChanges, CancelReads, ReadResponse, WatchPush
from dkv_actors.core.principal import ETCD_PORT_PRINCIPAL
from dkv_actors.core.unsent import UnsentResponses
from dkv_actors.gateway.context import GatewayContext
from dkv_actors.gateway.pending import RequestTracker
from dkv_actors.gateway.replies import SLOW_CLIENT_MESSAGE, ReplySender
from dkv_actors.gateway.requests import PendingOperation, PendingWatch, Rejection

# A node cancels its watches if it has no leader for this long, or for two election timeouts if that
# is longer.
WATCH_LEADERLESS_US = 3 * SECOND

_MAX_CANCELLATIONS_PER_CALL = 256
_NODE_IS_STALE = Rejection(
    Code.NO_LEADER,
    "this node has lost contact with the leader or fallen behind; resume the watch on another node",
)
_CERTIFICATE_EXPIRED = Rejection(
    Code.CERTIFICATE_REQUIRED, "the certificate expired during the watch"
)


class ClientWatches:
    """The watch polls that wait at this node.

    Attributes:
        polls: The waiting polls, by batch number: the id under which the state machine receives
            and answers reads. Each poll is a batch of its own.
        deadline: When to call `process_cancellations`. It may be earlier than necessary.
    """

    def __init__(
        self,
        context: GatewayContext,
        tracker: RequestTracker,
        replies: ReplySender,
        unsent: UnsentResponses,
    ) -> None:
        self.polls: dict[int, PendingWatch] = {}
        self.deadline = NEVER_US
        self._context = context
        self._tracker = tracker
        self._replies = replies
        self._unsent = unsent
        # The batch number of each poll, by connection and message id.
        self._batch_numbers: dict[tuple[bytes, int], int] = {}
        self._limiter = ClientLimiter(
            "watches",
            connection=MAX_WATCHES_PER_CONNECTION,
            principal=MAX_WATCHES_PER_PRINCIPAL,
            node=MAX_WATCHES,
        )
        # The polls to cancel, by batch number, with the error to send or None to send nothing.
        self._cancellations: dict[int, Rejection | None] = {}
        # All polls fail at `_stale_at_us`, unless `record_fresh` is called by then.
        self._stale_at_us = 0

    def record_fresh(self) -> None:
        """Extend the lifetime of all polls, because this node keeps up with the leader."""
        # On a slow link, heartbeats can be an election timeout apart.
        lifetime_us = max(WATCH_LEADERLESS_US, self._context.timing.election_us_max)
        self._stale_at_us = self._context.now.us + lifetime_us

    def add(self, request: PendingWatch) -> None:
        """Send a poll to the state machine, unless this node is stale or has too many polls."""
        now_us = self._context.now.us
        if now_us >= self._stale_at_us:
            self._replies.reject(request, _NODE_IS_STALE.code, _NODE_IS_STALE.message)
            return
        if reason := self._find_exceeded_limit(request):
            self._replies.reject(request, Code.BUSY, reason)
            return
        batch = self._tracker.next_batch_number()
        self._batch_numbers[request.client, request.reply_to.message_id] = batch
        self.polls[batch] = request
        self._limiter.add(request.client, request.charged_principal, _poll_cost(request))
        self.deadline = min(self.deadline, self._stale_at_us)
        ttl_ms = (request.deadline_us - now_us) // MS
        wait_ms = min(request.op.wait_ms, max(ttl_ms - WATCH_MARGIN_MS, 0))
        msg = AwaitChanges(
            batch=batch,
            wait_ms=wait_ms,
            read=request.payload,
            caller=request.principal.caller,
            ttl_ms=ttl_ms,
        )
        self._context.outbox.append((Local.STATE_MACHINE, msg))

    def _find_exceeded_limit(self, request: PendingWatch) -> str:
        """Return an error message if there is no room for a poll, and "" otherwise."""
        name = request.charged_principal
        # The etcd port cannot move to another node, and all its watches depend on a single poll.
        is_etcd_port = request.principal is ETCD_PORT_PRINCIPAL
        if is_etcd_port and self._limiter.fits_reserve(request.client, name, _poll_cost(request)):
            return ""
        return self._limiter.rejection_reason(request.client, name)

    def handle_push(self, msg: WatchPush) -> None:
        """Relay a response to its polls. Each stays pending, unless it must end here."""
        for batch in msg.batches:
            self._push(batch, msg.response)

    def _push(self, batch: int, response: bytes) -> None:
        request = self.polls.get(batch)
        if request is None:
            return
        if self._unsent.is_full(request.client):
            self._cancel(batch, Rejection(Code.BUSY, SLOW_CLIENT_MESSAGE))
        elif request.principal.not_after < self._context.now.wall_ms // 1000:
            self._cancel(batch, _CERTIFICATE_EXPIRED)
        else:
            request.has_pushed = True
            self._replies.push(request, response)

    def handle_read_response(self, msg: ReadResponse) -> None:
        """Relay the response to a poll. Responses to other batches are ignored."""
        if msg.batch not in self.polls:
            return
        request = self._remove(msg.batch)
        response = msg.responses[0]
        code = unpack_response(response).errors[0].code if has_errors(response) else Code.OK
        if self._unsent.is_full(request.client):
            # A slow client loses no events, because it can poll again with the same cursor.
            self._replies.reject(request, Code.BUSY, SLOW_CLIENT_MESSAGE)
        elif code == Code.DENIED and not request.was_denied and not request.has_pushed:
            request.was_denied = True
            self._context.resumed.append(request)
        elif code == Code.FUTURE_REVISION and not request.has_passed_barrier:
            request.was_ahead = True
            self._context.resumed.append(request)
        elif code == Code.FUTURE_REVISION:
            self._replies.reject(request, Code.COMPACTED, ROLLED_BACK_MESSAGE)
        else:
            self._replies.reply(request, response)

    def cancel_watch(self, request: PendingOperation, op: ops.WatchCancel) -> None:
        """Cancel a poll at the client's request. The poll itself gets no reply."""
        batch = self._batch_numbers.get((request.client, op.id))
        if batch is not None:
            self._cancel(batch, None)
        self._replies.reply(request, pack_response(0, (batch is not None,)))

    def drop_clients(self, clients: set[bytes]) -> None:
        """Schedule the polls of closed connections for cancellation."""
        if not any(map(self._limiter.connection_usage, clients)):
            return
        for batch, request in self.polls.items():
            if request.client in clients:
                self._cancellations[batch] = None
        self.deadline = 0

    def cancel_all(self, rejection: Rejection) -> None:
        """Schedule all polls to fail with the given error."""
        self._cancellations = dict.fromkeys(self.polls, rejection)
        self.deadline = 0

    def process_cancellations(self) -> None:
        """Cancel a limited number of polls, so that the event loop is never blocked for long."""
        if not self._cancellations and self._context.now.us >= self._stale_at_us:
            self.cancel_all(_NODE_IS_STALE)
        for _ in range(min(len(self._cancellations), _MAX_CANCELLATIONS_PER_CALL)):
            batch, rejection = self._cancellations.popitem()
            self._cancel(batch, rejection)
        if self._cancellations:
            self.deadline = 0
        else:
            self.deadline = self._stale_at_us if self.polls else NEVER_US

    def _cancel(self, batch: int, rejection: Rejection | None) -> None:
        request = self._remove(batch)
        self._context.outbox.append((Local.STATE_MACHINE, CancelReads(poll=batch)))
        if rejection is not None:
            self._replies.reject(request, rejection.code, rejection.message)

    def _remove(self, batch: int) -> PendingWatch:
        request = self.polls.pop(batch)
        self._cancellations.pop(batch, None)
        self._batch_numbers.pop((request.client, request.reply_to.message_id), None)
        self._limiter.add(request.client, request.charged_principal, -_poll_cost(request))
        return request


def _poll_cost(request: PendingWatch) -> int:
    """Return how many watches a poll counts as. Long keys count extra, for their memory."""
    return 1 + request.size // KIB
