"""`dkvctl copy` and `move`: atomically copy or rename all keys under a prefix."""

import click

from dkv_cli.ctl.options import CtlCommand, GlobalOptions
from dkv_cli.exit_codes import CommandError, Exit
from dkv_cli.output import print_result
from dkv_cli.parameter_types import KEY
from dkv_services.formatting.text import escape, format_count


@click.command(cls=CtlCommand)
@click.argument("prefix", type=KEY)
@click.argument("to", type=KEY)
@click.pass_obj
def copy(global_options: GlobalOptions, prefix: bytes, to: bytes) -> None:
    """Atomically copy all keys under PREFIX to the prefix TO.

    Existing keys are overwritten, but nothing is copied if any of them is attached to a lease. The
    copies have no lease. The limit is 4,096 keys and 1 MiB of values.
    """
    _copy(global_options, prefix, to, delete_source=False)


@click.command(cls=CtlCommand)
@click.argument("prefix", type=KEY)
@click.argument("to", type=KEY)
@click.pass_obj
def move(global_options: GlobalOptions, prefix: bytes, to: bytes) -> None:
    """Atomically move all keys under PREFIX to the prefix TO.

    Existing keys are overwritten, but nothing is moved if that would detach any of them from its
    lease. Moved keys keep their leases. The limit is 2,048 keys and 1 MiB of values.
    """
    _copy(global_options, prefix, to, delete_source=True)


def _copy(global_options: GlobalOptions, prefix: bytes, to: bytes, *, delete_source: bool) -> None:
    if prefix.startswith(to) or to.startswith(prefix):
        raise click.UsageError(
            f'prefixes "{escape(prefix)}" and "{escape(to)}" overlap; use prefixes where neither '
            "starts with the other, such as conf/ and conf-old/"
        )
    if prefix.endswith(b"/") and to[-1:].isalnum():
        raise click.UsageError(
            f'source prefix "{escape(prefix)}" has a trailing slash but the destination does not; '
            f'did you mean "{escape(to)}/"?'
        )
    with global_options.client() as client:
        count = client.copy(prefix, to, move=delete_source)
    if not count:
        raise CommandError(f'no keys found with prefix "{escape(prefix)}"', Exit.NOT_FOUND)
    verb = "moved" if delete_source else "copied"
    print_result(
        global_options.output_format, {verb: count}, f"{verb} {format_count(count, 'key')}"
    )
