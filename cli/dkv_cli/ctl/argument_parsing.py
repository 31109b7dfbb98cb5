"""Command classes for arguments that click would mistake for options."""

import re

import click

from dkv._host.platforms import require_posix
from dkv._text.escaping import printable
from dkv_cli.ctl.options import CtlCommand
from dkv_services.formatting.text import join_sentences
from dkv_services.supervisor.programs import check_program


class NegativeNumberCommand(CtlCommand):
    """A command that accepts negative numbers such as `-5` as arguments."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Reject unknown options, except those that are negative numbers."""
        masked_args = [re.sub(r"^-[0-9][0-9.]*$", "0", arg) for arg in args]
        try:
            self.make_parser(ctx).parse_args(masked_args)
        except click.NoSuchOption as error:
            hint = "To pass a key or value that starts with a dash, put -- before it."
            ctx.fail(join_sentences(error.format_message(), hint))
        # The trial parse succeeded, so every remaining unknown option is a number.
        ctx.ignore_unknown_options = True
        return super().parse_args(ctx, args)


class WrapperCommand(CtlCommand):
    """A command that receives the arguments after `--` in its parameter `command`.

    If the argument after `--` starts with a dash, `--` keeps its usual meaning, so that a key may
    start with a dash.
    """

    allow_extra_args = True  # `parse_args` rejects them itself, with a hint.
    requires_command = False
    usage_hint = "To run a command, put -- before it."

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Split off the wrapped command, and parse the arguments before it."""
        separator = _find_separator(args)
        hint = self.usage_hint
        try:
            extra_args = super().parse_args(ctx, args[:separator])
        except click.NoSuchOption as error:
            ctx.fail(join_sentences(error.format_message(), hint))
        if extra_args and not ctx.resilient_parsing:
            ctx.fail(f"Got an unexpected argument ({printable(extra_args[0])}). {hint}")
        if args[separator:] == ["--"] and not ctx.resilient_parsing:
            ctx.fail("COMMAND is missing after --")
        if self.requires_command and separator == len(args) and not ctx.resilient_parsing:
            ctx.fail(f"COMMAND is missing. {hint}")
        ctx.params["command"] = args[separator + 1 :]
        return []

    def invoke(self, ctx: click.Context) -> object:
        """Check the program first, so that a typo is reported before a long wait for a lock."""
        if command := ctx.params["command"]:
            # Nothing could stop the command there if dkvctl were killed or lost its lock.
            require_posix(f"`dkvctl {self.name} -- COMMAND`", "use WSL or the Python client")
            check_program(
                command[0],
                "check the name or use its full path. To run a shell command line, use `sh -c "
                "'...'`",
            )
        return super().invoke(ctx)

    def collect_usage_pieces(self, ctx: click.Context) -> list[str]:
        """Add the wrapped command to the usage line."""
        piece = "-- COMMAND..." if self.requires_command else "[-- COMMAND...]"
        return [*super().collect_usage_pieces(ctx), piece]


def _find_separator(args: list[str]) -> int:
    """Return the index of the `--` before the wrapped command, or `len(args)` if there is none."""
    for index, arg in enumerate(args):
        is_last = index == len(args) - 1
        if arg == "--" and (is_last or not args[index + 1].startswith("-")):
            return index
    return len(args)
