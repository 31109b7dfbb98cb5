"""The command `dkvctl dashboard`: its options, and the start of the web server.

Modules that need aiohttp are imported only when the command runs, because dkv can be installed
without it.
"""

import asyncio
from pathlib import Path

import click

from dkv.host.variables import read_utf8_variable
from dkv.ids import parse_address
from dkv_cli.ctl.options import Choices, SharedOptions
from dkv_cli.exit_codes import CommandError, Exit
from dkv_cli.extras import missing_extra
from dkv_cli.parameter_types import FILE, WORD

_LISTEN = "127.0.0.1:8080"
_SECRET_LETTERS_MIN = 16


@click.command(cls=SharedOptions)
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
    type=WORD,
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
    run: Choices, listen: str, names: tuple[str, ...], allow_writes: bool, link_file: Path | None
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
    options = run.client_options()
    try:
        from dkv.dashboard.server import Orders, serve
    except ModuleNotFoundError as error:
        if error.name != "aiohttp":
            raise
        message = missing_extra("the dashboard", "dashboard")
        raise CommandError(message, Exit.USAGE) from None
    asyncio.run(serve(options, Orders(address, secret, names, allow_writes, link_file)))
