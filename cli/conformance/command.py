"""`dkvctl conformance`: test whether a client or a server follows docs/protocol.md.

Owns: how a verdict becomes text and an exit code. The verdict itself comes from
`cli/conformance`.
"""

import os
import shutil
import time
from collections.abc import Iterable
from pathlib import Path

import click

from dkv.cli.conformance import rules
from dkv.cli.conformance.driver import Broken
from dkv.cli.conformance.raw_client import RawClient
from dkv.cli.conformance.runner import judge_client
from dkv.cli.conformance.server_runner import judge_server
from dkv.cli.conformance.verdicts import ADVICE, BROKEN, SKIPPED, Verdict
from dkv.cli.ctl.options import Choices, Group, SharedOptions
from dkv.cli.exit_codes import Ended, Exit
from dkv.cli.output import Record, emit_rows, shown
from dkv.security.identity import load_identity

_COLUMNS = ("rule", "outcome", "play", "words")


@click.group(cls=Group)
def conformance() -> None:
    """Test a client or a server against each rule of docs/protocol.md."""


@conformance.command(cls=SharedOptions)
@click.argument("command", nargs=-1, type=click.UNPROCESSED, metavar="-- CMD...")
@click.option(
    "--rule",
    "chosen",
    multiple=True,
    metavar="C7",
    help="Test only this rule. Can be given several times.",
)
@click.option(
    "--jobs",
    type=click.IntRange(1, 64),
    default=os.cpu_count() or 1,
    help="How many tests run at the same time.  [default: one per processor]",
)
@click.option("--list", "only_list", is_flag=True, help="List the rules, without testing.")
@click.option(
    "--verbose",
    is_flag=True,
    help="For each broken rule, show the messages and what the client wrote to stderr.",
)
@click.pass_obj
def client(
    run: Choices,
    command: tuple[str, ...],
    chosen: tuple[str, ...],
    jobs: int,
    only_list: bool,
    verbose: bool,
) -> None:
    """Test a client library against a simulated cluster with faults. Needs no cluster.

    CMD starts the client's driver, a program that executes the lines on its stdin: see
    docs/protocol.md. Rules C1 to C7 are checked in every test that runs. Exits with 8 if a rule is
    broken.
    """
    _check(chosen, rules.CLIENT)
    if only_list:
        _list(run, rules.CLIENT)
        return
    if not command:
        raise click.UsageError("the driver is missing: type dkvctl conformance client -- CMD")
    if shutil.which(command[0]) is None:
        raise click.UsageError(f"{command[0]} is not a program that can be started")
    _say(run, judge_client(command, chosen, jobs), rules.CLIENT, verbose)


@conformance.command(cls=SharedOptions)
@click.option(
    "--rule",
    "chosen",
    multiple=True,
    metavar="S7",
    help="Test only this rule. Can be given several times.",
)
@click.option("--list", "only_list", is_flag=True, help="List the rules, without testing.")
@click.pass_obj
def server(run: Choices, chosen: tuple[str, ...], only_list: bool) -> None:
    """Test a running node, the first one in --endpoint.

    The test writes keys that begin with conformance/, and deletes them at the end. It needs a
    certificate with the role writer. Exits with 8 if a rule is broken.
    """
    _check(chosen, rules.SERVER)
    if only_list:
        _list(run, rules.SERVER)
        return
    asked = run.client_options()
    identity = None
    if not asked.get("insecure"):
        cert, key, trust = (Path(asked[name]) for name in ("cert", "key", "cacert"))
        passphrase = asked["passphrase"]
        identity = load_identity(cert, key, trust, int(time.time()), passphrase=passphrase)
    raw_client = RawClient(asked["endpoints"][0], identity, asked["timeout"])
    try:
        _say(run, judge_server(raw_client, chosen), rules.SERVER)
    except Broken as broken:
        words = f"{raw_client.address} cannot be tested: {broken}"
        raise Ended(words, Exit.UNAVAILABLE) from None


def _check(chosen: tuple[str, ...], table: dict[str, str]) -> None:
    unknown = [rule for rule in chosen if rule not in table]
    if unknown:
        raise click.UsageError(f"there is no rule {unknown[0]}: --list shows all rules")


def _list(run: Choices, table: dict[str, str]) -> None:
    emit_rows(run.form, ({"rule": r, "words": w} for r, w in table.items()), ("rule", "words"))


def _say(
    run: Choices, verdicts: Iterable[Verdict], table: dict[str, str], verbose: bool = False
) -> None:
    """Print each verdict as it comes, then a summary. Raises `Ended` if a rule is broken."""
    found: list[Verdict] = []
    for verdict in verdicts:
        found.append(verdict)
        if run.form == "table":
            _print(verdict, table[verdict.rule], verbose)
    if run.form != "table":
        emit_rows(run.form, (_record(v, table[v.rule]) for v in found), _COLUMNS)
    broken = sorted({v.rule for v in found if v.outcome == BROKEN}, key=lambda r: int(r[1:]))
    tried = {v.rule for v in found if v.outcome != SKIPPED}
    if not tried:
        raise Ended("no rule could be tested", Exit.UNHEALTHY)
    if broken:
        raise Ended(f"{len(broken)} of {len(tried)} rules broken: {', '.join(broken)}", _ILL)
    if run.form == "table":
        click.echo(_summary(tried, {v.rule for v in found if v.outcome == ADVICE}))


def _summary(tried: set[str], advised: set[str]) -> str:
    kept = len(tried - advised)
    words = "1 rule is kept" if kept == 1 else f"{kept} rules are kept"
    ignored = ", ".join(sorted(advised, key=lambda r: int(r[1:])))
    return f"{words}; these recommendations (SHOULD) are not: {ignored}" if ignored else words


_ILL = Exit.UNHEALTHY
_STYLE = {BROKEN: "red", "passed": "green"}


def _print(verdict: Verdict, rule: str, verbose: bool) -> None:
    outcome = click.style(f"{verdict.outcome:7}", fg=_STYLE.get(verdict.outcome, "yellow"))
    click.echo(f"{verdict.rule:4} {outcome}  {_title(verdict)}{rule}")
    if verdict.words:
        click.echo(f"              {shown(verdict.words)}")
    if verbose and verdict.outcome in (BROKEN, ADVICE):
        for line in (*verdict.trace, *verdict.stderr.splitlines()):
            click.echo(f"              | {shown(line)}")


def _title(verdict: Verdict) -> str:
    return f"{verdict.play.replace('_', ' ')}: " if verdict.play else ""


def _record(verdict: Verdict, rule: str) -> Record:
    return {**verdict._asdict(), "says": rule}
