"""The `dkvctl dashboard` command.

aiohttp is an optional dependency, so the server is imported only when the command runs.
"""

import asyncio
import ipaddress
import stat
from contextlib import suppress
from functools import partial
from pathlib import Path

import click

from dkv._extras import missing_extra
from dkv._host.output_files import check_output, open_output
from dkv._ids import parse_address
from dkv._input.variables import read_utf8_variable
from dkv_cli.ctl.options import CtlCommand, GlobalOptions
from dkv_cli.exit_codes import CommandError, Exit
from dkv_cli.output import complete_advice, print_note
from dkv_cli.parameter_types import FILE, IDENTIFIER
lazy from dkv_services.dashboard.server import DashboardOptions

_DEFAULT_LISTEN_ADDRESS = "127.0.0.1:8080"
_MIN_SECRET_LENGTH = 16


@click.command(cls=CtlCommand)
@click.option(
    "--listen",
    default=_DEFAULT_LISTEN_ADDRESS,
    show_default=True,
    metavar="HOST:PORT",
    help="Address to listen on. Omit the host to listen on all interfaces.",
)
@click.option(
    "--host",
    "allowed_hosts",
    type=IDENTIFIER,
    multiple=True,
    metavar="NAME",
    help="Accept requests for this host name, in addition to localhost and IP addresses. "
    "Can be repeated.",
)
@click.option(
    "--cluster-name",
    default="",
    metavar="NAME",
    help="Cluster name to show in the page header and browser tab. Defaults to the cluster's "
    "--initial-cluster-token.",
)
@click.option("--allow-writes", is_flag=True, help="Allow users to create, edit and delete keys.")
@click.option(
    "--link-file",
    type=FILE,
    help="Write the login link to this file (mode 0600) instead of printing it. This keeps the "
    "secret out of logs.",
)
@click.pass_obj
def dashboard(
    global_options: GlobalOptions,
    listen: str,
    allowed_hosts: tuple[str, ...],
    cluster_name: str,
    allow_writes: bool,
    link_file: Path | None,
) -> None:
    """Start the web dashboard.

    The dashboard shows cluster health, recent writes, keys, leases and permissions.

    Prints a login link that contains a secret. Anyone with the link can read everything that your
    certificate can read. A new secret is generated at each start, unless DKVCTL_DASHBOARD_SECRET is
    set. Viewing the log requires the admin role.
    """
    address = parse_address(listen, "--listen", needs_host=False)
    secret = read_utf8_variable("DKVCTL_DASHBOARD_SECRET") or ""
    if secret and len(secret) < _MIN_SECRET_LENGTH:
        message = f"DKVCTL_DASHBOARD_SECRET must be at least {_MIN_SECRET_LENGTH} characters long"
        raise click.UsageError(message)
    client_options = global_options.client_options()
    try:
        from dkv_services.dashboard.server import DashboardOptions, serve
    except ModuleNotFoundError as error:
        if error.name != "aiohttp":
            raise
        message = missing_extra("the dashboard", "dashboard")
        raise CommandError(message, Exit.USAGE) from None
    options = DashboardOptions(
        address, secret, allowed_hosts, allow_writes, link_file, cluster_name, complete_advice
    )
    asyncio.run(serve(client_options, options, on_ready=partial(_announce, options)))


def _announce(options: DashboardOptions, link: str) -> None:
    """Print the login link or write it to the link file, and warn about an exposed port."""
    if options.link_file is None:
        click.echo(link)
    else:
        check_output(options.link_file)
        # The link contains the secret, so only this user may read the file. An existing file would
        # keep its mode and owner, so delete it first. If the file cannot be replaced, `open_output`
        # reports the error.
        with suppress(OSError):
            if stat.S_ISREG(options.link_file.lstat().st_mode):
                options.link_file.unlink()
        with open_output(options.link_file) as stream:
            stream.write(f"{link}\n".encode())
        print_note(f"Login link written to {options.link_file}")
    mode = "read-write" if options.allow_writes else "read-only"
    print_note(f"Dashboard running in {mode} mode. Press Ctrl-C to stop.")
    if not _is_loopback(options.listen.host):
        print_note(
            "warning: the dashboard is serving plain HTTP on a non-loopback address, so the login "
            "secret, keys and values are not encrypted in transit. For remote access, use an SSH "
            "tunnel or a TLS proxy; see docs/dashboard.md."
        )


def _is_loopback(host: str) -> bool:
    with suppress(ValueError):
        return ipaddress.ip_address(host).is_loopback
    return host == "localhost"
