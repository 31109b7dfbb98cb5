"""`dkvctl lock` and `dkvctl elect`: their options. `run_command/` runs their commands."""

import asyncio
import os
import shutil
from itertools import islice
from typing import Any

import click

from dkv.formatting.text import format_lease_id
from dkv_cli.ctl.argument_parsing import WrapperCommand
from dkv_cli.ctl.options import GlobalOptions
from dkv_cli.ctl.run_command.with_lock import MARGIN, Claim, Holder
from dkv_cli.ctl.streaming_output import RowStream
from dkv_cli.parameter_types import BYTES, COUNT, DURATION, KEY, TTL

_TTL_S = 10.0
_TTL = click.option(
    "--ttl",
    type=TTL,
    metavar="TIME",
    help=f"How long the others must wait if this holder dies.  [default: {_TTL_S:g}s]",
)
_TIMEOUT = click.option(
    "--timeout",
    type=DURATION,
    metavar="TIME",
    help="Exit with 4 after waiting so long; 0 tries once.  [default: wait for ever]",
)
_GRACE = click.option(
    "--grace",
    type=DURATION,
    metavar="TIME",
    help="The time between SIGTERM and SIGKILL, at most a third of --ttl.  [default: 5% of --ttl]",
)


@click.command(cls=WrapperCommand)
@click.argument("name", type=KEY)
@_TTL
@_TIMEOUT
@_GRACE
@click.pass_obj
def lock(global_options: GlobalOptions, /, name: bytes, **how: Any) -> None:
    """Wait for the lock NAME, and hold it while COMMAND runs, or until Ctrl-C.

    COMMAND gets the fencing token in DKV_LOCK_TOKEN, and the signals that dkvctl gets. dkvctl exits
    with its exit code. Processes that COMMAND leaves behind are ended before the lock is released.

    If the lock is lost, COMMAND and all its children get SIGTERM, then SIGKILL before the TTL is
    over, and dkvctl exits with 6. They also end if dkvctl is killed or stays stopped. This cannot
    reach another user's processes (sudo) or a service's (docker run), and comes too late if the
    machine was paused or the lease was revoked: a resource is safe only if it refuses older tokens.
    """
    _hold(global_options, "lock", name, b"", how)


@click.command(cls=WrapperCommand)
@click.argument("name", type=KEY)
@click.argument("value", type=BYTES, required=False)
@_TTL
@_TIMEOUT
@_GRACE
@click.option("--observe", is_flag=True, help="Do not campaign; print who leads, and each change.")
@click.option("--limit", type=COUNT, metavar="N", help="With --observe: end after N rows.")
@click.pass_obj
def elect(
    global_options: GlobalOptions,
    /,
    name: bytes,
    value: bytes | None,
    observe: bool,
    limit: int | None,
    **how: Any,
) -> None:
    """Campaign in the election NAME, and lead while COMMAND runs, or until Ctrl-C.

    Observers see the leader's VALUE, such as its address; the default is this host's name. COMMAND
    runs as with `dkvctl lock`: it gets DKV_LOCK_TOKEN, and if leadership is lost, it is ended and
    dkvctl exits with 6.
    """
    if observe:
        if any(given not in (None, []) for given in (value, *how.values())):
            raise click.UsageError(
                "--observe excludes VALUE, COMMAND, --ttl, --timeout and --grace"
            )
        _observe(global_options, name, limit)
    elif limit:
        raise click.UsageError("--limit is only for --observe")
    elif value and not how["command"] and _is_program(value):
        raise click.UsageError("VALUE names a program: to run it as the COMMAND, put -- before it")
    else:
        value = os.fsencode(os.uname().nodename) if value is None else value
        _hold(global_options, "leadership", name, value, how)


def _is_program(value: bytes) -> bool:
    """Whether it was meant as a command, even a mistyped one: dkvctl would lead and run nothing."""
    return value.startswith((b"./", b"../")) or (b"/" in value and bool(shutil.which(value)))


def _hold(
    global_options: GlobalOptions, what: str, name: bytes, value: bytes, how: dict[str, Any]
) -> None:
    ttl = how["ttl"] or _TTL_S
    grace = MARGIN * ttl if how["grace"] is None else how["grace"]
    if 3 * grace > ttl:
        raise click.UsageError(f"--grace {grace:g}s needs at least --ttl {3 * grace:g}s")
    claim = Claim(what, name, value, how["command"], ttl, how["timeout"], grace)
    raise click.exceptions.Exit(
        asyncio.run(
            Holder(claim, global_options.output_format).run(global_options.client_options())
        )
    )


def _observe(global_options: GlobalOptions, name: bytes, limit: int | None) -> None:
    with global_options.client() as kv:
        stream = RowStream(global_options.output_format, ("token", "value"))
        for leader in islice(kv.election(name).observe(), limit):
            record = {
                "name": name,
                "token": leader and leader.created,
                "value": leader and leader.value,
                "author": leader and leader.author,
                "lease": leader and format_lease_id(leader.lease),
            }
            is_plain = leader or global_options.output_format == "raw"
            stream.add(record, record if is_plain else record | {"value": "(nobody leads)"})
