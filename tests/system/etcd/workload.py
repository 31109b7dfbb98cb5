"""Clients that keep using the etcd port while nodes are killed, and record what they observe.

Each workload runs in a thread until `stop` is set. Like etcd's clients, it fails over to the next
node after an error.

A node's etcd port is the child process that serves etcd's API.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from random import Random
from threading import Event
from typing import Any, NamedTuple

from dkv.client import Client
from dkv.errors import Unavailable
from dkv.etcd.errors import NOT_FOUND, EtcdError
from dkv.linearizability import Operation
from tests.support.etcd.clients import GrpcClient
from tests.support.etcd.messages import MessageDict

LOCK = b"lock"
_TTL_S = 20
_TIMEOUT_S = 5.0
_PAUSE_S = 0.05
# Switch keys regularly, because each write with an unknown outcome slows down the linearizability
# check of its key.
_KEY_ROTATION_S = 5
_NO_LEADER = "etcdserver: no leader"  # A write that fails with this error was not applied.
# Enum values of etcd's API.
_COMPARE_CREATE = 1
_COMPARE_MOD = 2
_SORT_DESCEND = 2
_SORT_BY_CREATE = 2
_EVENT_DELETE = 1


class FailoverClient:
    """Sends calls to one node until a call fails, and then switches to the next node."""

    def __init__(self, connections: list[GrpcClient], client_id: int, stop: Event) -> None:
        self.connections = connections
        self.client_id = client_id
        self.stop = stop
        self.rng = Random(client_id)
        self.connection_index = client_id

    @property
    def connection(self) -> GrpcClient:
        return self.connections[self.connection_index % len(self.connections)]

    def fail_over(self) -> None:
        self.connection_index += 1
        time.sleep(_PAUSE_S)

    def __call__(self, method: str, /, timeout: float = _TIMEOUT_S, **request: Any) -> MessageDict:
        try:
            return self.connection(method, timeout, **request)
        except EtcdError:
            self.fail_over()
            raise


# -- reads and writes ----------------------------------------------------------------------------
def read_and_write(etcd: FailoverClient) -> list[Operation]:
    """Repeatedly read a key and then write it, and return the history. All values are unique."""
    history: list[Operation] = []

    def record(op: str, key: bytes, **fields: Any) -> Operation:
        invocation = Operation(op, key, time.monotonic_ns(), None, client=etcd.client_id, **fields)
        try:
            history.append(
                invocation._replace(**_execute(etcd, invocation), return_time=time.monotonic_ns())
            )
        except EtcdError as error:
            if op != "get" and error.message != _NO_LEADER:
                history.append(invocation)
            raise
        return history[-1]

    for iteration in count():
        if etcd.stop.is_set():
            break
        key = b"key/%d/%d" % (etcd.client_id % 2, time.monotonic() // _KEY_ROTATION_S)
        value = b"%d.%d" % (etcd.client_id, iteration)
        roll = etcd.rng.random()
        with suppress(EtcdError):
            revision = record("get", key).revision
            time.sleep(etcd.rng.uniform(0, _PAUSE_S))
            if roll < 0.3:
                record("put", key, value=value)
            elif roll < 0.8:
                record("cap", key, value=value, expected=revision)  # compare-and-put
            else:
                record("delete", key, expected=revision if revision and roll < 0.9 else None)
            # Read from another node next, which must already see the write.
            etcd.connection_index += 1
    return history


def _execute(etcd: FailoverClient, operation: Operation) -> dict[str, Any]:
    """Send an operation, and return the result fields of `Operation` from the response."""
    key = {"key": operation.key}
    put = key | {"value": operation.value}
    if operation.op == "get":
        reply = etcd("KV.Range", **key)
        return {
            "read_value": _first_item(reply).get("value"),
            "revision": _mod_revision(reply),
            "store_revision": _header_revision(reply),
        }
    if operation.op == "put":
        reply = etcd("KV.Put", **put)
    elif operation.expected is None:
        reply = etcd("KV.DeleteRange", **key)
    else:  # as Kubernetes does
        write = {"request_put": put} if operation.op == "cap" else {"request_delete_range": key}
        compare = key | {"target": _COMPARE_MOD, "mod_revision": operation.expected}
        outer = etcd("KV.Txn", compare=[compare], success=[write], failure=[{"request_range": key}])
        (reply,) = outer["responses"][0].values()
        if not outer.get("succeeded"):
            return {
                "ok": False,
                "revision": _mod_revision(reply),
                "store_revision": _header_revision(outer),
            }
    if operation.op != "delete":
        return {"revision": _header_revision(reply), "store_revision": _header_revision(reply)}
    existed = "deleted" in reply
    return {
        "found": existed,
        "revision": _header_revision(reply) if existed else None,
        "store_revision": _header_revision(reply),
    }


def _first_item(reply: MessageDict) -> MessageDict:
    return reply.get("kvs", [{}])[0]


def _mod_revision(reply: MessageDict) -> int:
    return _first_item(reply).get("mod_revision", 0)


def _header_revision(reply: MessageDict) -> int:
    return reply["header"]["revision"]


# -- watches -------------------------------------------------------------------------------------
class Change(NamedTuple):
    revision: int
    key: bytes
    value: bytes | None  # None: deleted


def watch(
    etcd: FailoverClient, start: bytes, end: bytes, next_revision: int, last_key: bytes
) -> list[Change]:
    """Return a range's changes from `next_revision` up to the first change of `last_key`.

    After an interruption, the watch resumes after the last event or progress notification. Short
    random deadlines cause additional interruptions.
    """
    changes: list[Change] = []
    while not (etcd.stop.is_set() or (changes and changes[-1].key == last_key)):
        create = {
            "key": start,
            "range_end": end,
            "start_revision": next_revision,
            "progress_notify": True,
        }
        stream = etcd.connection.stream(
            "Watch.Watch", etcd.rng.uniform(0.5, 3), create_request=create
        )
        with stream, suppress(EtcdError):
            for reply in stream:
                assert not reply.get("canceled"), reply
                for event in reply.get("events", []):
                    item = event["kv"]
                    is_deleted = event.get("type") == _EVENT_DELETE
                    value = None if is_deleted else item.get("value", b"")
                    changes.append(Change(item["mod_revision"], item["key"], value))
                    next_revision = item["mod_revision"] + 1
                if "events" not in reply and not reply.get("created"):
                    next_revision = max(next_revision, _header_revision(reply) + 1)
                elif changes and changes[-1].key == last_key:
                    break
                elif etcd.rng.random() < 0.3:
                    stream.send(progress_request={})
                if "events" not in reply and etcd.rng.random() < 0.1:
                    # Reconnect now: if the notification was premature, events will be missing.
                    break
        etcd.fail_over()
    return changes


# -- locks ---------------------------------------------------------------------------------------
class LockInterval(NamedTuple):
    """A period in which a client had acquired the lock and its lease could not have expired."""

    start_s: float
    end_s: float
    kind: str  # How the lock was acquired.


def contend(
    etcd: FailoverClient, acquire: Callable[[FailoverClient, int], bytes]
) -> list[LockInterval]:
    """Acquire and release the lock repeatedly, each time with a new lease."""
    intervals = []
    while not etcd.stop.is_set():
        expires_s = time.monotonic() + _TTL_S
        lease = 0
        with suppress(EtcdError):
            lease = etcd("Lease.LeaseGrant", TTL=_TTL_S)["ID"]
            key = acquire(etcd, lease)
            start_s = time.monotonic()
            _simulate_work(etcd.rng)
            if start_s < expires_s:
                intervals.append(
                    LockInterval(start_s, min(time.monotonic(), expires_s), acquire.__name__)
                )
            etcd("Lock.Unlock" if acquire is acquire_with_service else "KV.DeleteRange", key=key)
        while lease and time.monotonic() < expires_s:
            try:
                etcd("Lease.LeaseRevoke", ID=lease)
                break
            except EtcdError as error:
                if error.code == NOT_FOUND:
                    break
    return intervals


def acquire_with_service(etcd: FailoverClient, lease: int) -> bytes:
    """Acquire the lock with the Lock service, and return the lock's key."""
    return etcd("Lock.Lock", _random_timeout_s(etcd.rng), name=LOCK, lease=lease)["key"]


def acquire_with_recipe(etcd: FailoverClient, lease: int) -> bytes:
    """Acquire the lock with KV and Watch calls, like `etcdctl lock` and `concurrency.Mutex`."""
    key = b"%b/%x" % (LOCK, lease)
    is_new = {"key": key, "target": _COMPARE_CREATE, "create_revision": 0}
    put = {"request_put": {"key": key, "lease": lease}}
    create_revision = _header_revision(etcd("KV.Txn", compare=[is_new], success=[put]))
    older = {
        "key": LOCK + b"/",
        "range_end": LOCK + b"0",
        "max_create_revision": create_revision - 1,
    }
    newest = {"sort_order": _SORT_DESCEND, "sort_target": _SORT_BY_CREATE, "limit": 1}
    while "kvs" in (reply := etcd("KV.Range", **older, **newest)):
        create = {"key": _first_item(reply)["key"], "start_revision": _header_revision(reply)}
        with etcd.connection.stream(
            "Watch.Watch", _random_timeout_s(etcd.rng), create_request=create
        ) as stream:
            for response in stream:
                if any(event.get("type") == _EVENT_DELETE for event in response.get("events", [])):
                    break
    if "kvs" not in etcd("KV.Range", key=key):
        raise EtcdError(NOT_FOUND, "the session has expired")
    return key


def contend_natively(kv: Client, stop: Event) -> list[LockInterval]:
    """Like `contend`, but with dkv's own client."""
    intervals = []
    rng = Random(0)
    lock = kv.lock(LOCK, ttl=_TTL_S)
    while not stop.is_set():
        with suppress(Unavailable):
            if lock.acquire(_TIMEOUT_S):
                start_s = time.monotonic()
                expires_s = start_s + lock.remaining
                _simulate_work(rng)
                intervals.append(
                    LockInterval(start_s, min(time.monotonic(), expires_s), "natively")
                )
                lock.release()
    return intervals


def _random_timeout_s(rng: Random) -> float:
    """Return a timeout that is often short enough to make a waiter give up.

    Its key is then deleted, which the waiter behind it must not mistake for a release of the lock.
    """
    return rng.choice([0.1, _TIMEOUT_S])


def _simulate_work(rng: Random) -> None:
    time.sleep(rng.uniform(0.02, 0.3))
