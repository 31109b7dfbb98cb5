"""Enumerates the click commands of `dkv` and `dkvctl`."""

from collections.abc import Iterator

import click

from dkv_cli.ctl.main import cli
from dkv_cli.entry_point import LazyCommand
from dkv_cli.node.main import dkv


def walk_commands(name: str, command: click.Command) -> Iterator[tuple[str, click.Command]]:
    """Yield a command and all its subcommands, with full names such as "dkvctl member add"."""
    if isinstance(command, LazyCommand):
        command = command.load()
    yield name, command
    if isinstance(command, click.Group):
        for child_name, child in command.commands.items():
            yield from walk_commands(f"{name} {child_name}", child)


COMMANDS = dict(walk_commands("dkv", dkv)) | dict(walk_commands("dkvctl", cli))
