"""The process of the etcd port. Its node starts it, writes one line of settings to its standard
input, and closes that to end it."""

import asyncio
import gc
import logging
import signal
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

from dkv.client import AsyncClient
from dkv.errors import FatalError
from dkv.etcd.auth.authenticator import Users
from dkv.etcd.dispatcher import Dispatcher
from dkv.etcd.health import send_heartbeats
from dkv.etcd.log import say, warn_rarely
from dkv.etcd.node_view import NodeView
from dkv.etcd.scheduler import FairLoop
from dkv.etcd.settings import PortSettings
from dkv.etcd.transport.port import Port
from dkv.etcd.transport.tls import ServerTls
from dkv.host.heap import keep_large_blocks_off_heap
from dkv.host.tcp_port import listen
from dkv.security.errors import CertificateError

_FINISH_S = 1.0  # for the calls that are under way at the end
_END_S = 2.0  # for all of the end; the node kills the process after 3 s


def main() -> int:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C reaches the node, which ends the port
    logging.getLogger("asyncio").setLevel(logging.CRITICAL)  # clients can cause its warnings
    line = sys.stdin.buffer.readline()
    if not line:
        return 0
    keep_large_blocks_off_heap()
    with asyncio.Runner(loop_factory=FairLoop) as runner:
        return runner.run(_serve(PortSettings.from_line(line)))


async def _serve(settings: PortSettings) -> int:
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(_log_exception)
    try:
        client_ca = Path(settings.client_ca) if settings.client_ca else None
        tls = (
            ServerTls(Path(settings.cert), Path(settings.key), client_ca) if settings.cert else None
        )
        listener = listen(settings.listen, "etcd's clients", "--listen-etcd")
    except (CertificateError, FatalError) as error:
        say("error", str(error))
        return 1
    if settings.keys is None:
        kv = AsyncClient(settings.endpoint, insecure=True, pin=True)
    else:
        kv = AsyncClient.with_keys(settings.endpoint, *(key.encode() for key in settings.keys))
    node = NodeView(kv, settings)
    dispatcher = Dispatcher(node)
    port = Port(listener, tls.context if tls else None, dispatcher)
    say("info", f"serves etcd's API at {settings.listen}, with{'' if settings.cert else 'out'} TLS")
    if not settings.is_open and not settings.client_ca:
        say("info", "users need a password: for certificates, give --etcd-client-ca or etcd-ca.crt")
    gc.freeze()  # the collector need not visit the libraries again and again

    ended = asyncio.Event()
    loop.add_reader(sys.stdin, ended.set)
    loop.add_signal_handler(signal.SIGTERM, ended.set)
    async with asyncio.TaskGroup() as group:  # if one of them fails, the process ends
        accepting = group.create_task(_accept(port, node))
        chores = [node.follow(), node.part(Users).follow(), dispatcher.end_streams_without_leader()]
        chores += [dispatcher.budgets.clean_up_forever()]
        chores += [tls.follow()] if tls else []
        chores.append(send_heartbeats())
        tasks = [group.create_task(chore) for chore in chores]
        await ended.wait()
        loop.remove_reader(sys.stdin)
        accepting.cancel()
        with suppress(TimeoutError):
            async with asyncio.timeout(_END_S):
                await dispatcher.stop(_FINISH_S)
                await port.close()
                for task in tasks:
                    task.cancel()
                await kv.close()
        for task in tasks:
            task.cancel()
    return 0


async def _accept(port: Port, node: NodeView) -> None:
    while not node.facts:  # clients wait in the kernel until the node has told its limits
        await asyncio.sleep(0.02)
    await port.accept()


def _log_exception(_loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    warn_rarely(f"unexpected {type(context.get('exception')).__name__}: {context['message']}")


if __name__ == "__main__":
    sys.exit(main())
