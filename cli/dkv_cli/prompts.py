"""Interactive prompts for confirmations and passphrases."""

import sys
from pathlib import Path

import click

from dkv_cli.exit_codes import CommandError, Exit


def prompt_passphrase(key_file: Path) -> str:
    """Prompt for the passphrase of an encrypted key file."""
    passphrase: str = click.prompt(f"Passphrase for {key_file}", hide_input=True, err=True)
    return passphrase


def confirm(question: str, declined_message: str) -> None:
    """Prompt the user with a yes/no question.

    Args:
        question: The prompt, which must start with the action, as in "Delete 5 keys?".
        declined_message: The error message if the user declines.

    Raises:
        CommandError: The user declined, or standard input is not a terminal.
    """
    if not sys.stdin.isatty():
        action = question[0].lower() + question[1:].removesuffix("?")
        raise CommandError(
            f"cannot ask for confirmation without a terminal; add --yes to {action}",
            Exit.USAGE,
        )
    if not click.confirm(question, err=True):
        raise CommandError(declined_message, Exit.FAILED)
