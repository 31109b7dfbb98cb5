"""The command `dkvctl dashboard`: its options, and the start of the web server.

Modules that need aiohttp are imported only when the command runs, because dkv can be installed
without it.
"""

import asyncio
import ipaddress
import stat
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import click

from dkv.host.extras import missing_extra
from dkv.host.output_files import open_output
from dkv.host.variables import read_utf8_variable
from dkv.ids import parse_address
from dkv_cli.ctl.options import CtlCommand, GlobalOptions
from dkv_cli.exit_codes import CommandError, Exit
from dkv_cli.output import print_note
from dkv_cli.parameter_types import FILE, IDENTIFIER

if TYPE_CHECKING:
    from dkv.dashboard.server import Orders

_LISTEN = "127.0.0.1:8080"
_SECRET_LETTERS_MIN = 16


@click.command(cls=CtlCommand)
@click.option(
    "--listen",
    default=_LISTEN,
    show_default=True,
    metavar="HOST:PORT",
    help="The address at which browsers reach the dashboard.",
)
@click.option(
    "--host",
    "names",
    type=IDENTIFIER,
    multiple=True,
    metavar="NAME",
    help="A host name under which browsers may open the dashboard, besides localhost and IP "
    "addresses. Can be given several times.",
)
@click.option("--allow-writes", is_flag=True, help="Let the dashboard's users change keys.")
@click.option(
    "--link-file",
    type=FILE,
    help="Write the link to this file, which only its owner can read, instead of printing it. Use "
    "it wherever the output goes to a log.",
)
@click.pass_obj
def dashboard(
    global_options: GlobalOptions,
    listen: str,
    names: tuple[str, ...],
    allow_writes: bool,
    link_file: Path | None,
) -> None:
    """Watch a cluster, its log and its keys in a browser.

    The command prints a link for the browser. The link ends in a secret, and everybody who has it
    can read whatever the certificate may read. Each start makes a new secret, unless the variable
    DKVCTL_DASHBOARD_SECRET has one. The log needs a certificate with the role admin.
    """
    address = parse_address(listen, "--listen", needs_host=False)
    secret = read_utf8_variable("DKVCTL_DASHBOARD_SECRET") or ""
    if secret and len(secret) < _SECRET_LETTERS_MIN:
        message = f"DKVCTL_DASHBOARD_SECRET must have at least {_SECRET_LETTERS_MIN} characters"
        raise click.UsageError(message)
    options = global_options.client_options()
    try:
        from dkv.dashboard.server import Orders, serve
    except ModuleNotFoundError as error:
        if error.name != "aiohttp":
            raise
        message = missing_extra("the dashboard", "dashboard")
        raise CommandError(message, Exit.USAGE) from None
    orders = Orders(address, secret, names, allow_writes, link_file)
    asyncio.run(serve(options, orders, on_ready=partial(_announce, orders)))


def _announce(orders: "Orders", link: str) -> None:
    if orders.link_file is None:
        click.echo(link)
    else:
        # Replacing an old file would keep its mode and owner. `open_output` reports one that stays.
        with suppress(OSError):
            if stat.S_ISREG(orders.link_file.lstat().st_mode):
                orders.link_file.unlink()
        with open_output(orders.link_file) as stream:
            stream.write(f"{link}\n".encode())
        print_note(f"The link is in {orders.link_file}.")
    print_note(
        "Ctrl-C ends the dashboard." + (" Its pages may change keys." if orders.writes else "")
    )
    if not _is_loopback(orders.listen.host):
        print_note(
            "warning: other machines can reach this dashboard, and HTTP is not encrypted: whoever "
            "can read the network can read the secret, keys and values. See docs/dashboard.md."
        )


def _is_loopback(host: str) -> bool:
    with suppress(ValueError):
        return ipaddress.ip_address(host).is_loopback
    return host == "localhost"
