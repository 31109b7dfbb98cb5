"""What etcd's JSON gateway does in every version of HTTP: its paths, bodies and errors."""

from abc import ABC, abstractmethod
from http import HTTPStatus

from google.protobuf.message import Message

from dkv_services.etcd.budgets import ResourceAccount
from dkv_services.etcd.errors import (
    DEADLINE_EXCEEDED,
    FAILED_PRECONDITION,
    INVALID_ARGUMENT,
    NOT_FOUND,
    OUT_OF_RANGE,
    PERMISSION_DENIED,
    RESOURCE_EXHAUSTED,
    UNAUTHENTICATED,
    UNAVAILABLE,
    UNIMPLEMENTED,
    EtcdError,
)
from dkv_services.etcd.proto.methods import METHODS, Method
from dkv_services.etcd.proto.reflection import estimate_message_bytes
from dkv_services.etcd.transport.connection import CallMemory
from dkv_services.etcd.transport.json_codec import dump, from_json, write_json
from dkv_services.etcd.transport.request_buffer import RequestBuffer
from dkv_services.etcd.transport.response_body import ResponseBody

METHODS_BY_PATH = {path: method for method in METHODS.values() for path in method.json_paths}
_HTTP_STATUS_BY_GRPC_CODE = {
    INVALID_ARGUMENT: 400,
    DEADLINE_EXCEEDED: 504,
    NOT_FOUND: 404,
    PERMISSION_DENIED: 403,
    RESOURCE_EXHAUSTED: 429,
    FAILED_PRECONDITION: 400,
    OUT_OF_RANGE: 400,
    UNIMPLEMENTED: 501,
    UNAVAILABLE: 503,
    UNAUTHENTICATED: 401,
}


class JsonExchange(ABC):
    """A `dispatcher.Exchange` for one HTTP request, whose body is read only when it is needed.

    Call `close` when the call has ended.

    Args:
        method: The method that is called.
        memory: Where requests are charged until they are received.
        request: Where the body arrives.
    """

    def __init__(self, method: Method, memory: CallMemory, request: RequestBuffer) -> None:
        self._method = method
        self._memory = memory
        self._buffer = request
        self._messages: list[Message] | None = None  # In reverse order.
        self._charged_bytes = 0
        self.is_request_invalid = False

    @abstractmethod
    async def _fill_buffer(self, max_bytes: int) -> None:
        """Wait for the whole body. Raises `EtcdError` if it is too large, malformed or refused."""

    @abstractmethod
    async def send(self, body: ResponseBody) -> None:
        """Send an encoded response."""

    async def receive(self, max_bytes: int, account: ResourceAccount) -> Message | None:
        """Return the next request, or None after the last. Raises `EtcdError` if it is invalid."""
        if self._messages is None:
            # JSON with base64 is larger than the equivalent protobuf.
            self._messages = await self._read_messages(max_bytes * 3 // 2, account)
            # Charge only the messages that stay queued here. The last element is returned now, and
            # the dispatcher charges for it.
            self._charge(sum(map(estimate_message_bytes, self._messages[:-1])))
        if self._messages:
            return self._messages.pop()
        self.close()
        return None if self._method.streams_requests else self._method.request()

    async def encode(self, response: Message, account: ResourceAccount) -> ResponseBody:
        """Encode a response. That of a streaming method is one line."""
        # `may_defer` lets the body encode large list elements only when they are sent. That saves
        # no memory for a streaming method, because HTTP/1.1 sends each line in one piece.
        body = ResponseBody(account, may_defer=not self._method.streams_responses)
        if self._method.streams_responses:
            body.append(b'{"result":')
        await write_json(response, body)
        if self._method.streams_responses:
            body.append(b"}\n")
        return body

    def close(self) -> None:
        """Discard the requests that have not been received."""
        if self._messages:
            self._messages.clear()
        self._charge(-self._charged_bytes)

    def _charge(self, size: int) -> None:
        self._charged_bytes += size
        self._memory.charge(size)

    async def _read_messages(self, max_bytes: int, account: ResourceAccount) -> list[Message]:
        buffer = self._buffer
        try:
            await self._fill_buffer(max_bytes)
            text = await buffer.take(0, buffer.size, self._method, account)
            return from_json(self._method.request, text)[::-1]
        except EtcdError:
            self.is_request_invalid = True
            raise


def http_status(error: EtcdError) -> HTTPStatus:
    """Return the HTTP status that etcd's gateway uses for an error."""
    return HTTPStatus(_HTTP_STATUS_BY_GRPC_CODE.get(error.code, 500))


def encode_error(error: EtcdError, is_stream: bool) -> bytes:
    """Return the body of a failed call, or the last line of a stream of responses."""
    if not is_stream:
        return dump({"error": error.message, "message": error.message, "code": error.code})
    status = http_status(error)
    # Clients expect either etcd 3.5's fields or etcd 3.6's `code`.
    details = {
        "grpc_code": error.code,
        "http_code": status,
        "message": error.message,
        "http_status": status.phrase,
        "code": error.code,
    }
    return dump({"error": details}) + b"\n"
