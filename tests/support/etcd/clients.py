"""Small gRPC and JSON clients for dkv's etcd-compatible API. They work with a real etcd, too."""

import http.client
import json
import queue
import ssl
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grpc

from dkv_services.etcd.errors import EtcdError
from dkv_services.etcd.proto.methods import METHODS
from tests.support.etcd.messages import MessageDict, decode, encode
from tests.support.waiting import WAIT_TIMEOUT_S


class GrpcClient:
    """A blocking gRPC client.

    `client("KV.Put", key=b"k", value=b"v")` returns the response as a dict, or raises `EtcdError`.
    `metadata` is sent with each call. Passing `ca` enables TLS.
    """

    def __init__(
        self,
        address: str,
        *,
        ca: Path | None = None,
        cert: Path | None = None,
        key: Path | None = None,
        **metadata: str,
    ) -> None:
        self.metadata = metadata
        options = [("grpc.max_receive_message_length", -1), ("grpc.use_local_subchannel_pool", 1)]
        options += [("grpc.enable_http_proxy", 0), ("grpc.max_reconnect_backoff_ms", 200)]
        if ca is None:
            self.channel = grpc.insecure_channel(address, options)
        else:
            files = [path.read_bytes() if path else None for path in (ca, key, cert)]
            self.channel = grpc.secure_channel(
                address, grpc.ssl_channel_credentials(*files), options
            )

    def __enter__(self) -> GrpcClient:
        return self

    def __exit__(self, *_: object) -> None:
        self.channel.close()

    def __call__(
        self, method: str, /, timeout: float = WAIT_TIMEOUT_S, **request: Any
    ) -> MessageDict:
        rpc = METHODS[method]
        stub: grpc.UnaryUnaryMultiCallable[bytes, bytes] = self.channel.unary_unary(rpc.grpc_path)
        try:
            reply = stub(encode(rpc.request, request), timeout, tuple(self.metadata.items()))
        except grpc.RpcError as error:
            raise _to_etcd_error(error) from None
        return decode(rpc.response, reply)

    def stream(
        self, method: str, /, timeout: float = 3 * WAIT_TIMEOUT_S, **first_request: Any
    ) -> Stream:
        """Start a call without waiting for a response, and send `first_request` if given."""
        stream = Stream(self, method, timeout)
        if first_request:
            stream.send(**first_request)
            if not METHODS[method].streams_requests:
                stream.half_close()
        return stream


class Stream(Iterator[MessageDict]):
    """A running call that iterates over its responses. Leaving the `with` block cancels it."""

    def __init__(self, client: GrpcClient, method: str, timeout: float) -> None:
        self._method = METHODS[method]
        self._requests: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()
        stub: grpc.StreamStreamMultiCallable[bytes, bytes]
        stub = client.channel.stream_stream(self._method.grpc_path)
        self._call = stub(iter(self._requests.get, None), timeout, tuple(client.metadata.items()))
        # The call is also a `grpc.Future`, which the type stubs omit.
        self._call.add_done_callback(lambda _: self.half_close())

    def __enter__(self) -> Stream:
        return self

    def __exit__(self, *_: object) -> None:
        self.cancel()

    def __next__(self) -> MessageDict:
        try:
            return decode(self._method.response, next(self._call))
        except grpc.RpcError as error:
            raise _to_etcd_error(error) from None

    def send(self, **request: Any) -> None:
        self._requests.put(encode(self._method.request, request))

    def half_close(self) -> None:
        self._requests.put(None)

    def cancel(self) -> None:
        self._call.cancel()


def _to_etcd_error(error: grpc.RpcError) -> EtcdError:
    return EtcdError(error.code().value[0], error.details() or "")


class JsonClient:
    """A connection to the JSON gateway. A request body is raw bytes or a JSON document."""

    def __init__(self, address: str, tls: ssl.SSLContext | None = None, **headers: str) -> None:
        self.headers = headers
        self.connection = (
            http.client.HTTPSConnection(address, timeout=WAIT_TIMEOUT_S, context=tls)
            if tls
            else http.client.HTTPConnection(address, timeout=WAIT_TIMEOUT_S)
        )

    def __enter__(self) -> JsonClient:
        return self

    def __exit__(self, *_: object) -> None:
        self.connection.close()

    def open(self, path: str, body: Any = b"", method: str = "POST") -> http.client.HTTPResponse:
        """Return the response unread. Each line of a stream is one document."""
        payload = body if isinstance(body, bytes) else json.dumps(body)
        self.connection.request(method, path, payload, self.headers)
        return self.connection.getresponse()

    def __call__(self, path: str, body: Any = b"", method: str = "POST") -> tuple[int, Any]:
        """Return the status, and the document or text."""
        response = self.open(path, body, method)
        text = response.read().decode()
        is_json = response.headers["Content-Type"] == "application/json"
        return response.status, json.loads(text) if is_json else text


@dataclass(frozen=True)
class Endpoint:
    """An etcd port, or a proxy in front of one. `ca` is None if it does not use TLS."""

    address: str
    ca: Path | None

    def grpc(self) -> GrpcClient:
        return GrpcClient(self.address, ca=self.ca)

    def json(self) -> JsonClient:
        tls = ssl.create_default_context(cafile=self.ca) if self.ca else None
        return JsonClient(self.address, tls)
