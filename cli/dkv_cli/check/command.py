"""`dkvctl check`: check recorded histories and a running cluster for correctness.

Owns: the names of the checks, and how a verdict becomes text and an exit code. The verdict itself
comes from `dkv/linearizability`.
"""

from pathlib import Path

import click

from dkv.errors import Misconfigured
from dkv.formatting.json_values import JsonObject
from dkv.formatting.text import escape
from dkv.host.files import input_name, open_input
from dkv.linearizability import KeyVerdict, Operation, Report, read_history
from dkv.linearizability import check as judge
from dkv_cli.check.hash_command import compare_hashes
from dkv_cli.check.linearizable_command import linearizable
from dkv_cli.ctl.options import CtlCommand, CtlGroup, GlobalOptions
from dkv_cli.exit_codes import CommandError, Exit
from dkv_cli.output import print_result
from dkv_cli.parameter_types import FILE


@click.group(cls=CtlGroup)
def check() -> None:
    """Check a running cluster, or recorded histories, for correctness."""


check.add_command(linearizable)
check.add_command(compare_hashes)


# -- history -------------------------------------------------------------------------------------
@check.command(cls=CtlCommand)
@click.argument("files", nargs=-1, required=True, metavar="FILE.jsonl...", type=FILE)
@click.pass_obj
def history(global_options: GlobalOptions, files: tuple[Path, ...]) -> None:
    """Check whether recorded histories are linearizable. Needs no cluster.

    Each line of a file is one operation, in the format of docs/correctness.md; - is standard input.
    If a history is not linearizable, the shortest part that proves it is shown. Exits with 8 unless
    all histories are linearizable.
    """
    reports = [
        _print_verdict(global_options, input_name(file), judge(_read(file))) for file in files
    ]
    wrong = sum(r.verdict is not KeyVerdict.LINEARIZABLE for r in reports)
    if wrong:
        histories = "histories" if len(files) > 1 else "history"
        message = f"{wrong} of {len(files)} {histories} could not be shown to be linearizable"
        raise CommandError(message, Exit.UNHEALTHY)


def _read(file: Path) -> list[Operation]:
    name = input_name(file)
    with open_input(file) as stream:
        try:
            found = read_history(line.decode() for line in stream)
        except UnicodeDecodeError:
            raise Misconfigured(f"{name} is not UTF-8 text") from None
        except Misconfigured as error:
            raise Misconfigured(f"{name}: {error}") from None
    if not found:
        raise Misconfigured(f"{name} has no operation to check")
    return found


def _print_verdict(global_options: GlobalOptions, name: str, report: Report) -> Report:
    """Print the verdict on one line, then what supports it."""
    details = list(report.lines())
    if report.verdict is KeyVerdict.GAVE_UP:
        details.append(f"the search gave up after {report.states:,} configurations")
    print_result(
        global_options.output_format,
        _record(name, report),
        "\n".join((f"{escape(name)}: {report.verdict.value}", *details)),
    )
    return report


def _record(name: str, report: Report) -> JsonObject:
    return {
        "file": name,
        "verdict": report.verdict.name.lower(),
        "operations": report.operations,
        "keys": report.keys,
        "unknown": report.unknown,
        "window": list(report.lines()),
    }
