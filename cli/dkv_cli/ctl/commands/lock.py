"""`dkvctl lock` and `dkvctl elect`."""

import asyncio
import os
import shutil
import socket
from itertools import islice
from typing import Any

import click

from dkv._text.escaping import escape
from dkv_cli.ctl.argument_parsing import WrapperCommand
from dkv_cli.ctl.options import GlobalOptions
from dkv_cli.ctl.streaming_output import RowStream
from dkv_cli.log_output import logging_to_stderr
from dkv_cli.output import print_note, print_result
from dkv_cli.parameter_types import BYTES, COUNT, DURATION, KEY, TTL
from dkv_services.formatting.json_values import JsonObject
from dkv_services.formatting.text import format_lease_id
from dkv_services.supervisor.with_lock import (
    TTL_SAFETY_MARGIN,
    LockKind,
    LockRequest,
    LockRunner,
)

_DEFAULT_TTL_S = 10.0
ttl_option = click.option(
    "--ttl",
    type=TTL,
    metavar="DURATION",
    help="Lease TTL: how long other clients have to wait if this process crashes.  [default: "
    f"{_DEFAULT_TTL_S:g}s]",
)
_timeout_option = click.option(
    "--timeout",
    type=DURATION,
    metavar="DURATION",
    help="Maximum time to wait for the lock or leadership before exiting with code 4. Use 0 to "
    "try only once.  [default: no limit]",
)
grace_option = click.option(
    "--grace",
    type=DURATION,
    metavar="DURATION",
    help="How long to wait for COMMAND to exit after SIGTERM before sending SIGKILL. Must not "
    "exceed a third of --ttl.  [default: 5% of --ttl]",
)


@click.command(cls=WrapperCommand)
@click.argument("name", type=KEY)
@ttl_option
@_timeout_option
@grace_option
@click.pass_obj
def lock(global_options: GlobalOptions, /, name: bytes, **lock_options: Any) -> None:
    """Acquire the lock NAME, and hold it while COMMAND runs or until interrupted.

    COMMAND receives the fencing token in DKV_LOCK_TOKEN. dkvctl forwards signals to COMMAND and
    exits with its exit code. Any processes that COMMAND leaves behind are terminated before the
    lock is released. `dkvctl lease list` shows the host and process ID of the holder.

    If the lock is lost, COMMAND and its descendants receive SIGTERM, then SIGKILL before the TTL
    expires, and dkvctl exits with code 6. They are also terminated if dkvctl is killed or stays
    suspended. This does not cover processes owned by another user (sudo) or a daemon (docker run),
    and happens too late if the machine was paused or the lease was revoked. A resource is safe only
    if it rejects stale fencing tokens.

    On macOS, a descendant of COMMAND that detaches itself may outlive the lock.

    \b
    Example:
      dkvctl lock migrations --timeout 1m -- ./migrate.sh
    """
    _hold(global_options, "lock", name, None, **lock_options)


@click.command(cls=WrapperCommand)
@click.argument("name", type=KEY)
@click.argument("value", type=BYTES, required=False)
@ttl_option
@_timeout_option
@grace_option
@click.option(
    "--observe",
    is_flag=True,
    help="Print the current leader and every leader change, without campaigning.",
)
@click.option(
    "--limit", type=COUNT, metavar="N", help="With --observe, exit after printing N rows."
)
@click.pass_obj
def elect(
    global_options: GlobalOptions,
    /,
    name: bytes,
    value: bytes | None,
    observe: bool,
    limit: int | None,
    **lock_options: Any,
) -> None:
    """Campaign in the election NAME, and lead while COMMAND runs or until interrupted.

    Observers see the leader's VALUE, such as its address, which defaults to the hostname. COMMAND
    runs as it does under `dkvctl lock`, and receives DKV_LOCK_TOKEN. If leadership is lost, COMMAND
    is terminated and dkvctl exits with code 6.
    """
    if observe:
        if any(argument not in (None, []) for argument in (value, *lock_options.values())):
            raise click.UsageError(
                "--observe cannot be used with VALUE, COMMAND, --ttl, --timeout or --grace"
            )
        _observe(global_options, name, limit)
    elif limit:
        raise click.UsageError("--limit requires --observe")
    elif value and not lock_options["command"] and _looks_like_program(value):
        raise click.UsageError(
            "VALUE looks like the path of a program; to run it as a command, put -- before it"
        )
    else:
        value = os.fsencode(socket.gethostname()) if value is None else value
        _hold(global_options, "leadership", name, value, **lock_options)


def _looks_like_program(value: bytes) -> bool:
    """Return whether VALUE looks like a command whose `--` was forgotten.

    Without this check, dkvctl would win the election and then run nothing.
    """
    return value.startswith((b"./", b"../")) or (b"/" in value and bool(shutil.which(value)))


def resolve_ttl_and_grace(ttl: float | None, grace: float | None) -> tuple[float, float]:
    """Apply the defaults of --ttl and --grace, and check that the two fit together."""
    ttl = ttl or _DEFAULT_TTL_S
    if grace is None:
        # A client that cannot renew its lease gives up the lock before the lease expires. That
        # leaves the command this fraction of the TTL to exit before another holder can start.
        grace = TTL_SAFETY_MARGIN * ttl
    if 3 * grace > ttl:
        raise click.UsageError(
            f"--grace {grace:g}s is more than a third of the TTL; reduce it, or use at least "
            f"--ttl {3 * grace:g}s"
        )
    return ttl, grace


def _hold(
    global_options: GlobalOptions,
    kind: LockKind,
    name: bytes,
    value: bytes | None,
    *,
    command: list[str],
    ttl: float | None,
    timeout: float | None,
    grace: float | None,
) -> None:
    """Hold the lock while the command runs, and exit with the command's exit code."""
    ttl, grace = resolve_ttl_and_grace(ttl, grace)
    request = LockRequest(kind, name, value, command, ttl_s=ttl, timeout_s=timeout, grace_s=grace)

    def print_token(token: int) -> None:
        if command:  # Standard output belongs to the command.
            return
        is_raw = global_options.output_format == "raw"
        message = str(token) if is_raw else f"{escape(name)}  {kind} held, token {token}"
        print_result(global_options.output_format, {"name": name, "token": token}, message)

    runner = LockRunner(request, on_acquired=print_token, log=print_note)
    with logging_to_stderr("dkv.client"):
        raise click.exceptions.Exit(asyncio.run(runner.run(global_options.client_options())))


def _observe(global_options: GlobalOptions, name: bytes, limit: int | None) -> None:
    def to_cells(record: JsonObject) -> JsonObject:
        needs_placeholder = record["token"] is None and global_options.output_format != "raw"
        return record | {"value": "(no leader)"} if needs_placeholder else record

    with logging_to_stderr("dkv.client"), global_options.client() as client:
        stream = RowStream(global_options.output_format, ("token", "value"))
        for leader in islice(client.election(name).observe(), limit):
            record = {
                "name": name,
                "token": leader and leader.create_revision,
                "value": leader and leader.value,
                "author": leader and leader.author,
                "lease": leader and format_lease_id(leader.lease),
            }
            stream.add([record], to_cells)
