"""The option --raw-prefix, without which commands take no bare name or empty text for a prefix."""

import click

from dkv._prefixes import RawPrefix, is_bare
from dkv._text.advice import quote_argument
from dkv._text.escaping import quote_key

raw_prefix_option = click.option(
    "--raw-prefix",
    is_flag=True,
    help="Take the prefix as it is: db then also covers db2, and '' all keys.",
)
# For a command whose argument is always a prefix. Its neighbours need the flag, so people type it.
prefix_flag = click.option(
    "--prefix", "is_prefix", is_flag=True, help="Accepted as in other commands; it changes nothing."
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
        folder = quote_argument(prefix + b"/", "NAME/")
        message = (
            f"the prefix {quote_key(prefix)} also covers its neighbours, such as "
            f"{quote_key(prefix + b'2')}; write {folder} for the folder, or add --raw-prefix if "
            "you mean every key that begins like that"
        )
        raise click.UsageError(f"{message}. {alternative}" if alternative else message)


def refuse_empty_prefix(prefix: bytes, raw_prefix: bool, verb: str) -> None:
    """Raise `click.UsageError` if the command would `verb` all keys, without --raw-prefix."""
    if not prefix and not raw_prefix:
        raise click.UsageError(
            f"the prefix is empty, which would {verb} all keys; add --raw-prefix if you mean that"
        )


def check_key_or_prefix(key: bytes, is_prefix: bool, raw_prefix: bool, verb: str) -> None:
    """Check the argument KEY of a command whose flag --prefix makes it `verb` all keys under it."""
    if is_prefix:
        refuse_empty_prefix(key, raw_prefix, verb)
    elif raw_prefix:
        raise click.UsageError("--raw-prefix requires --prefix")
    elif not key:
        raise click.UsageError("KEY must not be empty")
