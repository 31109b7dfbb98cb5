"""The workload's `RecordingClient`, `Watcher` and `Contender` for etcd's API."""

import time
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager, suppress
from random import Random
from typing import Any

from dkv_services.check.linearizability import RecordedOp
from dkv_services.etcd.errors import NOT_FOUND, EtcdError
from tests.support.etcd.clients import GrpcClient
from tests.support.etcd.messages import MessageDict
from tests.support.waiting import WAIT_TIMEOUT_S
from tests.support.workload.checks import Change
from tests.support.workload.runner import LOCK, LOCK_TTL_S

_PAUSE_S = 0.05
_NO_LEADER = "etcdserver: no leader"  # A write that fails with this error was not applied.
# Enum values of etcd's API.
_COMPARE_CREATE = 1
_COMPARE_MOD = 2
_SORT_DESCEND = 2
_SORT_BY_CREATE = 2
_EVENT_DELETE = 1


class FailoverClient:
    """Sends calls to one node until a call fails, and then switches to the next node."""

    def __init__(self, connections: list[GrpcClient], client_id: int) -> None:
        self.connections = connections
        self.client_id = client_id
        self.rng = Random(client_id)
        self.connection_index = client_id

    @property
    def connection(self) -> GrpcClient:
        return self.connections[self.connection_index % len(self.connections)]

    def fail_over(self) -> None:
        self.connection_index += 1
        time.sleep(_PAUSE_S)

    def __call__(
        self, method: str, /, timeout: float = WAIT_TIMEOUT_S, **request: Any
    ) -> MessageDict:
        try:
            return self.connection(method, timeout, **request)
        except EtcdError:
            self.fail_over()
            raise


# -- reads and writes ----------------------------------------------------------------------------
class EtcdRecorder:
    """Like `dkv_services.check.linearizability.recorder.Recorder`, but for etcd's API."""

    def __init__(self, etcd: FailoverClient) -> None:
        self.history: list[RecordedOp] = []
        self.errors: list[Exception] = []
        self._etcd = etcd

    def get(self, key: bytes) -> RecordedOp | None:
        # Switch to another node, which must already see the previous write.
        self._etcd.connection_index += 1
        return self._record("get", key)

    def put(self, key: bytes, value: bytes, expected: int | None = None) -> RecordedOp | None:
        op = "put" if expected is None else "cap"
        return self._record(op, key, value=value, expected=expected)

    def delete(self, key: bytes, expected: int | None = None) -> RecordedOp | None:
        return self._record("delete", key, expected=expected)

    def _record(self, op: str, key: bytes, **fields: Any) -> RecordedOp | None:
        call_time = time.perf_counter_ns()
        operation = RecordedOp(op, key, call_time, None, client=self._etcd.client_id, **fields)
        try:
            result = _execute(self._etcd, operation)
            operation = operation._replace(**result, return_time=time.perf_counter_ns())
        except EtcdError as error:
            self.errors.append(error)
            if op == "get" or error.message == _NO_LEADER:
                return None
        self.history.append(operation)
        return operation


def _execute(etcd: FailoverClient, operation: RecordedOp) -> dict[str, Any]:
    """Send an operation, and return the result fields of `RecordedOp` from the response."""
    key: MessageDict = {"key": operation.key}
    put: MessageDict = key | {"value": operation.value}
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
    items: list[MessageDict] = reply.get("kvs", [{}])
    return items[0]


def _mod_revision(reply: MessageDict) -> int:
    return int(_first_item(reply).get("mod_revision", 0))


def _header_revision(reply: MessageDict) -> int:
    return int(reply["header"]["revision"])


# -- watches -------------------------------------------------------------------------------------
def watch(etcd: FailoverClient, prefix: bytes, next_revision: int) -> Generator[Change]:
    """Yield the changes under `prefix`, starting at `next_revision`.

    After an interruption, the watch resumes after the last event or progress notification. Short
    random deadlines cause additional interruptions.
    """
    while True:
        create = {
            "key": prefix or b"\0",
            "range_end": prefix[:-1] + bytes([prefix[-1] + 1]) if prefix else b"\0",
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
                    yield Change(item["mod_revision"], item["key"], value)
                    next_revision = item["mod_revision"] + 1
                if "events" not in reply and not reply.get("created"):
                    next_revision = max(next_revision, _header_revision(reply) + 1)
                elif etcd.rng.random() < 0.3:
                    stream.send(progress_request={})
                if "events" not in reply and etcd.rng.random() < 0.1:
                    # Reconnect now: if the notification was premature, events will be missing.
                    break
        etcd.fail_over()


# -- locks ---------------------------------------------------------------------------------------
@contextmanager
def hold_lock(
    etcd: FailoverClient, acquire: Callable[[FailoverClient, int], bytes]
) -> Iterator[float | None]:
    """Try to hold the lock with a new lease. `acquire` is one of the two functions below."""
    expiry_s = time.monotonic() + LOCK_TTL_S
    lease = 0
    try:
        lease = etcd("Lease.LeaseGrant", TTL=LOCK_TTL_S)["ID"]
        key = acquire(etcd, lease)
    except EtcdError:
        yield None
    else:
        yield expiry_s
        with suppress(EtcdError):
            etcd("Lock.Unlock" if acquire is acquire_with_service else "KV.DeleteRange", key=key)
    while lease and time.monotonic() < expiry_s:
        try:
            etcd("Lease.LeaseRevoke", ID=lease)
            break
        except EtcdError as error:
            if error.code == NOT_FOUND:
                break


def acquire_with_service(etcd: FailoverClient, lease: int) -> bytes:
    """Acquire the lock with the Lock service, and return the lock's key."""
    return bytes(etcd("Lock.Lock", _random_timeout_s(etcd.rng), name=LOCK, lease=lease)["key"])


def acquire_with_recipe(etcd: FailoverClient, lease: int) -> bytes:
    """Acquire the lock with KV and Watch calls, like `etcdctl lock` and `concurrency.Mutex`."""
    key = b"%b/%x" % (LOCK, lease)
    is_new = {"key": key, "target": _COMPARE_CREATE, "create_revision": 0}
    put = {"request_put": {"key": key, "lease": lease}}
    create_revision = _header_revision(etcd("KV.Txn", compare=[is_new], success=[put]))
    older: MessageDict = {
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


def _random_timeout_s(rng: Random) -> float:
    """Return a timeout that is often short enough to make a waiter give up.

    Its key is then deleted, which the waiter behind it must not mistake for a release of the lock.
    """
    return rng.choice([0.1, WAIT_TIMEOUT_S])
