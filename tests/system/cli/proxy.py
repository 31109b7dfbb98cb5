"""A TCP proxy between `dkvctl` and the nodes."""

import select
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from socketserver import BaseRequestHandler, ThreadingTCPServer


@contextmanager
def run_proxy(
    choose_port: Callable[[], int], on_data: Callable[[bytes], None] = lambda _data: None
) -> Iterator[str]:
    """Run a proxy, and yield its address.

    Args:
        choose_port: Returns the local port to which a new connection is forwarded.
        on_data: Called before data is forwarded in either direction. It may block.
    """

    class Relay(BaseRequestHandler):
        def handle(self) -> None:
            with suppress(OSError), socket.create_connection(("127.0.0.1", choose_port())) as node:
                destinations = {node: self.request, self.request: node}
                while True:
                    readable, _, _ = select.select(destinations, (), ())
                    source = readable[0]
                    data = source.recv(65_536)
                    if not data:
                        return
                    on_data(data)
                    destinations[source].sendall(data)

    with ThreadingTCPServer(("127.0.0.1", 0), Relay) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield f"127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()
