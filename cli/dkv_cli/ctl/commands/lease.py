"""`dkvctl lease`: grant, renew, revoke and show leases."""

from itertools import starmap

import click

from dkv._text.escaping import escape
from dkv.client import LeaseInfo
from dkv_cli.ctl.options import CtlGroup, GlobalOptions
from dkv_cli.exit_codes import CommandError, Exit
from dkv_cli.output import print_result, print_rows
from dkv_cli.parameter_types import LEASE, TTL
from dkv_services.admin.lock_holders import LockPosition, with_contenders
from dkv_services.formatting.json_values import JsonObject
from dkv_services.formatting.text import format_count, format_lease_id, shorten

_lease_id_argument = click.argument("lease_id", metavar="ID", type=LEASE)


@click.group(cls=CtlGroup)
def lease() -> None:
    """Grant, renew, inspect and revoke leases.

    A lease expires unless it is renewed within its TTL. When it expires or is revoked, its keys are
    deleted. Attach a key with `dkvctl put --lease`. Only the owner of a lease or an admin can use,
    renew or revoke it.
    """


@lease.command()
@click.argument("ttl", type=TTL)
@click.pass_obj
def grant(global_options: GlobalOptions, ttl: float) -> None:
    """Create a lease with the given TTL, such as 30s or 10m, and print its ID.

    In a script: id=$(dkvctl lease grant 30s -o raw)
    """
    with global_options.client() as client:
        _print_ttl(global_options.output_format, client.lease_grant(ttl), ttl)


@lease.command(name="keep-alive")
@_lease_id_argument
@click.option("--once", is_flag=True, help="Renew the lease once and exit.")
@click.pass_obj
def keep_alive(global_options: GlobalOptions, lease_id: int, once: bool) -> None:
    """Keep a lease alive until interrupted.

    The lease then expires after its TTL. Exits with code 3 if the lease does not exist, and with
    code 6 if it is later lost or cannot be renewed in time.
    """
    with global_options.client() as client:
        ttl = client.lease_renew(lease_id)
        if not ttl:
            raise _make_not_found_error(lease_id)
        renewing_lease = None if once else client.lease(existing=lease_id)
        _print_ttl(global_options.output_format, lease_id, ttl)
        if renewing_lease:
            renewing_lease.lost.wait()
            renewing_lease.check()  # Raises LeaseLost with the reason.


@lease.command()
@_lease_id_argument
@click.pass_obj
def revoke(global_options: GlobalOptions, lease_id: int) -> None:
    """Revoke a lease, and delete its keys."""
    with global_options.client() as client:
        count = client.lease_revoke(lease_id)
    hex_id = format_lease_id(lease_id)
    print_result(
        global_options.output_format,
        {"lease": hex_id, "deleted": count},
        f"{hex_id}  revoked, {format_count(count, 'key')} deleted",
    )


@lease.command(name="list")
@click.pass_obj
def list_leases(global_options: GlobalOptions) -> None:
    """List all leases, each with its first four keys.

    If a lease holds or waits for a lock or election, LOCKS shows its value. For a lock, that is
    usually the client's host name and process ID.
    """
    columns = ["lease", "ttl", "left", "owner", "keys"]
    # Scripts that read the raw format take the rest of each line as the keys.
    if global_options.output_format != "raw":
        columns.append("locks")
    with global_options.client() as client:
        print_rows(
            global_options.output_format,
            starmap(_lease_to_json, with_contenders(client, client.leases())),
            columns,
            _format_cells,
        )


@lease.command()
@_lease_id_argument
@click.pass_obj
def show(global_options: GlobalOptions, lease_id: int) -> None:
    """Show a lease's remaining TTL, attached keys and locks."""
    with global_options.client() as client:
        info = client.lease_info(lease_id)
        if info is None:
            raise _make_not_found_error(lease_id)
        record = _lease_to_json(*next(with_contenders(client, [info])))
    origin = "granted by {owner}" if info.owner else "imported from etcd"
    summary = escape(
        ("{lease}  ttl {ttl}, {left} left, " + origin).format_map(_format_cells(record))
    )
    locks = [escape(_describe_lock(lock)) for lock in record["locks"]]
    header = ", ".join((summary, format_count(info.count, "key"), *locks))
    print_result(global_options.output_format, record, "\n".join((header, *map(escape, info.keys))))


def _print_ttl(output_format: str, lease_id: int, ttl: float) -> None:
    hex_id = format_lease_id(lease_id)
    message = f"{hex_id}" if output_format == "raw" else f"{hex_id}  ttl {ttl:.13g} s"
    print_result(output_format, {"lease": hex_id, "ttl_ms": round(ttl * 1_000)}, message)


def _make_not_found_error(lease_id: int) -> CommandError:
    message = (
        "it may have expired or been revoked. Run `dkvctl lease list` to see the active leases"
    )
    return CommandError(f"lease {format_lease_id(lease_id)} not found; {message}", Exit.NOT_FOUND)


def _lease_to_json(info: LeaseInfo, contenders: list[LockPosition]) -> JsonObject:
    times = {"ttl_ms": round(info.ttl * 1_000), "remaining_ms": round(info.remaining * 1_000)}
    return {
        "lease": format_lease_id(info.id),
        **times,
        "owner": info.owner,
        "count": info.count,  # The number of attached keys. `keys` may list only some of them.
        "keys": info.keys,
        "locks": [contender._asdict() for contender in contenders],
    }


def _describe_lock(lock: JsonObject) -> bytes:
    description = b"%b %b" % (b"holds" if lock["held"] else b"waits for", lock["name"])
    return b'%b as "%b"' % (description, shorten(lock["value"])) if lock["value"] else description


def _format_cells(record: JsonObject) -> JsonObject:
    omitted_count = record["count"] - len(record["keys"])
    return record | {
        "ttl": f"{record['ttl_ms'] / 1_000:.13g} s",
        "left": f"{record['remaining_ms'] // 1_000} s",
        "keys": b" ".join(record["keys"])
        + (b" and %d more" % omitted_count if omitted_count else b""),
        "locks": b", ".join(map(_describe_lock, record["locks"])),
    }
