"""`dkvctl lease`: grant, renew, revoke and show leases."""

import click

from dkv.client import LeaseInfo
from dkv.formatting.json_values import JsonObject
from dkv.formatting.text import escape, format_count, format_lease_id
from dkv_cli.ctl.options import CtlGroup, GlobalOptions
from dkv_cli.exit_codes import CommandError, Exit
from dkv_cli.output import print_result, print_rows
from dkv_cli.parameter_types import LEASE, TTL

_ID = click.argument("number", metavar="ID", type=LEASE)


@click.group(cls=CtlGroup)
def lease() -> None:
    """Manage leases. When a lease ends, its keys are deleted.

    A lease ends when it is revoked, or when nobody has renewed it for its TTL. Give a key a lease
    with `dkvctl put --lease`. Only its owner, or an admin, may use, renew or revoke a lease.
    """


@lease.command()
@click.argument("ttl", type=TTL)
@click.pass_obj
def grant(global_options: GlobalOptions, ttl: float) -> None:
    """Grant a lease for TTL, such as 30s or 10m, and print its id.

    In a script: id=$(dkvctl lease grant 30 -o raw)
    """
    with global_options.client() as kv:
        _print_ttl(global_options.output_format, kv.grant(ttl), ttl)


@lease.command(name="keep-alive")
@_ID
@click.option("--once", is_flag=True, help="Renew the lease once, and end.")
@click.pass_obj
def keep_alive(global_options: GlobalOptions, number: int, once: bool) -> None:
    """Renew a lease until Ctrl-C. It then expires after its TTL.

    Exits with 3 if the lease does not exist, and with 6 if it ends later or cannot be renewed in
    time.
    """
    with global_options.client() as kv:
        ttl = kv.renew(number)
        if not ttl:
            raise _missing(number)
        held = None if once else kv.lease(existing=number)
        _print_ttl(global_options.output_format, number, ttl)
        if held:
            held.lost.wait()
            held.check()


@lease.command()
@_ID
@click.pass_obj
def revoke(global_options: GlobalOptions, number: int) -> None:
    """End a lease, and delete its keys."""
    with global_options.client() as kv:
        count = kv.revoke(number)
    name = format_lease_id(number)
    print_result(
        global_options.output_format,
        {"lease": name, "deleted": count},
        f"{name}  revoked, {format_count(count, 'key')} deleted",
    )


@lease.command(name="list")
@click.pass_obj
def list_leases(global_options: GlobalOptions) -> None:
    """List all leases, each with its first four keys."""
    with global_options.client() as kv:
        print_rows(
            global_options.output_format,
            map(_record, kv.leases()),
            ("lease", "ttl", "left", "owner", "keys"),
            _cells,
        )


@lease.command()
@_ID
@click.pass_obj
def show(global_options: GlobalOptions, number: int) -> None:
    """Show a lease with the time that it has left, and all its keys."""
    with global_options.client() as kv:
        info = kv.lease_info(number)
    if info is None:
        raise _missing(number)
    record = _record(info)
    head = escape("{lease}  ttl {ttl}, {left} left, granted by {owner}".format_map(_cells(record)))
    print_result(
        global_options.output_format,
        record,
        "\n".join((f"{head}, {format_count(info.count, 'key')}", *map(escape, info.keys))),
    )


def _print_ttl(form: str, number: int, ttl: float) -> None:
    name = format_lease_id(number)
    message = f"{name}" if form == "raw" else f"{name}  ttl {ttl:.13g} s"
    print_result(form, {"lease": name, "ttl_ms": round(ttl * 1_000)}, message)


def _missing(number: int) -> CommandError:
    message = "this lease has ended or never existed; `dkvctl lease list` shows all"
    return CommandError(f"{format_lease_id(number)}: {message}", Exit.NOT_FOUND)


def _record(info: LeaseInfo) -> JsonObject:
    times = {"ttl_ms": round(info.ttl * 1_000), "left_ms": round(info.left * 1_000)}
    return {
        "lease": format_lease_id(info.id),
        **times,
        "owner": info.owner,
        "count": info.count,
        "keys": info.keys,
    }


def _cells(record: JsonObject) -> JsonObject:
    more = record["count"] - len(record["keys"])
    return record | {
        "ttl": f"{record['ttl_ms'] / 1_000:.13g} s",
        "left": f"{record['left_ms'] // 1_000} s",
        "keys": b" ".join(record["keys"]) + (b" and %d more" % more if more else b""),
    }
