"""`dkvctl txn`: run a transaction from options or standard input, and print its results."""

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import takewhile
from typing import Any

import click

from dkv._input.text_files import NotTextError, read_lines
from dkv._limits import MAX_TXN_PARTS, MAX_VALUE_BYTES
from dkv._text.advice import format_command, quote_argument
from dkv._text.escaping import escape, printable
from dkv.client import Deleted, Outcome, Rejected
from dkv_cli.ctl.commands.list_keys import format_token
from dkv_cli.ctl.options import CtlCommand, GlobalOptions
from dkv_cli.ctl.txn_parser import ParsedOperation, parse_compare, parse_operation
from dkv_cli.exit_codes import CommandError, Exit, exit_code_for
from dkv_cli.output import complete_advice, print_result
from dkv_cli.parameter_types import BYTES
from dkv_services.formatting.items import item_to_json
from dkv_services.formatting.json_values import JsonObject
from dkv_services.formatting.text import format_count

Lines = Sequence[bytes]
_PROMPTS = "Comparisons", "Operations to run on success", "Operations to run on failure"
_MAX_EXCERPT_BYTES = 80  # How much of an invalid line an error message quotes.
# Enough for the largest transaction that a node can be configured to accept.
_MAX_INPUT_BYTES = 2 * MAX_VALUE_BYTES
_MAX_INPUT_LINES = 2 * MAX_TXN_PARTS


@click.command(cls=CtlCommand)
@click.option(
    "--if",
    "when",
    type=BYTES,
    multiple=True,
    metavar="COMPARISON",
    help="Comparison that must be true for the --then branch to run. Can be repeated.",
)
@click.option(
    "--then",
    type=BYTES,
    multiple=True,
    metavar="OPERATION",
    help="Operation to run if all comparisons are true. Can be repeated.",
)
@click.option(
    "--else",
    "otherwise",
    type=BYTES,
    multiple=True,
    metavar="OPERATION",
    help="Operation to run if any comparison is false. Can be repeated.",
)
@click.pass_obj
def txn(global_options: GlobalOptions, when: Lines, then: Lines, otherwise: Lines) -> None:
    """Run comparisons and operations in one atomic transaction.

    Exits with code 0 if the --then branch ran, and 4 if the --else branch ran. Without options,
    reads three sections from standard input, as etcdctl does: comparisons, success operations and
    failure operations. A blank line terminates each section. That input must be UTF-8; write
    other bytes as escapes.

    \b
    Comparisons, with =, !=, < or >:
      value(KEY) = TEXT    version(KEY) = N    exists(KEY)
      mod_revision(KEY) = N    create_revision(KEY) = N    absent(KEY)
      count(PREFIX) = N    lease(KEY) = ID

    \b
    Operations:
      put KEY VALUE [--lease=ID] [--ignore-lease] [--sequential]
      get KEY        delete KEY [--prefix]    copy PREFIX TO    revoke ID
      list PREFIX    add KEY [NUMBER]         move PREFIX TO

    Values are compared lexicographically, so 10 < 9. Any comparison with the value of a missing key
    is false, even !=.

    Quote arguments that contain spaces. Double quotes support the escapes \\n and \\xNN.
    --sequential appends the revision to KEY. copy and move overwrite existing keys, and need
    --raw-prefix for a prefix that ends in a letter or digit.

    \b
    Example:
      dkvctl txn --if 'absent(lead)' --then 'put lead n1' --else 'get lead'
    """
    if not (when or then or otherwise):
        try:
            when, then, otherwise = _read_paragraphs()
        except NotTextError as error:
            raise click.UsageError(
                rf'{error}. Write other bytes as escapes, such as "\xff"'
            ) from None
    compares = _parse_lines(parse_compare, when)
    then_ops = _parse_lines(parse_operation, then)
    else_ops = _parse_lines(parse_operation, otherwise)
    with global_options.client() as client:
        try:
            outcome = client.txn(
                compares, [op.operation for op in then_ops], [op.operation for op in else_ops]
            )
        except Rejected as error:
            if error.txn_index is None:
                raise
            raise _make_rejection_error(error, error.txn_index, (then_ops, else_ops)) from None
    # Even if the pipe is closed, the exit code must report which branch ran.
    with suppress(BrokenPipeError):
        _print_outcome(
            global_options.output_format, outcome, then_ops if outcome.succeeded else else_ops
        )
    if not outcome.succeeded:
        raise click.exceptions.Exit(Exit.FAILED)


def _read_paragraphs() -> list[Lines]:
    """Read the compares and the two branches from standard input, separated by empty lines."""
    is_interactive = sys.stdin.isatty()
    lines = _read_input()
    paragraphs: list[Lines] = []
    for prompt in _PROMPTS:
        if is_interactive:
            click.echo(f"{prompt} (one per line; finish with a blank line):", err=True)
        paragraphs.append([*takewhile(bool, lines)])
    if not is_interactive and any(lines):
        raise click.UsageError(
            "the transaction has more than three sections; expected comparisons, success "
            "operations and failure operations, separated by single blank lines"
        )
    if not any(paragraphs):
        raise click.UsageError("the transaction is empty; specify --if, --then or --else")
    return paragraphs


def _read_input() -> Iterator[bytes]:
    """Yield the lines of standard input, which may also end in a lone carriage return."""
    texts = read_lines(sys.stdin.buffer, "the transaction", _MAX_INPUT_BYTES)
    lines = (line for text in texts for line in text.encode().split(b"\r", _MAX_INPUT_LINES))
    size = 0
    for number, line in enumerate(lines):
        size += len(line)
        if size > _MAX_INPUT_BYTES or number >= _MAX_INPUT_LINES:
            raise click.UsageError(
                f"the transaction is too large: the limits are {_MAX_INPUT_BYTES:,} bytes and "
                f"{_MAX_INPUT_LINES:,} lines"
            )
        yield line.strip()


def _parse_lines[T](parse: Callable[[bytes], T], lines: Lines) -> list[T]:
    results = []
    for line in lines:
        try:
            results.append(parse(line))
        except click.UsageError as error:
            excerpt = printable(line[:_MAX_EXCERPT_BYTES].decode(errors="replace"))
            raise click.UsageError(f"`{excerpt}`: {error.message}") from None
    return results


def _make_rejection_error(
    error: Rejected, index: int, branches: Sequence[list[ParsedOperation]]
) -> CommandError:
    """Describe a rejected operation. The node reports its index, but not its branch."""
    candidates = " or ".join(
        f"`{_format_operation(branch[index])}`" for branch in branches if index < len(branch)
    )
    code = exit_code_for(error)
    # `Exit.FAILED` (code 4) would wrongly tell a script that the --else branch ran.
    return CommandError(
        f"transaction was not applied because {candidates} was rejected: {error}",
        Exit.USAGE if code is Exit.FAILED else code,
    )


# -- results -------------------------------------------------------------------------------------
def _print_outcome(output_format: str, outcome: Outcome, branch: list[ParsedOperation]) -> None:
    pairs = [*zip(branch, outcome.results, strict=True)]
    record = {
        "succeeded": outcome.succeeded,
        "store_revision": outcome.store_revision,
        "results": [_result_to_json(*pair) for pair in pairs],
    }
    lines = [
        f"{_format_operation(op)}  " + "\n  ".join(_format_result(op, result))
        for op, result in pairs
    ]
    option = "--then" if outcome else "--else"
    header = f"ran the {option} branch, revision {outcome.store_revision}"
    print_result(output_format, record, "\n".join((header, *lines)))


def _format_operation(op: ParsedOperation) -> str:
    return f"{op.name} {escape(op.target)}"


def _result_to_json(op: ParsedOperation, result: Any) -> JsonObject:
    header = {"op": op.name, "lease" if op.name == "revoke" else "key": op.target}
    if op.name == "get":
        return header | {"item": result and item_to_json(result)}
    if op.name == "list":
        return header | {
            "items": [*map(item_to_json, result.items)],
            # The pagination token, with which `dkvctl list` can fetch the remaining keys.
            "token": format_token(result) or None,
        }
    if op.name == "put":
        return header | {"mod_revision": result.mod_revision}
    return header | ({"sum": result} if op.name == "add" else {"count": _count_keys(result)})


def _count_keys(result: Deleted | int) -> int:
    return result.count if isinstance(result, Deleted) else result


def _format_result(op: ParsedOperation, result: Any) -> Iterator[str]:
    if op.name == "get":
        yield escape(result.value) if result else "(key not found)"
    elif op.name == "list":
        yield format_count(result.count, "key")
        yield from (f"{escape(item.key)}  {escape(item.value)}" for item in result.items)
        if result.token:
            prefix = quote_argument(op.target, "PREFIX")
            command = format_command("list", prefix, options=f"--token {format_token(result)}")
            yield complete_advice(f"more keys are available: `{command}`")
    elif op.name == "put":
        yield "done"
    else:
        yield str(result) if op.name == "add" else format_count(_count_keys(result), "key")
