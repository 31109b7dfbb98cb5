"""`dkvctl health`: check the cluster, for people, probes and load balancers.

Owns: which node is asked what, and the exit code. What counts as a problem is in `health_rules`.

    --live     the named node answers: it does not need a restart
    --ready    it answers a linearizable read: clients may use it
    (neither)  the whole cluster: there is a leader; every member is up, does not lag, can do its
               work and votes if it should; and how many more members may fail
"""

import asyncio
from collections.abc import Iterable
from typing import Any

import click

from dkv.cli.ctl import health_rules, member_preview
from dkv.cli.ctl.commands.status import WRONG_CLOCK, problem_of, rows_of
from dkv.cli.ctl.fresh_survey import fresh_survey
from dkv.cli.ctl.options import Choices, SharedOptions
from dkv.cli.exit_codes import Ended, Exit
from dkv.cli.output import emit
from dkv.client import Client, RequestError

_TIMEOUT_S = 2.0  # for each node's own status


@click.command(cls=SharedOptions)
@click.option("--live", is_flag=True, help="Check only whether the node at --endpoint answers.")
@click.option(
    "--ready",
    is_flag=True,
    help="Check only whether the node at --endpoint serves linearizable reads.",
)
@click.pass_obj
def health(run: Choices, live: bool, ready: bool) -> None:
    """Check whether the cluster is healthy, and how many more nodes may fail.

    Exits with 0 if it is, otherwise with 8 and the problems.
    """
    if live and ready:
        raise click.UsageError("--live excludes --ready: give one of them")
    if live or ready:
        run.pin = True
    with run.client() as kv:
        try:
            message, record, problems = (
                _live(kv) if live else _ready(kv) if ready else _whole(run, kv)
            )
        except RequestError as error:
            problems = (
                [] if live or ready else _own_problems(run, run.client_options()["endpoints"])
            )
            raise Ended("; ".join(problems) or str(error), Exit.UNHEALTHY) from error
    emit(run.form, record, message)
    if problems:
        raise Ended("; ".join(problems), Exit.UNHEALTHY)


def _live(kv: Client) -> tuple[str, dict[str, Any], list[str]]:
    status = kv.status()
    name = status["node"]["name"]
    if problem := health_rules.log_problem(status):
        raise Ended(f"{name} {problem}", Exit.UNHEALTHY)
    return f"{name} is alive", {"node": name, "live": True}, []


def _ready(kv: Client) -> tuple[str, dict[str, Any], list[str]]:
    kv.get(b"health", level="linearizable")
    return "it serves", {"ready": True}, []


def _whole(run: Choices, kv: Client) -> tuple[str, dict[str, Any], list[str]]:
    """The leader's view of all members, and the own status of those that it sees as healthy."""
    survey = fresh_survey(lambda: kv.ask("member_list"), run.client_options()["timeout"])
    up = member_preview.votes(survey)
    step = member_preview.Step("now", tuple(up), sum(up.values()))
    seen = {m["name"]: health_rules.seen_by_leader(m) for m in survey["members"]}
    problems = [f"{name} {message}" for name, message in seen.items() if message]
    well = [m["client_address"] for m in survey["members"] if not seen[m["name"]]]
    problems += _own_problems(
        run, run.client_options()["endpoints"] if run.pin else filter(None, well)
    )
    record = {
        "leader": survey["leader"],
        "voters": len(up),
        "alive": step.alive,
        "majority": step.majority,
        "survives": max(step.spare, 0),
        "level": survey.get("level"),
        "versions": {m["name"]: m.get("version") for m in survey["members"]},
        "problems": problems,
    }
    message = (
        f"{survey['leader']} leads; {step.alive} of {len(up)} voters are up; "
        f"{max(step.spare, 0)} more may fail"
    )
    return message, record, problems


def _own_problems(run: Choices, addresses: Iterable[str]) -> list[str]:
    """The problems that these nodes report themselves, and clocks that are wrong. A node that only
    this machine cannot reach is not a problem of the cluster, because the leader hears it."""
    options = run.client_options()
    options["timeout"] = min(options["timeout"], _TIMEOUT_S)
    rows = [row for row, _members in asyncio.run(rows_of(addresses, options))]
    answering = [row for row in rows if not row["error"] or row["error"].startswith(WRONG_CLOCK)]
    return [message for row in answering if (message := problem_of(row, ""))]
