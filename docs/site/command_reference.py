"""A Sphinx extension that expands `<!-- commands PROGRAM -->` to the help of all its commands.

sphinx-click is unsuitable: it parses help as reStructuredText, and cannot see the options of lazily
loaded commands.
"""

import inspect
import re
from collections.abc import Iterator

import click
from sphinx.application import Sphinx

from dkv_cli.ctl.main import COMMANDS_BY_SECTION, cli
from dkv_cli.entry_point import LazyCommand
from dkv_cli.node.help_sections import option_sections
from dkv_cli.node.main import dkv

PROGRAMS = {"dkv": dkv, "dkvctl": cli}
PLACEHOLDER = re.compile(r"<!-- commands (\w+) -->")
CODE = re.compile(r"(`[^`]+`|(?<![\w-])--[a-z][a-z0-9-]*)")


def to_markdown(text: str) -> str:
    """Convert help text to Markdown. Only options and backticked text are marked up."""
    # The pattern has one group, so the pieces alternate between plain text and code.
    pieces = CODE.split(" ".join(text.split()))
    pieces[::2] = [re.sub(r"([][\\*_<&#`])", r"\\\1", piece) for piece in pieces[::2]]
    pieces[1::2] = [f"`{piece.strip('`')}`" for piece in pieces[1::2]]
    return "".join(pieces)


def render_option(syntax: str, text: str) -> str:
    """Return an option as an item of a definition list."""
    return f"`{syntax}`\n: {to_markdown(text)}"


def render_command(
    command: click.Command, parent: click.Context | None, level: int
) -> Iterator[str]:
    """Yield the Markdown blocks for a command at this heading level, then for its subcommands."""
    # Take the name before loading the command, because an alias such as `set` loads `put`.
    name = "dkvctl" if command is cli else command.name
    if isinstance(command, LazyCommand):
        command = command.load()
    context = click.Context(command, parent, name, **command.context_settings)
    path = context.command_path
    if parent:
        yield f"{'#' * level} {path}"
    yield f"```\n{' '.join([path, *command.collect_usage_pieces(context)])}\n```"
    for paragraph in inspect.cleandoc(command.help or "").split("\n\n"):
        # In click, a paragraph that starts with \b must not be rewrapped.
        verbatim = paragraph.removeprefix("\b\n")
        yield to_markdown(paragraph) if verbatim == paragraph else f"```\n{verbatim}\n```"
    if command is dkv:
        for heading, records in option_sections(context).items():
            yield f"## {heading}"
            yield from (render_option(*record) for record in records)
    else:
        for parameter in command.params:
            # The command's own text explains its arguments, so their records have none.
            if (record := parameter.get_help_record(context)) and record[1]:
                yield render_option(*record)
    if command is cli:
        for task, children in COMMANDS_BY_SECTION.items():
            yield f"## {task}"
            for child in children:
                yield from render_command(child, context, 3)
    elif isinstance(command, click.Group):
        for child in command.commands.values():
            if not child.hidden:
                yield from render_command(child, context, level + 1)


def insert_commands(_app: Sphinx, _page: str, source: list[str]) -> None:
    """Expand the placeholders in a page. Sphinx passes its source as a one-element list."""

    def expand(match: re.Match[str]) -> str:
        return "\n\n".join(render_command(PROGRAMS[match[1]], parent=None, level=1))

    source[0] = PLACEHOLDER.sub(expand, source[0])


def setup(app: Sphinx) -> None:
    """Register the extension."""
    app.connect("source-read", insert_commands)
