"""etcd's Lock and Election services. An election is a lock whose keys have values.

A contender puts the key NAME/LEASE, with its lease in hex, and the oldest key under NAME/ holds the
lock. etcd's clients and `dkv.client.lock` use the same keys, so they all exclude each other.
Everything is asked as the user, who needs only a grant to write NAME/.
"""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Coroutine
from contextlib import aclosing, suppress
from copy import copy
from typing import Any, NamedTuple

from dkv.client import Compacted, Item, RequestError, Unavailable
from dkv.etcd.budgets import Work, size_in_memory
from dkv.etcd.call import Call, Message
from dkv.etcd.errors import UNAVAILABLE, UNKNOWN, EtcdError
from dkv.etcd.node_view import NodeView
from dkv.etcd.services import leases
from dkv.etcd.services.ranges import pair_of
from dkv.etcd.services.validation import check_key, check_put
from dkv.etcd.services.watch import watch
from dkv.limits import DEFAULT_REQUEST_TTL_MS
from dkv.protocol.ranges import end_of_prefix
from dkv.protocol.txn import Txn

_OWN_LEASE_S = 60  # of a request without a lease, as in etcd
_RETRY_S = 0.1
_ACQUIRED_KEPT = 1_000


class _Joined(NamedTuple):
    """A call's key: the revisions of its creation and of its last put."""

    created: int
    revision: int
    is_new: bool


class Acquired(deque[int]):
    """The creation revisions of the last keys that got their lock at this port. If such a holder
    asks again, nothing is written, as in etcd."""

    def __init__(self, _node: NodeView) -> None:
        super().__init__(maxlen=_ACQUIRED_KEPT)


class Withdrawals(dict[bytes, asyncio.Task[None]]):
    """The deletions that are under way for calls that have ended, by key."""

    def __init__(self, _node: NodeView) -> None:
        super().__init__()

    def begin(self, key: bytes, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = self[key] = asyncio.create_task(work)
        task.add_done_callback(lambda _: self.get(key) is task and self.pop(key))
        return task


# -- Lock ----------------------------------------------------------------------------------------
async def lock(call: Call, request: Message) -> Message:
    """Wait for a lock, and return the key that holds it."""
    own, revision = await _acquire(call, request)
    return {"header": call.header(revision), "key": own.key}


async def unlock(call: Call, request: Message) -> Message:
    """Delete the key of a lock."""
    check_key(request)
    deleted_at, revision = await call.ask("delete", key=request["key"])
    return {"header": call.header(deleted_at or revision)}


# -- Election ------------------------------------------------------------------------------------
async def campaign(call: Call, request: Message) -> Message:
    """Wait until a candidate leads. If its lease has campaigned before, it keeps its place."""
    own, revision = await _acquire(call, request, request.get("value", b""))
    key = {"name": request.get("name", b""), "key": own.key, "rev": own.created, "lease": own.lease}
    return {"header": call.header(revision), "leader": key}


async def proclaim(call: Call, request: Message) -> Message:
    """Give the leader's key another value."""
    leader_key = _leader_key(request)
    value = request.get("value", b"")
    key = leader_key["key"]
    lease = leader_key.get("lease", 0)
    check_put({"key": key, "value": value, "lease": lease}, call.node.facts["limits"])
    put = "put", key, value, None, lease, not lease  # without a lease it keeps the key's
    succeeded, revision = await _if_created(call, key, leader_key.get("rev", 0), put)
    if not succeeded:
        raise EtcdError(UNKNOWN, "election: not leader")
    return {"header": call.header(revision)}


async def resign(call: Call, request: Message) -> Message:
    """Delete the leader's key, unless it was deleted before."""
    leader_key = _leader_key(request)
    key = leader_key["key"]
    _done, revision = await _if_created(call, key, leader_key.get("rev", 0), ("delete", key))
    return {"header": call.header(revision)}


async def leader(call: Call, request: Message) -> Message:
    """Return the leader's key and value."""
    item, revision = await _read_leader(call, _prefix_of(request))
    if item is None:
        raise EtcdError(UNKNOWN, "election: no leader")
    return {"header": call.header(revision), "kv": pair_of(item)}


async def observe(call: Call, request: Message) -> AsyncGenerator[Message, None]:
    """Tell the leader's key and each put of it, then those of the next leader."""
    prefix = _prefix_of(request)
    sent_revision = 0
    while True:
        item, revision = await _read_leader(call, prefix)
        key = None if item is None else item.key
        response: Message = {}
        if item is not None and item.key_revision != sent_revision:
            sent_revision = item.key_revision
            response = {"header": call.header(revision), "kv": pair_of(item)}
            call.collect(size_in_memory(response))
        del item  # its value is charged only until it is sent
        if response:
            yield response
        async with aclosing(_events_after(call, prefix, revision)) as events:
            async for event in events:
                key = key or event["kv"]["key"]  # without candidates, the first one leads
                if event["kv"]["key"] == key:
                    if event.get("type"):  # a deletion
                        break
                    sent_revision = event["kv"]["mod_revision"]
                    yield {"header": call.header(sent_revision), "kv": event["kv"]}
                del event  # it is charged only until the next one is requested


async def _events_after(call: Call, prefix: bytes, revision: int) -> AsyncGenerator[Message, None]:
    """Yield the events of a prefix, and end if the next ones are compacted.

    They come from the Watch service, which charges them. The client library's watch would buffer
    whole revisions outside the user's budget.
    """

    async def requests() -> AsyncGenerator[Message, None]:
        keys = {"key": prefix, "range_end": end_of_prefix(prefix)}
        yield {"create_request": {**keys, "start_revision": revision + 1}}

    async with aclosing(watch(call, requests())) as responses:
        async for response in responses:
            if reason := response.get("cancel_reason"):
                await _read_leader(call, prefix)  # raises the usual error if permission was lost
                raise EtcdError(UNAVAILABLE, reason)
            if response.get("canceled"):
                return
            events = deque(response.pop("events", ()))
            while events:
                yield events.popleft()


# -- the queue -----------------------------------------------------------------------------------
async def _acquire(call: Call, request: Message, value: bytes | None = None) -> tuple[Item, int]:
    """Return the own key once it is the oldest, and the revision at which it was. A call that ends
    before that deletes the key. With `value`, a key that exists gets that value."""
    prefix = _prefix_of(request)
    withdrawals = call.node.part(Withdrawals)
    lease = request.get("lease", 0) or (await leases.grant(call, {"TTL": _OWN_LEASE_S}))["ID"]
    key = b"%b%x" % (prefix, lease)
    check_put({"key": key, "value": value or b"", "lease": lease}, call.node.facts["limits"])
    if key in withdrawals:  # the client tries again: the key must not vanish after it is told
        await asyncio.wait([withdrawals[key]])
    # The put outlasts a short deadline, because only its answer tells which key to delete.
    patient = copy(call)
    patient.timeout = max(call.timeout, DEFAULT_REQUEST_TTL_MS / 1_000)
    joining = asyncio.create_task(_join(patient, key, lease, value))
    has_waited = False
    try:
        created = (await asyncio.shield(joining)).created
        while True:
            try:
                async with call.window(Work.READ):
                    own, before, revision = await _read_place(call, prefix, key, created)
                if own is None or own.lease != lease:
                    raise EtcdError(UNKNOWN, "mutex: session is expired")
                if before is None:
                    call.node.part(Acquired).append(created)
                    return own, revision
                has_waited = True
                # Its deletion proves nothing: it may have been a waiter that gave up.
                async with call.kv.watch(before.key, revision=revision + 1, only="deletes") as ends:
                    await anext(ends)
            except (Unavailable, Compacted):  # a contender keeps its place during an outage
                await asyncio.sleep(_RETRY_S)
    except BaseException:
        withdrawal = _withdraw(call, key, lease, joining, has_waited)
        await asyncio.wait([withdrawals.begin(key, withdrawal)])
        raise


async def _join(call: Call, key: bytes, lease: int, value: bytes | None) -> _Joined:
    """Put a key, or take over that of an earlier call."""
    put = "put", key, value or b"", None, lease
    txn = Txn((("created", "=", 0, key),), (put,), (("get", key),))
    (is_new, results, revision, *_more), _ = await call.ask("txn", body=txn)
    if is_new:
        return _Joined(revision, revision, is_new=True)
    item = Item(key, *results[0][:7])
    revision = item.key_revision
    value = item.value if value is None else value
    # The earlier call may still run, also at another port. After a put it cannot delete the key.
    if value != item.value or item.created not in call.node.part(Acquired):
        keeping_lease = "put", key, value, None, 0, True
        _done, revision = await _if_created(call, key, item.created, keeping_lease)
    return _Joined(item.created, revision, is_new=False)


async def _withdraw(
    call: Call, key: bytes, lease: int, joining: asyncio.Task[_Joined], has_waited: bool
) -> None:
    """Delete the key of a call that has ended. The key stays if another call with this lease may
    hold the lock. If the cluster does not answer, the key ends with its lease."""
    with suppress(EtcdError, RequestError):
        created, revision, is_new = await joining
        if is_new or has_waited:
            delete = (("delete", key),)
            if_lost = Txn((("created", "=", created, key), ("lease", "!=", lease, key)), delete, ())
            txn = Txn((("revision", "=", revision, key),), delete, (("txn", if_lost),))
            async with call.window(Work.WRITE):
                await call.kv.request("txn", body=txn)


async def _read_place(
    call: Call, prefix: bytes, key: bytes, created: int
) -> tuple[Item | None, Item | None, int]:
    """Return the own key, the one before it in the queue, and the revision. Values are left out."""
    own = before = None
    token = b""
    while True:
        page = await call.kv.page(prefix, keys_only=True, token=token)
        for item in page.items:
            if (item.key, item.created) == (key, created):
                own = item
            elif (before.created if before else 0) < item.created < created:
                before = item
        if not (token := page.token):
            return own, before, page.revision


async def _read_leader(call: Call, prefix: bytes) -> tuple[Item | None, int]:
    """Return the oldest key with a prefix, and the revision."""
    arguments = {"start": prefix, "end": end_of_prefix(prefix), "keys_only": True}
    while True:
        with suppress(Compacted):  # between two reads
            oldest: list[tuple[int, bytes]] = []
            token = b""
            while True:
                (items, _count, token, *_), revision = await call.ask(
                    "list", token=token, **arguments
                )
                oldest = sorted([*oldest, *[(item[3], item[0]) for item in items]])[:1]
                del items  # a page is not charged, so it must not wait for the next response
                if not token:
                    break
            if not oldest:
                return None, revision
            key = oldest[0][1]
            found, _ = await call.ask("get", key=key, revision=revision)
            return Item(key, *found[:7]), revision


async def _if_created(call: Call, key: bytes, created: int, op: Any) -> tuple[bool, int]:
    """Execute an operation if a key exists and has this creation revision. Returns whether it did,
    and the revision."""
    compares = ("created", "=", max(created, 0), key), ("version", ">", 0, key)
    (succeeded, _results, revision, *_more), _ = await call.ask(
        "txn", body=Txn(compares, (op,), ())
    )
    return succeeded, revision


def _prefix_of(request: Message) -> bytes:
    name: bytes = request.get("name", b"")
    return name + b"/"


def _leader_key(request: Message) -> Message:
    if "leader" not in request:
        raise EtcdError(UNKNOWN, '"leader" field must be provided')
    leader_key: Message = request["leader"]
    check_key(leader_key)
    return leader_key
