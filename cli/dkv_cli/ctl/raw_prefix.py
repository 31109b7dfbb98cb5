"""The option --raw-prefix, without which commands do not take a bare name for a prefix."""

import os
import shlex

import click

from dkv._host.text import printable
from dkv._prefixes import RawPrefix, is_bare

raw_prefix_option = click.option(
    "--raw-prefix",
    is_flag=True,
    help="Take a name that ends in a letter or digit as a plain prefix: db then also covers db2.",
)


def as_name(name: bytes, raw_prefix: bool) -> bytes:
    """Return an argument as the Python client takes it: with --raw-prefix, as a `RawPrefix`."""
    return RawPrefix(name) if raw_prefix else name


def refuse_bare_name(prefix: bytes, raw_prefix: bool, alternative: str = "") -> None:
    """Raise `click.UsageError` if the prefix is a bare name, unless --raw-prefix was given.

    Args:
        prefix: The argument.
        raw_prefix: Whether --raw-prefix was given.
        alternative: A further remedy for the message, as a sentence.
    """
    if is_bare(prefix) and not raw_prefix:
        name = printable(os.fsdecode(prefix))
        message = (
            f"the prefix {shlex.quote(name)} also covers its neighbours, such as "
            f"{shlex.quote(name + '2')}; write {shlex.quote(name + '/')} for the folder, or add "
            "--raw-prefix if you mean every key that begins like that"
        )
        raise click.UsageError(f"{message}. {alternative}" if alternative else message)
