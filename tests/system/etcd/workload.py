"""Clients of the etcd port that go on while nodes and ports are killed, and record what they see.

Each runs in a thread until `done` is set. After an error it uses the next node, as etcd's do.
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
_KEYS_CHANGE_S = 5  # each write of unknown outcome makes the search of its key's history longer
_NOT_DONE = "etcdserver: no leader"
# targets of a compare
_CREATE = 1
_MOD = 2
_DESCEND = 2
_BY_CREATE = 2
_DELETE = 1


class Roaming:
    """Calls one port until a call fails, and then the next."""

    def __init__(self, ports: list[GrpcClient], number: int, done: Event) -> None:
        self.ports = ports
        self.number = number
        self.done = done
        self.rng = Random(number)
        self.turn = number

    @property
    def port(self) -> GrpcClient:
        return self.ports[self.turn % len(self.ports)]

    def move(self) -> None:
        self.turn += 1
        time.sleep(_PAUSE_S)

    def __call__(self, method: str, /, timeout: float = _TIMEOUT_S, **request: Any) -> MessageDict:
        try:
            return self.port(method, timeout, **request)
        except EtcdError:
            self.move()
            raise


# -- reads and writes ----------------------------------------------------------------------------
def read_and_write(etcd: Roaming) -> list[Operation]:
    """Read a key, and then write it, with or without a condition. No value is written twice."""
    history: list[Operation] = []

    def do(op: str, key: bytes, **fields: Any) -> Operation:
        blank = Operation(op, key, time.monotonic_ns(), None, client=etcd.number, **fields)
        try:
            history.append(blank._replace(**_answer(etcd, blank), ret=time.monotonic_ns()))
        except EtcdError as error:
            if op != "get" and error.message != _NOT_DONE:
                history.append(blank)
            raise
        return history[-1]

    for turn in count():
        if etcd.done.is_set():
            break
        key = b"key/%d/%d" % (etcd.number % 2, time.monotonic() // _KEYS_CHANGE_S)
        value = b"%d.%d" % (etcd.number, turn)
        pick = etcd.rng.random()
        with suppress(EtcdError):
            seen = do("get", key).revision
            time.sleep(etcd.rng.uniform(0, _PAUSE_S))
            if pick < 0.3:
                do("put", key, value=value)
            elif pick < 0.8:
                do("cap", key, value=value, expected=seen)
            else:
                do("delete", key, expected=seen if seen and pick < 0.9 else None)
            etcd.turn += 1  # another node must know the write at once
    return history


def _answer(etcd: Roaming, asked: Operation) -> dict[str, Any]:
    """Make the call, and return the fields of `Operation` that its reply gives."""
    key = {"key": asked.key}
    put = key | {"value": asked.value}
    if asked.op == "get":
        reply = etcd("KV.Range", **key)
        return {"out": _only(reply).get("value"), "revision": _mod(reply), "store": _at(reply)}
    if asked.op == "put":
        reply = etcd("KV.Put", **put)
    elif asked.expected is None:
        reply = etcd("KV.DeleteRange", **key)
    else:  # as Kubernetes does
        write = {"request_put": put} if asked.op == "cap" else {"request_delete_range": key}
        compare = key | {"target": _MOD, "mod_revision": asked.expected}
        outer = etcd("KV.Txn", compare=[compare], success=[write], failure=[{"request_range": key}])
        (reply,) = outer["responses"][0].values()
        if not outer.get("succeeded"):
            return {"ok": False, "revision": _mod(reply), "store": _at(outer)}
    if asked.op != "delete":
        return {"revision": _at(reply), "store": _at(reply)}
    found = "deleted" in reply
    return {"found": found, "revision": _at(reply) if found else None, "store": _at(reply)}


def _only(reply: MessageDict) -> MessageDict:
    return reply.get("kvs", [{}])[0]


def _mod(reply: MessageDict) -> int:
    return _only(reply).get("mod_revision", 0)


def _at(reply: MessageDict) -> int:
    return reply["header"]["revision"]


# -- watches -------------------------------------------------------------------------------------
class Change(NamedTuple):
    revision: int
    key: bytes
    value: bytes | None  # None: deleted


def watch(etcd: Roaming, start: bytes, end: bytes, first: int, last_key: bytes) -> list[Change]:
    """Return the changes of a range from revision `first` on, up to one of `last_key`. After each
    break, it resumes after the last event or progress. It also breaks by itself, at a deadline."""
    changes: list[Change] = []
    while not (etcd.done.is_set() or (changes and changes[-1].key == last_key)):
        create = {"key": start, "range_end": end, "start_revision": first, "progress_notify": True}
        stream = etcd.port.stream("Watch.Watch", etcd.rng.uniform(0.5, 3), create_request=create)
        with stream, suppress(EtcdError):
            for reply in stream:
                assert not reply.get("canceled"), reply
                for event in reply.get("events", []):
                    pair = event["kv"]
                    is_deleted = event.get("type") == _DELETE
                    value = None if is_deleted else pair.get("value", b"")
                    changes.append(Change(pair["mod_revision"], pair["key"], value))
                    first = pair["mod_revision"] + 1
                if "events" not in reply and not reply.get("created"):
                    first = max(first, _at(reply) + 1)
                elif changes and changes[-1].key == last_key:
                    break
                elif etcd.rng.random() < 0.3:
                    stream.send(progress_request={})
                if "events" not in reply and etcd.rng.random() < 0.1:
                    break  # a progress that came too early shows only if nothing follows it
        etcd.move()
    return changes


# -- locks ---------------------------------------------------------------------------------------
class Hold(NamedTuple):
    """From when to when a client was entitled to believe that it held the lock."""

    began_s: float
    ended_s: float
    kind: str


def contend(etcd: Roaming, acquire: Callable[[Roaming, int], bytes]) -> list[Hold]:
    """Take the lock again and again, each time under a new lease."""
    holds = []
    while not etcd.done.is_set():
        expires_s = time.monotonic() + _TTL_S
        lease = 0
        with suppress(EtcdError):
            lease = etcd("Lease.LeaseGrant", TTL=_TTL_S)["ID"]
            key = acquire(etcd, lease)
            began_s = time.monotonic()
            _work(etcd.rng)
            if began_s < expires_s:
                holds.append(Hold(began_s, min(time.monotonic(), expires_s), acquire.__name__))
            etcd("Lock.Unlock" if acquire is by_service else "KV.DeleteRange", key=key)
        while lease and time.monotonic() < expires_s:
            try:
                etcd("Lease.LeaseRevoke", ID=lease)
                break
            except EtcdError as error:
                if error.code == NOT_FOUND:
                    break
    return holds


def by_service(etcd: Roaming, lease: int) -> bytes:
    return etcd("Lock.Lock", _patience_s(etcd.rng), name=LOCK, lease=lease)["key"]


def by_recipe(etcd: Roaming, lease: int) -> bytes:
    """What `etcdctl lock` and Go's `concurrency.Mutex` do."""
    key = b"%b/%x" % (LOCK, lease)
    is_new = {"key": key, "target": _CREATE, "create_revision": 0}
    put = {"request_put": {"key": key, "lease": lease}}
    own = _at(etcd("KV.Txn", compare=[is_new], success=[put]))
    older = {"key": LOCK + b"/", "range_end": LOCK + b"0", "max_create_revision": own - 1}
    youngest = {"sort_order": _DESCEND, "sort_target": _BY_CREATE, "limit": 1}
    while "kvs" in (reply := etcd("KV.Range", **older, **youngest)):
        create = {"key": _only(reply)["key"], "start_revision": _at(reply)}
        with etcd.port.stream(
            "Watch.Watch", _patience_s(etcd.rng), create_request=create
        ) as stream:
            for told in stream:
                if any(event.get("type") == _DELETE for event in told.get("events", [])):
                    break
    if "kvs" not in etcd("KV.Range", key=key):
        raise EtcdError(NOT_FOUND, "the session has expired")
    return key


def contend_natively(kv: Client, done: Event) -> list[Hold]:
    holds = []
    rng = Random(0)
    lock = kv.lock(LOCK, ttl=_TTL_S)
    while not done.is_set():
        with suppress(Unavailable):
            if lock.acquire(_TIMEOUT_S):
                began_s = time.monotonic()
                expires_s = began_s + lock.remaining
                _work(rng)
                holds.append(Hold(began_s, min(time.monotonic(), expires_s), "natively"))
                lock.release()
    return holds


def _patience_s(rng: Random) -> float:
    """Many waiters give up. The next in the queue must not take that for its turn."""
    return rng.choice([0.1, _TIMEOUT_S])


def _work(rng: Random) -> None:
    time.sleep(rng.uniform(0.02, 0.3))
