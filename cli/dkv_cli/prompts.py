"""Interactive prompts for confirmations and passphrases."""

import sys
from pathlib import Path

import click

from dkv._host.terminal import has_terminal
from dkv._input.text_files import read_lines
from dkv._text.escaping import printable
from dkv._text.redaction import redact
from dkv_cli.exit_codes import CommandError, Exit

_MAX_SECRET_BYTES = 64 * 1024


def prompt_passphrase(key_file: Path) -> str:
    """Prompt for the passphrase of an encrypted key file."""
    return prompt_secret(f"Passphrase for {key_file}")


def prompt_secret(prompt: str, *, repeat: bool = False, allow_empty: bool = False) -> str:
    """Ask for a secret on the terminal. Without a terminal, read it from standard input.

    Args:
        prompt: What to ask for.
        repeat: Whether the secret must be entered twice.
        allow_empty: Whether an empty line is an answer.
    """
    if has_terminal():
        secret: str = click.prompt(
            prompt,
            default="" if allow_empty else None,
            show_default=False,
            hide_input=True,
            confirmation_prompt=repeat,
            err=True,
        )
        return secret
    click.echo(f"{prompt}: ", err=True)
    line = read_secret_line()
    if line is None or not (line or allow_empty):
        raise click.UsageError("there is no terminal, and standard input has no passphrase")
    if repeat and read_secret_line() != line:
        raise click.UsageError("standard input must have the new passphrase twice, on two lines")
    return line


def read_secret_line() -> str | None:
    """Return the next line of standard input, or None at its end."""
    return next(read_lines(sys.stdin.buffer, "standard input", _MAX_SECRET_BYTES), None)


def confirm(action: str, place: str, declined_message: str) -> None:
    """Ask before a destructive step.

    Args:
        action: The step, as in "Delete 5 keys".
        place: The cluster, backup or directory that it changes.
        declined_message: The error message if the user declines.

    Raises:
        CommandError: The user declined, or standard input is not a terminal.
    """
    step = f"{action} in {printable(redact(place))}"
    if not sys.stdin.isatty():
        raise CommandError(
            f"cannot ask for confirmation without a terminal; add --yes to {step[0].lower()}"
            f"{step[1:]}",
            Exit.USAGE,
        )
    if not click.confirm(f"{step}?", err=True):
        raise CommandError(declined_message, Exit.FAILED)
