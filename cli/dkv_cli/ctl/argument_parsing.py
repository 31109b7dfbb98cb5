"""Commands whose arguments click cannot tell from options: negative numbers, and `-- COMMAND`."""

import os
import re

import click

from dkv.formatting.text import join_sentences
from dkv_cli.ctl.options import CtlCommand
from dkv_cli.exit_codes import CommandError, Exit


class NegativeNumberCommand(CtlCommand):
    """A command for which `-5` is an argument."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        try:
            self.make_parser(ctx).parse_args([re.sub(r"^-[0-9][0-9.]*$", "0", a) for a in args])
        except click.NoSuchOption as error:
            advice = "If it is a key or a value, type -- before it."
            ctx.fail(join_sentences(error.format_message(), advice))
        ctx.ignore_unknown_options = True  # only numbers are left
        return super().parse_args(ctx, args)


class WrapperCommand(CtlCommand):
    """A command that gets the words after `--` as its parameter `command`. A `--` before a word
    with a dash has its usual meaning, so that a key may begin with a dash."""

    allow_extra_args = True  # they are refused here, with advice

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        pairs = enumerate(zip(args, [*args[1:], ""], strict=False))
        at = next((i for i, (a, b) in pairs if a == "--" and not b.startswith("-")), len(args))
        advice = "To run a command, type -- before it."
        try:
            extra = super().parse_args(ctx, args[:at])
        except click.NoSuchOption as error:
            ctx.fail(join_sentences(error.format_message(), advice))
        if extra and not ctx.resilient_parsing:
            ctx.fail(f"Got an unexpected argument ({extra[0]}). {advice}")
        if args[at:] == ["--"] and not ctx.resilient_parsing:
            ctx.fail("COMMAND is missing after --")
        ctx.params["command"] = args[at + 1 :]
        return []

    def invoke(self, ctx: click.Context) -> object:
        """Look for the program first, so that nobody waits an hour to learn of a typing error."""
        for name in ctx.params["command"][:1]:
            check_program(name, "give its path, or use sh -c '…' for a line of the shell")
        return super().invoke(ctx)

    def collect_usage_pieces(self, ctx: click.Context) -> list[str]:
        return [*super().collect_usage_pieces(ctx), "[-- COMMAND...]"]


def check_program(name: str, advice: str) -> None:
    """Raise `Ended` unless the program can be started. `advice` is for one that is not found."""
    from shutil import which  # `dkvctl get` loads this module

    if which(name, os.F_OK) is None:
        raise CommandError(f"{name}: there is no such program: {advice}", Exit.NO_PROGRAM)
    if which(name) is None:
        raise not_started(name, "it is not executable")


def not_started(name: str, why: str) -> CommandError:
    """The error for a program that was found, but cannot run."""
    advice = "check its permissions (chmod +x) and its first line (#!)"
    return CommandError(f"{name} cannot be started ({why}): {advice}", Exit.NOT_STARTED)
