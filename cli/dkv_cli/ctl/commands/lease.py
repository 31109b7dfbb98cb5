"""`dkvctl lease`: grant, renew, revoke and show leases."""

import click

from dkv.client import LeaseInfo
from dkv_cli.ctl.item_output import lease_text
from dkv_cli.ctl.options import Choices, Group
from dkv_cli.exit_codes import CommandError, Exit
from dkv_cli.output import Record, counted, emit, emit_rows, shown
from dkv_cli.parameter_types import LEASE, TTL

_ID = click.argument("number", metavar="ID", type=LEASE)


@click.group(cls=Group)
def lease() -> None:
    """Manage leases. When a lease ends, its keys are deleted.

    A lease ends when it is revoked, or when nobody has renewed it for its TTL. Give a key a lease
    with `dkvctl put --lease`. Only its owner, or an admin, may use, renew or revoke a lease.
    """


@lease.command()
@click.argument("ttl", type=TTL)
@click.pass_obj
def grant(run: Choices, ttl: float) -> None:
    """Grant a lease for TTL, such as 30s or 10m, and print its id.

    In a script: id=$(dkvctl lease grant 30 -o raw)
    """
    with run.client() as kv:
        _print_ttl(run.form, kv.grant(ttl), ttl)


@lease.command(name="keep-alive")
@_ID
@click.option("--once", is_flag=True, help="Renew the lease once, and end.")
@click.pass_obj
def keep_alive(run: Choices, number: int, once: bool) -> None:
    """Renew a lease until Ctrl-C. It then expires after its TTL.

    Exits with 3 if the lease does not exist, and with 6 if it ends later or cannot be renewed in
    time.
    """
    with run.client() as kv:
        ttl = kv.renew(number)
        if not ttl:
            raise _missing(number)
        held = None if once else kv.lease(existing=number)
        _print_ttl(run.form, number, ttl)
        if held:
            held.lost.wait()
            held.check()


@lease.command()
@_ID
@click.pass_obj
def revoke(run: Choices, number: int) -> None:
    """End a lease, and delete its keys."""
    with run.client() as kv:
        count = kv.revoke(number)
    name = lease_text(number)
    emit(
        run.form,
        {"lease": name, "deleted": count},
        f"{name}  revoked, {counted(count, 'key')} deleted",
    )


@lease.command(name="list")
@click.pass_obj
def list_leases(run: Choices) -> None:
    """List all leases, each with its first four keys."""
    with run.client() as kv:
        emit_rows(
            run.form, map(_record, kv.leases()), ("lease", "ttl", "left", "owner", "keys"), _cells
        )


@lease.command()
@_ID
@click.pass_obj
def show(run: Choices, number: int) -> None:
    """Show a lease with the time that it has left, and all its keys."""
    with run.client() as kv:
        info = kv.lease_info(number)
    if info is None:
        raise _missing(number)
    record = _record(info)
    head = shown("{lease}  ttl {ttl}, {left} left, granted by {owner}".format_map(_cells(record)))
    emit(
        run.form,
        record,
        "\n".join((f"{head}, {counted(info.count, 'key')}", *map(shown, info.keys))),
    )


def _print_ttl(form: str, number: int, ttl: float) -> None:
    name = lease_text(number)
    message = f"{name}" if form == "raw" else f"{name}  ttl {ttl:.13g} s"
    emit(form, {"lease": name, "ttl_ms": round(ttl * 1_000)}, message)


def _missing(number: int) -> CommandError:
    message = "this lease has ended or never existed; `dkvctl lease list` shows all"
    return CommandError(f"{lease_text(number)}: {message}", Exit.NOT_FOUND)


def _record(info: LeaseInfo) -> Record:
    times = {"ttl_ms": round(info.ttl * 1_000), "left_ms": round(info.left * 1_000)}
    return {
        "lease": lease_text(info.id),
        **times,
        "owner": info.owner,
        "count": info.count,
        "keys": info.keys,
    }


def _cells(record: Record) -> Record:
    more = record["count"] - len(record["keys"])
    return record | {
        "ttl": f"{record['ttl_ms'] / 1_000:.13g} s",
        "left": f"{record['left_ms'] // 1_000} s",
        "keys": b" ".join(record["keys"]) + (b" and %d more" % more if more else b""),
    }
