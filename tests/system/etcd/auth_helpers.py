"""Expected errors and request helpers for the etcd port's authentication tests."""

from base64 import b64encode
from typing import Any, NamedTuple

import pytest

from dkv_services.etcd.errors import EtcdError
from tests.support.etcd.clients import GrpcClient, JsonClient, Stream
from tests.support.waiting import WAIT_TIMEOUT_S


class Status(NamedTuple):
    """The gRPC status of a call."""

    code: int
    message: str


OK = Status(0, "")
DENIED = Status(7, "etcdserver: permission denied")
NO_USER = Status(3, "etcdserver: user name is empty")
BAD_TOKEN = Status(16, "etcdserver: invalid auth token")
LOG_IN_AGAIN = Status(14, "etcdserver: dkv: the access rules have changed; authenticate again")
BAD_LOGIN = Status(3, "etcdserver: authentication failed, invalid user ID or password")
NOT_ENABLED = Status(9, "etcdserver: authentication is not enabled")


def expect_error(source: GrpcClient | Stream, method: str = "KV.Put", **request: Any) -> Status:
    """Make a call (by default a put) or read from a stream, and return the error that it raises."""
    try:
        if isinstance(source, Stream):
            response = next(source)
        else:
            response = source(method, **(request or {"key": b"k"}))
    except EtcdError as error:
        return Status(error.code, error.message)
    pytest.fail(f"expected an error, but received {response}")


def json_put(gateway: JsonClient, key: bytes = b"k") -> Status:
    """Put a key through the JSON gateway, and return the call's status."""
    _http_status, reply = gateway("/v3/kv/put", {"key": b64encode(key).decode()})
    return Status(reply.get("code", 0), reply.get("message", ""))


def open_watch(etcd: GrpcClient, key: bytes, timeout: float = WAIT_TIMEOUT_S) -> Stream:
    """Watch a key, and return the stream once the watch is created."""
    stream = etcd.stream("Watch.Watch", timeout, create_request={"key": key})
    assert next(stream).keys() == {"header", "created"}
    return stream
