"""Entry point of the etcd port.

The node starts this process and writes one line of settings to its standard input. Closing
standard input makes the process shut down.
"""

import _strptime  # noqa: F401 (reading a client's certificate would import it)
import asyncio
import gc
import logging
import signal
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

import bcrypt  # noqa: F401 (a login would import it)

from dkv._compat.tracebacks import preload_traceback_modules
from dkv._errors import FatalError
from dkv._host.heap import configure_heap
from dkv._host.tcp_port import listen
from dkv._limits import MAX_LIST_BYTES
from dkv._security.errors import CertificateError
from dkv_services.etcd.auth.authenticator import Authenticator
from dkv_services.etcd.certificates import monitor_certificates
from dkv_services.etcd.dispatcher import Dispatcher
from dkv_services.etcd.health import send_heartbeats
from dkv_services.etcd.logging_config import configure_logging, throttled_logger
from dkv_services.etcd.node_view import NodeView
from dkv_services.etcd.port_client import PortClient
from dkv_services.etcd.scheduler import FairLoop
from dkv_services.etcd.settings import PortSettings
from dkv_services.etcd.transport.port import PortServer
from dkv_services.etcd.transport.tls import ServerTls

logger = logging.getLogger("dkv_services.etcd.main")  # `__name__` may be "__main__".

_DRAIN_TIMEOUT_S = 1.0  # Time for running calls to finish at shutdown.
_SHUTDOWN_TIMEOUT_S = 2.0  # The node kills the process after 3 s.
# A batch of calls creates thousands of objects, which reference counting frees. With the default
# threshold, the garbage collector would scan them several times while they wait for the node.
_GC_THRESHOLD = 10_000


def main() -> int:
    """Serve until the node requests a shutdown, and return the exit code."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # The node handles Ctrl-C, and stops the port.
    configure_logging()
    preload_traceback_modules()
    line = sys.stdin.buffer.readline()
    if not line:
        return 0
    # Make malloc use mmap for large blocks, which would otherwise fragment the heap. The
    # buffers for a page of keys stay on the heap, which saves a quarter of the CPU time of a range.
    configure_heap(large_block_bytes=2 * MAX_LIST_BYTES)
    with asyncio.Runner(loop_factory=FairLoop) as runner:
        return runner.run(_serve(PortSettings.from_line(line)))


async def _serve(settings: PortSettings) -> int:
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(_log_exception)
    addresses = (settings.listen, *settings.extra_listen)
    try:
        tls = _load_tls(settings)
        listeners = [listen(address, "etcd clients", "--listen-etcd") for address in addresses]
    except (CertificateError, FatalError) as error:
        logger.error("%s", error)
        return 1
    if settings.keys is None:
        # The node runs without CurveZMQ keys. `pin` keeps the client from using other members.
        kv = PortClient(settings.endpoint, insecure=True, pin=True)
    else:
        kv = PortClient.with_keys(settings.endpoint, *(key.encode() for key in settings.keys))
    # The view caches what polling learns about the node, and holds process-wide singletons.
    node = NodeView(kv, settings)
    dispatcher = Dispatcher(node)
    server = PortServer(listeners, tls.context if tls else None, dispatcher)
    for address in addresses:
        logger.info("serving the etcd API on %s %s TLS", address, "with" if tls else "without")
    # `is_open` means that anonymous calls are allowed.
    if not settings.is_open and not settings.client_ca:
        logger.info(
            "client certificate authentication is disabled, so users must log in with a password; "
            "to enable it, set --etcd-client-ca or add etcd-ca.crt to the --certs directory"
        )
    gc.freeze()  # Exclude the objects created at startup from future collections.
    gc.set_threshold(_GC_THRESHOLD)

    shutdown = asyncio.Event()
    loop.add_reader(sys.stdin, shutdown.set)
    loop.add_signal_handler(signal.SIGTERM, shutdown.set)
    async with asyncio.TaskGroup() as group:  # If any task fails, the process exits.
        accept_task = group.create_task(_accept(server, node))
        tasks = [
            group.create_task(node.poll_forever()),
            group.create_task(node.singleton(Authenticator).run()),
            group.create_task(dispatcher.abort_calls_without_leader()),
            group.create_task(dispatcher.unassign_invalid_callers(server.connections)),
            group.create_task(dispatcher.budgets.clean_up_forever()),
            group.create_task(send_heartbeats(node.call_stats)),
            group.create_task(monitor_certificates(tls, server.connections)),
        ]
        await shutdown.wait()
        loop.remove_reader(sys.stdin)
        accept_task.cancel()
        with suppress(TimeoutError):
            async with asyncio.timeout(_SHUTDOWN_TIMEOUT_S):
                await asyncio.wait([accept_task])
                await server.shut_down(_DRAIN_TIMEOUT_S)
                for task in tasks:
                    task.cancel()
                await kv.close()
        for task in tasks:
            task.cancel()
    return 0


def _load_tls(settings: PortSettings) -> ServerTls | None:
    if not settings.cert:
        return None
    return ServerTls(
        Path(settings.cert),
        Path(settings.key),
        Path(settings.client_ca) if settings.client_ca else None,
        requires_client_cert=settings.requires_client_cert,
    )


async def _accept(server: PortServer, node: NodeView) -> None:
    # Handlers need the node's size limits, which the first poll of the node returns. Until then,
    # clients wait in the listen backlog.
    while not node.poll_count:
        await asyncio.sleep(0.02)
    await server.accept()


def _log_exception(_loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    error_type = type(context.get("exception"))
    throttled_logger.warning("unexpected %s: %s", error_type.__name__, context["message"])


if __name__ == "__main__":
    sys.exit(main())
