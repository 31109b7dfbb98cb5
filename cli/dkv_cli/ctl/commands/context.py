"""`dkvctl context`: manage named connection settings, like kubectl's contexts."""

from pathlib import Path

import click

from dkv._errors import Misconfigured
from dkv._host.output_files import is_stream
from dkv.client._config.bundle import load_bundle
from dkv.client._config.contexts import Context, all_contexts, current_context, find_context
from dkv_cli.ctl.options import CtlGroup, GlobalOptions
from dkv_cli.output import print_result, print_rows
from dkv_services.admin.contexts import delete_context, save_context, use_context
from dkv_services.formatting.json_values import JsonObject


@click.group(cls=CtlGroup)
def context() -> None:
    """Manage saved connection settings (contexts).

    A context stores a cluster's endpoints and the paths of your bundle or certificate files.
    """


@context.command(name="save")
@click.argument("name")
@click.option("--no-use", is_flag=True, help="Save the context without switching to it.")
@click.pass_obj
def save(global_options: GlobalOptions, name: str, no_use: bool) -> None:
    """Save connection settings as context NAME and switch to it.

    Only file paths are saved, not file contents. Examples:

    \b
    dkvctl context save prod --bundle me.dkvkey
    dkvctl context save prod --endpoint kv.example:3000 --cert me.cert --key me.key --cacert trust
    """
    target = global_options.target()._replace(name=name)
    if not target.endpoints:
        raise click.UsageError("specify at least one --endpoint HOST:PORT")
    if not target.has_credentials:
        raise click.UsageError(
            "no credentials specified; use --bundle, --certs, --insecure, or all of --cert, --key "
            "and --cacert"
        )
    if not isinstance(target.bundle, str):
        raise click.UsageError(
            "a context stores only file paths; write the bundle to a file and use --bundle FILE"
        )
    if any(
        is_stream(Path(path)) for path in (target.bundle, target.cert, target.key, target.cacert)
    ):
        raise click.UsageError(
            "a context stores only file paths, so it cannot use credentials from a pipe"
        )
    if target.bundle and target.endpoints == load_bundle(Path(target.bundle)).endpoints:
        # Do not copy the bundle's endpoints, so that replacing the bundle also updates them.
        target = target._replace(endpoints=())
    save_context(target)
    if not no_use:
        use_context(name)
    click.echo(f"saved context {name}" + ("" if no_use else " and switched to it"))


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
    contexts, current_name = all_contexts()
    rows = [_context_to_json(saved_context, current_name) for saved_context in contexts]
    print_rows(
        global_options.output_format,
        rows,
        ("name", "current", "security", "endpoints"),
        _format_cells,
    )


@context.command()
@click.argument("name", required=False)
@click.pass_obj
def show(global_options: GlobalOptions, name: str | None) -> None:
    """Show the context NAME, or the current one."""
    context_name = name or global_options.context
    saved_context = find_context(context_name) if context_name else current_context()
    if saved_context is None:
        raise Misconfigured("no current context; select one with `dkvctl context use NAME`")
    record = saved_context._asdict()
    lines = []
    for field, value in record.items():
        text = ", ".join(value) if isinstance(value, tuple) else value
        lines.append(f"{field:10} {text}")
    print_result(global_options.output_format, record, "\n".join(lines))


@context.command()
@click.argument("name")
def delete(name: str) -> None:
    """Delete context NAME, but keep its certificate files."""
    delete_context(name)
    click.echo(f"deleted context {name}")


def _context_to_json(saved_context: Context, current_name: str) -> JsonObject:
    security = (
        "insecure"
        if saved_context.insecure
        else Path(str(saved_context.bundle or saved_context.cert)).name
    )
    return {
        **saved_context._asdict(),
        "current": saved_context.name == current_name,
        "security": security,
    }


def _format_cells(row: JsonObject) -> JsonObject:
    return {**row, "endpoints": ",".join(row["endpoints"]) or "(from bundle)"}
