"""`dkvctl put`, `add`, `get` and `delete`."""

import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

import click

from dkv._errors import RequestError, before_write
from dkv._host.files import input_name, open_input
from dkv._limits import MIB
from dkv._text.escaping import escape
from dkv.client import Client
from dkv.client._locks.contenders import parse_lock_name
from dkv_cli.ctl.argument_parsing import NegativeNumberCommand
from dkv_cli.ctl.options import CtlCommand, GlobalOptions
from dkv_cli.ctl.raw_prefix import as_name, check_key_or_prefix, raw_prefix_option
from dkv_cli.exit_codes import CommandError, Exit
from dkv_cli.output import print_note, print_result, write_raw
from dkv_cli.parameter_types import BYTES, FILE, INTEGER, KEY, LEASE, REVISION, TTL
from dkv_cli.prompts import confirm
from dkv_services.formatting.items import item_to_json
from dkv_services.formatting.text import format_count, format_lease_id

_MAX_VALUE_BYTES = 16 * MIB  # No cluster can be configured with a higher limit.
_SIZE_CHECK_THRESHOLD = MIB // 2  # Smaller values are sent without fetching the limit.
_LEASE_CHECK_TIMEOUT_S = 1.0


_if_revision_option = click.option(
    "--if-revision",
    type=click.IntRange(1),
    metavar="N",
    help="Change the key only if it was last modified at revision N (shown as `mod_revision` by "
    "`dkvctl get -o json`).",
)


# -- put -----------------------------------------------------------------------------------------
@click.command(cls=NegativeNumberCommand)
@click.argument("key", type=KEY)
@click.argument("value", type=BYTES, required=False)
@click.option("--file", "path", type=FILE, help="Read the value from this file.")
@_if_revision_option
@click.option("--if-absent", is_flag=True, help="Set the key only if it does not exist.")
@click.option(
    "--ttl",
    type=TTL,
    metavar="DURATION",
    help="Time to live, such as 30s, after which the key is deleted.",
)
@click.option(
    "--lease",
    type=LEASE,
    help="Attach the key to this lease. The key is deleted when the lease expires or is revoked.",
)
@click.option(
    "--ignore-lease",
    is_flag=True,
    help="Keep the key attached to its current lease. The key must already exist.",
)
@click.pass_obj
def put(
    global_options: GlobalOptions,
    /,
    key: bytes,
    value: bytes | None,
    path: Path | None,
    if_revision: int | None,
    if_absent: bool,
    **lease_options: Any,
) -> None:
    """Set KEY to VALUE.

    If VALUE is -, it is read verbatim from standard input. If VALUE starts with a dash and is not a
    number, put -- before it: dkvctl put KEY -- -x

    Without --ttl, --lease or --ignore-lease, the key never expires. If it had a lease, it is
    detached from the lease and a warning is printed.

    \b
    Examples:
      dkvctl put config/db/port 5432
      dkvctl put config/app --file app.json --if-absent
      dkvctl put maintenance on --ttl 10m
    """
    if sum(map(bool, lease_options.values())) > 1:
        raise click.UsageError("specify only one of --ttl, --lease and --ignore-lease")
    if if_absent and if_revision is not None:
        raise click.UsageError("--if-absent cannot be used with --if-revision")
    # The revision that the key must have. A key that does not exist has revision 0.
    expected = 0 if if_absent else if_revision
    condition: dict[str, Any] = {} if expected is None else {"expected": expected}
    data = read_value(value, path)
    with global_options.client() as client:
        check_value_size(client, data)
        result = client.put(key, data, **condition, **lease_options)
        record = {"key": key, "mod_revision": result.mod_revision, "node": result.node}
        print_result(
            global_options.output_format, record, f"{escape(key)}  revision {result.mod_revision}"
        )
        if not if_absent and not any(lease_options.values()):
            _warn_if_lease_detached(client, key, result.mod_revision - 1)


def _warn_if_lease_detached(client: Client, key: bytes, previous_revision: int) -> None:
    """Warn if the put detached the key from a lease.

    Errors are ignored, because the put itself has already succeeded.
    """
    client.timeout = min(client.timeout, _LEASE_CHECK_TIMEOUT_S)
    with suppress(RequestError):
        # `full` requests all metadata, including the lease.
        page = client.page(
            start=key, end=key + b"\0", revision=previous_revision, keys_only=True, full=True
        )
        for lease in [item.lease for item in page.items if item.lease]:
            effect = (
                "so the client that held this lock has lost it"
                if parse_lock_name(key, lease)
                else "so it will no longer expire"
            )
            message = (
                f'key "{escape(key)}" was detached from lease {format_lease_id(lease)}, {effect}'
            )
            print_note(f"warning: {message}; use --ignore-lease to avoid this")


def read_value(value: bytes | None, path: Path | None) -> bytes:
    """Return the value that a VALUE argument or --file gives."""
    if (value is None) == (path is None):
        raise click.UsageError(
            "specify exactly one value: a VALUE argument, - for standard input, or --file FILE"
        )
    if value not in (None, b"-"):
        return value
    path = path or Path("-")
    with open_input(path) as file:
        data = file.read(_MAX_VALUE_BYTES + 1)
    if len(data) > _MAX_VALUE_BYTES:
        message = (
            f"{input_name(path)} is larger than {_MAX_VALUE_BYTES // MIB} MiB, the largest value "
            "size that dkv supports"
        )
        raise CommandError(f"{message}; split the value across several keys", Exit.USAGE)
    return data


def check_value_size(client: Client, value: bytes) -> None:
    """Reject a value above the node's size limit.

    A node closes the connection on a very large message, so the user would not learn the reason.
    """
    if len(value) <= _SIZE_CHECK_THRESHOLD:
        return
    limit = client.members().limits["value_bytes_max"]
    if len(value) > limit:
        message = f"value is too large ({len(value)} bytes; the node's limit is {limit})"
        hint = (
            "split the value across several keys. To raise the limit, restart each node with a "
            "higher --value-bytes-max"
        )
        raise CommandError(f"{message}; {hint}", Exit.USAGE)


# -- add -----------------------------------------------------------------------------------------
@click.command(cls=NegativeNumberCommand)
@click.argument("key", type=KEY)
@click.argument("number", type=INTEGER, default=1)
@click.pass_obj
def add(global_options: GlobalOptions, key: bytes, number: int) -> None:
    """Atomically add NUMBER (default: 1) to the value of KEY, and print the result.

    NUMBER may be negative. A missing key counts as 0. Exits with code 4 if the value or the result
    is not a 64-bit integer.
    """
    with global_options.client() as client:
        total = client.add(key, number)
    print_result(global_options.output_format, {"key": key, "sum": total}, str(total))


# -- get -----------------------------------------------------------------------------------------
@click.command(cls=CtlCommand)
@click.argument("key", type=KEY)
@click.option(
    "--revision", type=REVISION, metavar="N", help="Print the value as it was at revision N."
)
@click.pass_obj
def get(global_options: GlobalOptions, key: bytes, revision: int | None) -> None:
    """Print the value of KEY.

    Unprintable characters are escaped on a terminal, but not when the output is redirected. Use -o
    json to include the revision, version, author, time and lease.
    """
    with global_options.client() as client:
        item = client.get(key, revision=revision)
    if item is None:
        suffix = f" at revision {revision}" if revision else ""
        raise CommandError(f'key "{escape(key)}" not found{suffix}', Exit.NOT_FOUND)
    assert item.value is not None
    if global_options.output_format == "raw" or (
        global_options.output is None and not sys.stdout.isatty()
    ):
        write_raw(item.value)
    else:
        message = escape(item.value, keep="\n\t\\")
        print_result(global_options.output_format, item_to_json(item), message)


# -- delete --------------------------------------------------------------------------------------
@click.command(cls=CtlCommand)
@click.argument("key", type=BYTES)
@_if_revision_option
@click.option(
    "--prefix",
    is_flag=True,
    help="Delete all keys that start with KEY, after asking for confirmation.",
)
@raw_prefix_option
@click.option("--yes", is_flag=True, help="With --prefix, skip the confirmation prompt.")
@click.pass_obj
def delete(
    global_options: GlobalOptions,
    key: bytes,
    if_revision: int | None,
    prefix: bool,
    raw_prefix: bool,
    yes: bool,
) -> None:
    """Delete KEY, or with --prefix, all keys that start with KEY."""
    if prefix and if_revision is not None:
        raise click.UsageError("--prefix cannot be used with --if-revision")
    check_key_or_prefix(key, prefix, raw_prefix, "delete")
    if yes and not prefix:
        raise click.UsageError(
            "--yes requires --prefix; deleting a single key never asks for confirmation"
        )
    with global_options.client() as client:
        if prefix:
            if not yes:
                with before_write():
                    _confirm_deletion(global_options, client.count(key), key)
            count = client.delete_prefix(as_name(key, raw_prefix))
        elif if_revision is None:
            count = client.delete(key).count
        else:
            count = client.delete(key, expected=if_revision).count
    if not count and not prefix:
        raise CommandError(f'key "{escape(key)}" not found', Exit.NOT_FOUND)
    print_result(
        global_options.output_format,
        {"deleted": count},
        f"deleted {format_count(count, 'key')}" if prefix else f"{escape(key)}  deleted",
    )


def _confirm_deletion(global_options: GlobalOptions, count: int, prefix: bytes) -> None:
    if not count:
        return
    scope = f'with prefix "{escape(prefix)}"' if prefix else "(all keys)"
    action = f"Delete {format_count(count, 'key')} {scope}"
    confirm(action, global_options.describe_cluster(), "cancelled; nothing was deleted")
