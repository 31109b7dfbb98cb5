"""`dkvctl context`: save clusters by name, and choose the current one.

Owns: the commands and what they print. The files are in `dkv.admin.contexts`.
"""

from pathlib import Path
from typing import Any

import click

from dkv.admin.contexts import delete_context, save_context, use_context
from dkv.client.bundle import load_bundle
from dkv.client.contexts import Context, all_contexts, current_context, find_context
from dkv.errors import Misconfigured
from dkv.formatting.json_values import JsonObject
from dkv.host.output_files import is_stream
from dkv_cli.ctl.options import CtlGroup, GlobalOptions
from dkv_cli.output import print_result, print_rows


@click.group(cls=CtlGroup)
def context() -> None:
    """Save clusters by name, and choose the current one.

    A context holds the endpoints of a cluster and the path of your bundle or certificate files.
    """


@context.command(name="save")
@click.argument("name")
@click.option("--no-use", is_flag=True, help="Do not make it the current context.")
@click.pass_obj
def save(global_options: GlobalOptions, name: str, no_use: bool) -> None:
    """Save the given endpoints and certificates as the context NAME, and make it current.

    Only the paths of the files are saved, not their content. Examples:

    \b
    dkvctl context save prod --bundle me.dkvkey
    dkvctl context save prod --endpoint kv.example:3000 --cert me.cert --key me.key --cacert trust
    """
    target = global_options.target()._replace(name=name)
    if not target.endpoints:
        raise click.UsageError("give at least one --endpoint HOST:PORT")
    if not target.has_credentials:
        raise click.UsageError(
            "give --bundle; or --cert, --key and --cacert; or --certs; or --insecure"
        )
    if not isinstance(target.bundle, str):
        raise click.UsageError(
            "a context saves paths, never keys: write the bundle to a file, and give --bundle FILE"
        )
    if any(is_stream(Path(p)) for p in (target.bundle, target.cert, target.key, target.cacert)):
        raise click.UsageError("a context saves paths, and what comes through a pipe has none")
    if target.bundle and target.endpoints == load_bundle(Path(target.bundle)).endpoints:
        target = target._replace(endpoints=())  # so that a later bundle brings its own
    save_context(target)
    if not no_use:
        use_context(name)
    click.echo(f"saved {name}" + ("" if no_use else ", now the current context"))


@context.command(name="use")
@click.argument("name")
def use(name: str) -> None:
    """Make NAME the current context."""
    use_context(name)
    click.echo(f"{name} is now the current context")


@context.command(name="list")
@click.pass_obj
def list_contexts(global_options: GlobalOptions) -> None:
    """List saved contexts."""
    found, current = all_contexts()
    rows = [_record(c, current) for c in found]
    print_rows(
        global_options.output_format, rows, ("name", "current", "security", "endpoints"), _cells
    )


@context.command()
@click.argument("name", required=False)
@click.pass_obj
def show(global_options: GlobalOptions, name: str | None) -> None:
    """Show the context NAME, or the current one."""
    chosen = name or global_options.context
    found = find_context(chosen) if chosen else current_context()
    if found is None:
        raise Misconfigured("no context is current: choose one with `dkvctl context use NAME`")
    record = found._asdict()
    lines = (f"{f:10} {', '.join(v) if isinstance(v, tuple) else v}" for f, v in record.items())
    print_result(global_options.output_format, record, "\n".join(lines))


@context.command()
@click.argument("name")
def delete(name: str) -> None:
    """Delete the context NAME. The certificate files stay."""
    delete_context(name)
    click.echo(f"deleted {name}")


def _record(saved: Context, current: str) -> dict[str, Any]:
    security = "insecure" if saved.insecure else Path(str(saved.bundle or saved.cert)).name
    return {
        **saved._asdict(),
        "current": saved.name == current,
        "security": security,
    }


def _cells(row: JsonObject) -> JsonObject:
    return {**row, "endpoints": ",".join(row["endpoints"]) or "those of the bundle"}
