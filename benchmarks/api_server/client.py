"""A thread-safe client for the API server that uses little CPU."""

from collections.abc import Generator
from contextlib import closing
from http import HTTPStatus
from http.client import HTTPException, HTTPResponse
from queue import SimpleQueue

from msgspec import DecodeError, json

from benchmarks.api_server.objects import Document, Resource
from tests.support.etcd.api_server import ApiServer, Connection

CONNECTIONS = 64
# A server that is killed in the middle of an event causes a DecodeError.
REQUEST_ERRORS = (OSError, HTTPException, DecodeError)


class Client:
    """Sends requests on a pool of connections. Its methods raise `REQUEST_ERRORS`.

    Attributes:
        is_server_ready: While this is False, requests fail at once, as behind a load balancer.
    """

    def __init__(self, api: ApiServer) -> None:
        self.is_server_ready = True
        self._api = api
        self._idle = SimpleQueue[Connection]()
        for _ in range(CONNECTIONS):
            self._idle.put(api.connect())

    def send(self, path: str, method: str = "GET", document: Document | None = None) -> Resource:
        connection = self._idle.get()
        try:
            self._check_ready()
            response = connection.open(path, method, document)
            _check_status(response)
            return json.decode(response.read(), type=Resource)
        except REQUEST_ERRORS:
            connection.close()
            raise
        finally:
            self._idle.put(connection)

    def stream(self, path: str) -> Generator[bytes]:
        """Yield the lines of a response, which gets its own connection."""
        self._check_ready()
        # An idle watch that timed out could not resume after a compaction.
        connection = self._api.connect(timeout_s=None)
        with closing(connection), connection.open(path) as response:
            _check_status(response)
            yield from response

    def close(self) -> None:
        while not self._idle.empty():
            self._idle.get().close()

    def _check_ready(self) -> None:
        if not self.is_server_ready:
            raise ConnectionRefusedError("the API server is not ready")


def _check_status(response: HTTPResponse) -> None:
    if response.status not in (HTTPStatus.OK, HTTPStatus.CREATED):
        raise HTTPException(f"HTTP {response.status}: {response.read()[:300]!r}")
