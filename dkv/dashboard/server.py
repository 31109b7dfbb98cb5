"""Run the dashboard: the pollers, the model and the web server, in one event loop.

Owns: the order in which they start and stop, and the link that is printed.
"""

import asyncio
import ipaddress
import signal
from collections.abc import Callable, Coroutine
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import quote

from dkv.client import AsyncClient
from dkv.dashboard.auth import Auth
from dkv.dashboard.listener import Listener
from dkv.dashboard.model import ClusterModel
from dkv.dashboard.poller import poll
from dkv.dashboard.routes import Routes
from dkv.errors import Misconfigured
from dkv.host.resolver import look_up_with_timeout
from dkv.ids import Address


class Orders(NamedTuple):
    """The command's options. `names`: host names that browsers may use. `secret`: if empty, a
    random one is made. `writes`: whether pages may change keys. `link_file`: where the link goes
    instead of standard output."""

    listen: Address
    secret: str
    names: tuple[str, ...]
    writes: bool
    link_file: Path | None = None

    def __repr__(self) -> str:
        return f"<Orders for {self.listen}>"  # without the secret


async def serve(options: dict[str, Any], orders: Orders, on_ready: Callable[[str], None]) -> None:
    """Run until Ctrl-C or SIGTERM. `options` are those of a client. `on_ready` receives the
    login link once the server is listening."""
    auth = Auth(orders.secret, (orders.listen.host, *orders.names))
    ended = asyncio.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, ended.set)
    async with AsyncClient(**options) as cluster:
        model = ClusterModel()
        routes = Routes(model, cluster, auth, orders.writes)
        listener = Listener(routes.answer)
        await _listen(listener, orders.listen)
        try:
            on_ready(login_link(orders.listen, auth))
            await _run_until(ended, poll(model, cluster, options))
        finally:
            routes.close()
            await listener.close()


async def _listen(listener: Listener, address: Address) -> None:
    """Listen for browsers. Without a host, on every interface, by IPv4 and IPv6."""
    host = None if address.host in ("", "::") else address.host
    if host and not address.is_ip:
        look_up_with_timeout(
            address
        )  # here, because a silent name server would block the event loop
    try:
        await listener.open(host, address.port)
    except OSError as error:
        message = f"--listen {address}: {error.strerror or error}"
        raise Misconfigured(f"{message}: choose another, as in --listen 127.0.0.1:8081") from None


async def _run_until(ended: asyncio.Event, polling: Coroutine[Any, Any, None]) -> None:
    """Poll the nodes until `ended` is set. If `polling` raises, that is a bug, and it is raised
    here."""
    watch = asyncio.create_task(polling)
    end = asyncio.create_task(ended.wait())
    await asyncio.wait((watch, end), return_when=asyncio.FIRST_COMPLETED)
    for task in (watch, end):
        task.cancel()
    with suppress(asyncio.CancelledError):
        await watch


def login_link(address: Address, auth: Auth) -> str:
    """Return the URL, including the secret, for a dashboard that listens on `address`."""
    if _is_everywhere(address.host):
        address = address._replace(host="localhost")
    return f"http://{address}/?secret={quote(auth.secret)}"


def _is_everywhere(host: str) -> bool:
    if not host:
        return True
    with suppress(ValueError):
        return ipaddress.ip_address(host).is_unspecified
    return False
