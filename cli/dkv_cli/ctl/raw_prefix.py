"""The option --raw-prefix, without which commands do not take a bare name for a prefix."""

import os
import shlex

import click

from dkv._host.text import printable
from dkv._prefixes import is_bare

raw_prefix_option = click.option(
    "--raw-prefix",
    is_flag=True,
    help="Take a name that ends in a letter or digit as a plain prefix: db then also covers db2.",
)


def refuse_bare_name(prefix: bytes, raw_prefix: bool) -> None:
    """Raise `click.UsageError` if the prefix is a bare name, unless --raw-prefix was given."""
    if is_bare(prefix) and not raw_prefix:
        name = printable(os.fsdecode(prefix))
        raise click.UsageError(
            f"the prefix {shlex.quote(name)} also covers its neighbours, such as "
            f"{shlex.quote(name + '2')}; write {shlex.quote(name + '/')} for the folder, or add "
            "--raw-prefix if you mean every key that begins like that"
        )
