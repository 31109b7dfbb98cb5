"""Reads complete revisions from the node's history, and converts their changes to etcd events."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

from msgspec import convert
from msgspec.structs import replace

from dkv._limits import MAX_SUB_REVISIONS, MAX_WATCH_CREDIT_BYTES
from dkv._protocol import ops
from dkv._protocol.cursor import Cursor, read_cursor
from dkv._protocol.ranges import ALL_KEYS, KeyRange
from dkv._protocol.results import UNKNOWN_ACCESS_VERSION, WatchEvent, WatchResult
from dkv.client import Compacted, RequestError
from dkv.client._engine.grouping import CallResult
from dkv.client._results import Response
from dkv.client._watch_stream import WatchStream
from dkv_services.etcd.key_values import fill_key_value
from dkv_services.etcd.node_view import NodeView
from dkv_services.etcd.proto import etcd_pb2 as pb

SendRequest = Callable[[ops.Watch], Awaitable[Response]]  # Such as `Call.execute`.
OVERHEAD_BYTES = 400  # Approximate memory of an event or response, excluding keys and values.


class WatchPosition(NamedTuple):
    """How far a reader has come in a cluster's history.

    Attributes:
        cluster: The cluster's ID.
        revision: The reader has seen all changes up to and including this revision.
        access_version: The version of the permissions when the node last authorized the reader,
            or UNKNOWN_ACCESS_VERSION before the first read.
    """

    cluster: bytes
    revision: int
    access_version: int


class KeyChange:
    """A put or deletion of one key. All watches that receive a change share this object.

    The change is encoded once, and its values are kept only in that form. The previous value is
    encoded separately, because only some watches ask for it.

    Args:
        event: An event from the node's `watch` operation (see docs/protocol.md).
    """

    __slots__ = ("_encoded", "_encoded_previous", "_size", "is_deletion", "key", "revision")

    def __init__(self, event: WatchEvent) -> None:
        self.key = event.key
        self.revision = event.mod_revision
        self.is_deletion = event.value is None
        message = pb.Event()
        if self.is_deletion:
            message.type = pb.Event.DELETE
            message.kv.key = self.key
            message.kv.mod_revision = self.revision
        else:
            fill_key_value(message.kv, event)
        self._encoded = message.SerializeToString()
        self._size = OVERHEAD_BYTES + len(self.key) + len(self._encoded)
        self._encoded_previous = b""
        if event.prev_kv:
            message.Clear()
            fill_key_value(message.prev_kv, event.prev_kv)
            self._encoded_previous = message.SerializeToString()

    def size(self, prev_kv: bool = True) -> int:
        """Estimate the event's memory in bytes, with or without the previous value."""
        if prev_kv and self._encoded_previous:
            return self._size + OVERHEAD_BYTES + len(self._encoded_previous)
        return self._size

    def add_to(self, response: pb.WatchResponse, prev_kv: bool) -> None:
        """Append the event to a response, with or without the previous value."""
        event = response.events.add()
        event.MergeFromString(self._encoded)
        if prev_kv:
            event.MergeFromString(self._encoded_previous)


class ChangeBatch(NamedTuple):
    """The changes in a key range, from the reader's previous position up to `position`."""

    changes: list[KeyChange]
    position: WatchPosition


class RevisionTooLargeError(Exception):
    """The changes of the next revision exceed the reader's size limit."""


class PushedPolls:
    """Serves a reader's consecutive polls from the responses that the node pushes.

    Its method `execute` takes the place of `AsyncClient.execute` for `read_changes`.
    """

    def __init__(self, node: NodeView) -> None:
        self._node = node
        self._stream: WatchStream | None = None
        # The stream's unread responses, followed by its error or None. Its credit bounds them.
        self._outcomes = asyncio.Queue[CallResult | RequestError | None]()
        # The poll that the stream's next response answers.
        self._expected: ops.Watch | None = None

    async def execute(self, op: ops.Watch) -> Response:
        """Return the response to a `watch` operation, which may have arrived already.

        Raises:
            RequestError: The request failed.
        """
        if _without_term(op) != self._expected:
            self.close()
        if not op.cursor:
            return await self._node.kv.execute(op)
        if not self._outcomes.empty():
            # Let other tasks run between the responses of a backlog.
            await asyncio.sleep(0)
        while True:
            if self._stream is None:
                self._outcomes = asyncio.Queue()
                put = self._outcomes.put_nowait
                self._stream = WatchStream(
                    self._node.kv.driver, replace(op, credit=MAX_WATCH_CREDIT_BYTES), put, put
                )
            outcome = await self._outcomes.get()
            if isinstance(outcome, CallResult):
                cursor = WatchResult.from_wire(outcome.result).cursor
                self._expected = _without_term(replace(op, cursor=cursor))
                return Response(outcome.result, outcome.revision)
            self._stream = None
            if outcome is not None:
                raise outcome

    def close(self) -> None:
        """Withdraw the pending request, if there is one."""
        if self._stream is not None:
            self._stream.cancel()
            self._stream = None


def _without_term(op: ops.Watch) -> ops.Watch:
    """Reduce a poll's cursor to what a `WatchPosition` keeps of it.

    The rest serves to detect a rollback of the node's data, which this process does not outlive.
    """
    if not op.cursor:
        return op
    cursor = read_cursor(op.cursor)
    return replace(op, cursor=Cursor(cursor.cluster, cursor.version_id).pack())


async def read_current_position(send: SendRequest, keys: KeyRange = ALL_KEYS) -> WatchPosition:
    """Return the store's position, using a linearizable read.

    Raises:
        Denied: The caller may not watch `keys`.
    """
    reply = await send(ops.Watch(start=keys.start, end=keys.end, access=UNKNOWN_ACCESS_VERSION))
    result = WatchResult.from_wire(reply.result)
    cluster = read_cursor(result.cursor).cluster
    return WatchPosition(cluster, result.complete_revision, result.access_version)


async def read_quiet_revision(
    send: SendRequest, keys: KeyRange, start_revision: int, only: str
) -> int:
    """Return a revision up to which a watch has no events, or else the one before its start.

    Args:
        send: Sends a request to the node.
        keys: The watched keys.
        start_revision: The watch's first revision.
        only: The watch's filter, as in the `watch` operation.

    Raises:
        Denied: The caller may not watch `keys`.
    """
    op = ops.Watch(start=keys.start, end=keys.end, revision=start_revision, limit=1, only=only)
    try:
        result = WatchResult.from_wire((await send(op)).result)
    except Compacted:
        return start_revision - 1
    return start_revision - 1 if result.events else result.complete_revision


async def read_changes(
    send: SendRequest,
    after: WatchPosition,
    max_revision_bytes: int,
    min_bytes: int = 0,
    **arguments: Any,
) -> ChangeBatch:
    """Read the next complete revisions.

    Args:
        send: Sends a request to the node.
        after: Where to continue.
        max_revision_bytes: The size limit for a single revision.
        min_bytes: Keep reading until the batch has this size or reaches the current revision.
        **arguments: Further arguments of the `watch` operation.

    Raises:
        RevisionTooLargeError: The next revision exceeds `max_revision_bytes`.
        RequestError: A request to the node failed.
    """
    origin: dict[str, Any]
    if after.access_version == UNKNOWN_ACCESS_VERSION:
        # Like etcd, reject a new watch that starts at a compacted revision. Given a revision, the
        # node always checks this. Given a cursor, it may still serve compacted changes from memory.
        # The first read therefore passes a revision.
        origin = {"revision": after.revision + 1}
    else:
        # Continue after the last possible change of `after.revision`.
        origin = {
            "cursor": Cursor(after.cluster, (after.revision + 1) * MAX_SUB_REVISIONS - 1).pack()
        }
    changes: list[KeyChange] = []
    size = 0
    while True:
        reply = await send(ops.Watch(access=after.access_version, **origin, **arguments))
        result = WatchResult.from_wire(reply.result)
        new_changes = list(map(KeyChange, convert(result.events, list[WatchEvent])))
        changes += new_changes
        size += sum(change.size() for change in new_changes)
        if result.complete_revision >= reply.store_revision or (
            result.is_at_revision_end and not new_changes
        ):
            break
        has_complete_revision = result.complete_revision > after.revision
        if has_complete_revision and size >= min_bytes:
            break
        if not has_complete_revision and size > max_revision_bytes:
            raise RevisionTooLargeError
        origin = {"cursor": result.cursor}
    # Drop a trailing partial revision. The next read returns it again.
    while changes and changes[-1].revision > result.complete_revision:
        changes.pop()
    return ChangeBatch(
        changes, WatchPosition(after.cluster, result.complete_revision, result.access_version)
    )
