"""`dkvctl txn`: where a transaction comes from, and how its results are printed.

The words of compares and operations are in `txn_parser`.
"""

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import takewhile
from typing import Any, TypeVar

import click

from dkv.client import Outcome, Rejected
from dkv.formatting.items import item_to_json
from dkv.formatting.json_values import JsonObject
from dkv.formatting.text import escape, format_count
from dkv_cli.ctl.commands.list_keys import token_text
from dkv_cli.ctl.options import CtlCommand, GlobalOptions
from dkv_cli.ctl.txn_parser import ParsedOperation, parse_compare, parse_operation
from dkv_cli.exit_codes import CommandError, Exit, exit_code_for
from dkv_cli.output import print_result
from dkv_cli.parameter_types import BYTES

T = TypeVar("T")
Lines = Sequence[bytes]
_PROMPTS = "Compares", "Operations if all compares hold", "Operations otherwise"
_QUOTED_BYTES = 80  # of a line that is refused


@click.command(cls=CtlCommand)
@click.option(
    "--if",
    "when",
    type=BYTES,
    multiple=True,
    metavar="COMPARE",
    help="A condition that must hold. Can be given several times.",
)
@click.option(
    "--then",
    type=BYTES,
    multiple=True,
    metavar="OPERATION",
    help="Do this if all conditions hold. Can be given several times.",
)
@click.option(
    "--else",
    "otherwise",
    type=BYTES,
    multiple=True,
    metavar="OPERATION",
    help="Do this if a condition does not hold. Can be given several times.",
)
@click.pass_obj
def txn(global_options: GlobalOptions, when: Lines, then: Lines, otherwise: Lines) -> None:
    """Compare keys, then change and read several keys atomically.

    Exits with 0 after --then, and with 4 after --else. Without options it reads three paragraphs
    from standard input, as etcdctl does: compares, then, else. An empty line ends each.

    \b
    Compares, with =, !=, < or >:
      value(KEY) = TEXT    version(KEY) = N    exists(KEY)
      revision(KEY) = N    created(KEY) = N    absent(KEY)
      count(PREFIX) = N    lease(KEY) = ID

    \b
    Operations:
      put KEY VALUE [--lease=ID] [--keep-lease] [--stamp]
      get KEY        delete KEY [--prefix]    copy PREFIX TO    revoke ID
      list PREFIX    add KEY [NUMBER]         move PREFIX TO

    Values are compared as text, so 10 < 9; no compare of an absent key's value holds, not even !=.

    Quote a text with spaces; double quotes allow \\n and \\xNN. --stamp appends the revision to
    KEY.

    \b
    Example:
      dkvctl txn --if 'absent(lead)' --then 'put lead n1' --else 'get lead'
    """
    if not (when or then or otherwise):
        when, then, otherwise = _paragraphs()
    compares = _read(parse_compare, when)
    branches = _read(parse_operation, then), _read(parse_operation, otherwise)
    with global_options.client() as kv:
        try:
            outcome = kv.txn(compares, *[[each.do for each in branch] for branch in branches])
        except Rejected as error:
            if error.at is None:
                raise
            raise _refusal(error, error.at, branches) from None
    with suppress(BrokenPipeError):  # the exit code still tells the branch
        _print(global_options.output_format, outcome, branches[not outcome])
    if not outcome:
        raise click.exceptions.Exit(Exit.UNMET)


def _paragraphs() -> list[Lines]:
    is_typed = sys.stdin.isatty()
    lines = (line.strip() for line in sys.stdin.buffer)
    found: list[Lines] = []
    for prompt in _PROMPTS:
        if is_typed:
            click.echo(f"{prompt}, one per line, then an empty line:", err=True)
        found.append([*takewhile(bool, lines)])
    if not is_typed and any(lines):
        raise click.UsageError("there are more than three paragraphs: each empty line ends one")
    if not any(found):
        raise click.UsageError("the transaction is empty: give --if, --then or --else")
    return found


def _read(reader: Callable[[bytes], T], lines: Lines) -> list[T]:
    found = []
    for line in lines:
        try:
            found.append(reader(line))
        except click.UsageError as error:
            quoted = line[:_QUOTED_BYTES].decode(errors="replace")
            raise click.UsageError(f"`{quoted}`: {error.message}") from None
    return found


def _refusal(error: Rejected, at: int, branches: Sequence[list[ParsedOperation]]) -> CommandError:
    """The node names the place of the refused operation, but not its branch."""
    which = " or ".join(f"`{_title(branch[at])}`" for branch in branches if at < len(branch))
    code = exit_code_for(error)
    # Exit code 4 would tell a script that the operations of --else were done.
    return CommandError(
        f"nothing was changed, because {which} was refused: {error}",
        Exit.USAGE if code is Exit.UNMET else code,
    )


# -- results -------------------------------------------------------------------------------------
def _print(form: str, outcome: Outcome, branch: list[ParsedOperation]) -> None:
    pairs = [*zip(branch, outcome.results, strict=True)]
    record = {
        "succeeded": outcome.succeeded,
        "revision": outcome.revision,
        "results": [_record(*pair) for pair in pairs],
    }
    lines = [f"{_title(op)}  " + "\n  ".join(_words(op, result)) for op, result in pairs]
    head = f"{'then' if outcome else 'else'}, revision {outcome.revision}"
    print_result(form, record, "\n".join((head, *lines)))


def _title(op: ParsedOperation) -> str:
    return f"{op.name} {escape(op.subject)}"


def _record(op: ParsedOperation, result: Any) -> JsonObject:
    head = {"op": op.name, "lease" if op.name == "revoke" else "key": op.subject}
    if op.name == "get":
        return head | {"item": result and item_to_json(result)}
    if op.name == "list":
        return head | {
            "items": [*map(item_to_json, result.items)],
            "token": token_text(result) or None,
        }
    return head | {"sum" if op.name == "add" else "count": result}


def _words(op: ParsedOperation, result: Any) -> Iterator[str]:
    if op.name == "get":
        yield escape(result.value) if result else "(no such key)"
    elif op.name == "list":
        yield format_count(result.count, "key")
        yield from (f"{escape(item.key)}  {escape(item.value)}" for item in result.items)
        if result.token:
            yield f"there are more keys: dkvctl {_title(op)} --token {token_text(result)}"
    elif op.name == "put":
        yield "done"
    else:
        yield str(result) if op.name == "add" else format_count(result, "key")
