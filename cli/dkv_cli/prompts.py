"""Interactive confirmation of destructive commands."""

import sys

import click

from dkv.formatting.text import join_sentences
from dkv_cli.exit_codes import CommandError, Exit


def confirm(question: str, refusal: str) -> None:
    """Ask at the terminal, and raise `Ended` unless the answer is yes."""
    if not sys.stdin.isatty():
        raise CommandError(
            join_sentences(question, "There is no terminal to answer: add --yes"), Exit.USAGE
        )
    if not click.confirm(question, err=True):
        raise CommandError(refusal, Exit.UNMET)
