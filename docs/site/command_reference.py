"""Replaces `<!-- commands PROGRAM -->` in a page by the help of the program and all its commands.

sphinx-click does not fit: it reads help as reStructuredText, and sees no options in a `LazyCommand`.
"""

import inspect
import re
from collections.abc import Iterator

import click
from sphinx.application import Sphinx

from dkv_cli.ctl.main import COMMANDS_BY_SECTION, cli
from dkv_cli.entry_point import LazyCommand
from dkv_cli.node.main import dkv

PROGRAMS = {"dkv": dkv, "dkvctl": cli}
PLACE = re.compile(r"<!-- commands (\w+) -->")
CODE = re.compile(r"(`[^`]+`|(?<![\w-])--[a-z][a-z0-9-]*)")


def prose(text: str) -> str:
    """Return help as Markdown. Options and text in backticks are code; nothing else is markup."""
    pieces = CODE.split(" ".join(text.split()))
    pieces[::2] = [re.sub(r"([][\\*_<&#`])", r"\\\1", piece) for piece in pieces[::2]]
    pieces[1::2] = [f"`{piece.strip('`')}`" for piece in pieces[1::2]]
    return "".join(pieces)


def blocks(command: click.Command, parent: click.Context | None, level: int) -> Iterator[str]:
    """Yield the Markdown blocks that describe a command under a heading of this level, and then
    those of its commands."""
    name = "dkvctl" if command is cli else command.name  # before loading: `set` loads `put`
    if isinstance(command, LazyCommand):
        command = command.load()
    context = click.Context(command, parent, name, **command.context_settings)
    path = context.command_path
    if parent:
        yield f"{'#' * level} {path}"
    yield f"```\n{' '.join([path, *command.collect_usage_pieces(context)])}\n```"
    for paragraph in inspect.cleandoc(command.help or "").split("\n\n"):
        verbatim = paragraph.removeprefix("\b\n")  # click's mark for lines that it must not wrap
        yield prose(paragraph) if verbatim == paragraph else f"```\n{verbatim}\n```"
    for parameter in command.params:
        if record := parameter.get_help_record(context):
            yield f"`{record[0]}`\n: {prose(record[1])}"
    if command is cli:
        for task, children in COMMANDS_BY_SECTION.items():
            yield f"## {task}"
            for child in children:
                yield from blocks(child, context, 3)
    elif isinstance(command, click.Group):
        for child in command.commands.values():
            if not child.hidden:
                yield from blocks(child, context, level + 1)


def insert_commands(_app: Sphinx, _page: str, source: list[str]) -> None:
    source[0] = PLACE.sub(lambda at: "\n\n".join(blocks(PROGRAMS[at[1]], None, 1)), source[0])


def setup(app: Sphinx) -> None:
    app.connect("source-read", insert_commands)
