"""`python -m bindings.conformance`: test whether a client library follows docs/protocol.md.

The report has one verdict per test. Its outcome is `BROKEN` if the client violates a safety rule,
and `ADVICE` if it only skips advice.
"""

import os
import shutil
from collections.abc import Iterable

import click

from bindings.conformance.rules import RULES
from bindings.conformance.runner import ADVICE, BROKEN, PASSED, SKIPPED, Verdict, check_client
from dkv._text.escaping import escape

_COLORS = {BROKEN: "red", PASSED: "green"}


@click.command()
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
def main(
    command: tuple[str, ...], rules: tuple[str, ...], jobs: int, only_list: bool, verbose: bool
) -> None:
    """Test a client library for protocol conformance.

    The tests run against a simulated cluster that injects faults, so no real cluster is needed. CMD
    starts the library's test driver, a program that executes commands from its standard input.
    bindings/conformance/README.md specifies the driver and lists the rules. Rules C1 to C7 are
    checked in every test. Exits with code 1 if a safety rule is violated, and with 0 if only advice
    is skipped.
    """
    if unknown := [rule for rule in rules if rule not in RULES]:
        raise click.UsageError(f"unknown rule {unknown[0]}; use --list to see all rules")
    if only_list:
        for rule_id, rule in RULES.items():
            click.echo(f"{rule_id:4} {rule.level}  {rule.description}")
        return
    if not command:
        raise click.UsageError("missing driver command; put it after `--`")
    if shutil.which(command[0]) is None:
        raise click.UsageError(f"cannot run {command[0]}: not found or not executable")
    _print_report(check_client(command, rules, jobs), verbose)


def _print_report(verdicts: Iterable[Verdict], verbose: bool) -> None:
    """Print the verdicts and a summary, and raise `click.ClickException` if a rule was violated."""
    results: list[Verdict] = []
    for verdict in verdicts:
        results.append(verdict)
        _print_verdict(verdict, verbose)
    broken = sorted(
        {verdict.rule for verdict in results if verdict.outcome == BROKEN}, key=_parse_rule_number
    )
    tested = {verdict.rule for verdict in results if verdict.outcome != SKIPPED}
    if not tested:
        raise click.ClickException(
            "all tests were skipped because the driver lacks the features they need"
        )
    if broken:
        raise click.ClickException(
            f"{len(broken)} of {len(tested)} rules failed: {', '.join(broken)}; safety needs them"
        )
    advisory = {verdict.rule for verdict in results if verdict.outcome == ADVICE}
    click.echo(_format_summary(tested, advisory))


def _parse_rule_number(rule: str) -> int:
    return int(rule.removeprefix("C"))


def _format_summary(tested: set[str], advisory: set[str]) -> str:
    passed = len(tested - advisory)
    message = "1 rule passed" if passed == 1 else f"{passed} rules passed"
    ignored = ", ".join(sorted(advisory, key=_parse_rule_number))
    if not ignored:
        return message
    return f"{message}; no safety rule failed, but this advice is not followed: {ignored}"


def _print_verdict(verdict: Verdict, verbose: bool) -> None:
    outcome = click.style(f"{verdict.outcome:7}", fg=_COLORS.get(verdict.outcome, "yellow"))
    title = f"{verdict.case.replace('_', ' ')}: " if verdict.case else ""
    click.echo(f"{verdict.rule:4} {outcome}  {title}{RULES[verdict.rule].description}")
    if verdict.message:
        click.echo(f"              {escape(verdict.message)}")
    if verbose and verdict.outcome in (BROKEN, ADVICE):
        for line in (*verdict.trace, *verdict.stderr.splitlines()):
            click.echo(f"              | {escape(line)}")


if __name__ == "__main__":
    main()
