"""`dkvctl conformance`: test whether a client library follows docs/protocol.md.

The report has one verdict per test. Its outcome is `BROKEN` if the client violates a rule, and
`ADVICE` if it only ignores a recommendation. JSON output includes each rule's description: as
"says" in a verdict, and as "description" in the output of --list.
"""

import os
import shutil
from collections.abc import Iterable

import click

from bindings.conformance.rules import RULES
from bindings.conformance.runner import ADVICE, BROKEN, PASSED, SKIPPED, Verdict, check_client
from dkv.formatting.text import escape
from dkv.host.platforms import require_posix
from dkv_cli.ctl.options import CtlCommand, CtlGroup, GlobalOptions
from dkv_cli.exit_codes import CommandError, Exit
from dkv_cli.output import print_rows

_COLUMNS = ("rule", "outcome", "case", "message")
_COLORS = {BROKEN: "red", PASSED: "green"}


@click.group(cls=CtlGroup)
def conformance() -> None:
    """Run the protocol conformance tests."""


@conformance.command(cls=CtlCommand)
@click.argument("command", nargs=-1, type=click.UNPROCESSED, metavar="-- CMD...")
@click.option(
    "--rule",
    "rules",
    multiple=True,
    metavar="RULE",
    help="Test only this rule, such as C7. Can be repeated.",
)
@click.option(
    "--jobs",
    type=click.IntRange(1, 64),
    default=os.cpu_count() or 1,
    help="Number of tests to run in parallel.  [default: one per CPU]",
)
@click.option("--list", "only_list", is_flag=True, help="List the rules and exit.")
@click.option(
    "--verbose",
    is_flag=True,
    help="Show the protocol trace and the driver's stderr for each failed test.",
)
@click.pass_obj
def client(
    global_options: GlobalOptions,
    command: tuple[str, ...],
    rules: tuple[str, ...],
    jobs: int,
    only_list: bool,
    verbose: bool,
) -> None:
    """Test a client library for protocol conformance.

    The tests run against a simulated cluster that injects faults, so no real cluster is needed. CMD
    starts the library's test driver, a program that executes commands from its standard input.
    docs/protocol.md specifies the driver and the rules. Rules C1 to C7 are checked in every test.
    Exits with code 8 if a rule is violated.
    """
    if unknown := [rule for rule in rules if rule not in RULES]:
        raise click.UsageError(f"unknown rule {unknown[0]}; use --list to see all rules")
    if only_list:
        print_rows(
            global_options.output_format,
            ({"rule": rule, "description": text} for rule, text in RULES.items()),
            ("rule", "description"),
            lambda row: {"rule": row["rule"], "description": row["description"]},
        )
        return
    require_posix("`dkvctl conformance client`")
    if not command:
        raise click.UsageError("missing driver command; run `dkvctl conformance client -- CMD`")
    if shutil.which(command[0]) is None:
        raise click.UsageError(f"cannot run {command[0]}: not found or not executable")
    _print_report(global_options.output_format, check_client(command, rules, jobs), verbose)


def _print_report(output_format: str, verdicts: Iterable[Verdict], verbose: bool) -> None:
    """Print the verdicts and a summary, and raise `CommandError` if a rule was violated."""
    results: list[Verdict] = []
    for verdict in verdicts:
        results.append(verdict)
        if output_format == "table":
            _print_verdict(verdict, verbose)
    if output_format != "table":
        print_rows(
            output_format,
            ({**verdict._asdict(), "says": RULES[verdict.rule]} for verdict in results),
            _COLUMNS,
        )
    broken = sorted(
        {verdict.rule for verdict in results if verdict.outcome == BROKEN}, key=_parse_rule_number
    )
    tested = {verdict.rule for verdict in results if verdict.outcome != SKIPPED}
    if not tested:
        raise CommandError(
            "all tests were skipped because the driver lacks the features they need", Exit.UNHEALTHY
        )
    if broken:
        raise CommandError(
            f"{len(broken)} of {len(tested)} rules failed: {', '.join(broken)}", Exit.UNHEALTHY
        )
    if output_format == "table":
        click.echo(
            _format_summary(
                tested, {verdict.rule for verdict in results if verdict.outcome == ADVICE}
            )
        )


def _parse_rule_number(rule: str) -> int:
    return int(rule.removeprefix("C"))


def _format_summary(tested: set[str], advisory: set[str]) -> str:
    passed = len(tested - advisory)
    message = "1 rule passed" if passed == 1 else f"{passed} rules passed"
    ignored = ", ".join(sorted(advisory, key=_parse_rule_number))
    return f"{message}; recommendations not followed: {ignored}" if ignored else message


def _print_verdict(verdict: Verdict, verbose: bool) -> None:
    outcome = click.style(f"{verdict.outcome:7}", fg=_COLORS.get(verdict.outcome, "yellow"))
    title = f"{verdict.case.replace('_', ' ')}: " if verdict.case else ""
    click.echo(f"{verdict.rule:4} {outcome}  {title}{RULES[verdict.rule]}")
    if verdict.message:
        click.echo(f"              {escape(verdict.message)}")
    if verbose and verdict.outcome in (BROKEN, ADVICE):
        for line in (*verdict.trace, *verdict.stderr.splitlines()):
            click.echo(f"              | {escape(line)}")
