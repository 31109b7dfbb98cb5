"""`dkv inspect`: show the content of a data directory, and whether a node could start on it."""

import json
from pathlib import Path

import click

from dkv_actors.runtime.storage.inspection import inspect_directory
from dkv_cli.entry_point import PosixCommand
from dkv_cli.parameter_types import DIRECTORY


@click.command(cls=PosixCommand)
@click.argument("directory", metavar="DIR", type=DIRECTORY)
@click.option(
    "-o",
    "--output",
    "output_format",
    type=click.Choice(("text", "json")),
    default="text",
    show_default=True,
    help="Output format of the report.",
)
@click.pass_context
def inspect(ctx: click.Context, directory: Path, output_format: str) -> None:
    """Check the data directory of a stopped node.

    Prints a summary of DIR and verifies it without modifying it. Exits with code 0 if a node could
    start from DIR, and otherwise with the code that the node would exit with.
    """
    report, problem = inspect_directory(directory)
    if output_format == "json":
        click.echo(json.dumps({**report, "problem": str(problem) if problem else None}, indent=2))
    else:
        if report:
            width = max(map(len, report))
            for name, value in report.items():
                click.echo(f"{name.replace('_', ' '):<{width}}  {_format_value(value)}")
            click.echo()
        click.echo(problem or "Data directory OK: a node can start from it.")
    ctx.exit(int(problem.exit_code) if problem else 0)


def _format_value(value: object) -> str:
    if isinstance(value, dict):
        return ", ".join(
            f"{key.replace('_', ' ')} {_format_value(item)}" for key, item in value.items()
        )
    if isinstance(value, list):
        return "; ".join(map(_format_value, value))
    if isinstance(value, bool):
        return "yes" if value else "no"
    return "none" if value is None else str(value)
