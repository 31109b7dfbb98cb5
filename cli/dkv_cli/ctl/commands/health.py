"""`dkvctl health`: check the cluster, for people, probes and load balancers.

Owns: which node is asked what, and the exit code. What counts as a problem is in `dkv.health` and
`health_rules`.

    --live     the named node answers and is not stalled: it does not need a restart
    --ready    it can serve a read: clients may use it
    (neither)  the whole cluster: there is a leader; every member is up, does not lag, can do its
               work and votes if it should; and how many more members may fail
    --may-stop a majority of the voters can persist a write, without the named members
"""

import asyncio
from typing import Any

import click

from dkv.admin.membership import preview
from dkv.client import Client, Denied, RequestError
from dkv.health import (
    PROBE_KEY,
    MemberHealth,
    liveness_problem,
    read_problem,
    stalled_parts,
    write_problems,
)
from dkv.monitoring import health_rules
from dkv.monitoring.member_probe import probe_members
from dkv.monitoring.node_set import client_address, find_unreachable
from dkv_cli.ctl.commands.status import WRONG_CLOCK, problem_of, rows_of
from dkv_cli.ctl.options import CtlCommand, GlobalOptions
from dkv_cli.exit_codes import CommandError, Exit
from dkv_cli.output import print_note, print_result

_TIMEOUT_S = 2.0  # for each node's own status


@click.command(cls=CtlCommand)
@click.option("--live", is_flag=True, help="Check only whether the node at --endpoint answers.")
@click.option(
    "--ready",
    is_flag=True,
    help="Check only whether the node at --endpoint serves linearizable reads.",
)
@click.option(
    "--may-stop",
    multiple=True,
    metavar="NAME",
    help="Check only whether the cluster can go on writing without this member, for example before "
    "a drain. Can be given several times.",
)
@click.pass_obj
def health(
    global_options: GlobalOptions, live: bool, ready: bool, may_stop: tuple[str, ...]
) -> None:
    """Check whether the cluster is healthy, and how many more nodes may fail.

    Exits with 0 if it is, otherwise with 8 and the problems.
    """
    if live and ready:
        raise click.UsageError("--live excludes --ready: give one of them")
    if may_stop and (live or ready):
        raise click.UsageError("--may-stop excludes --live and --ready: give one of them")
    if live or ready:
        global_options.pin = True
    with global_options.client() as kv:
        try:
            if live or ready:
                message, record, problems = _live(kv) if live else _ready(kv)
            else:
                survey = probe_members(kv, global_options.client_options())
                message, record, problems = (
                    without(survey, set(may_stop)) if may_stop else _whole(global_options, survey)
                )
        except RequestError as error:
            problems = [] if live or ready else _own_problems(global_options, [])
            raise CommandError("; ".join(problems) or str(error), Exit.UNHEALTHY) from error
    print_result(global_options.output_format, record, message)
    for warning in record.get("warnings", ()):
        print_note(f"warning: {warning}")
    if problems:
        raise CommandError("; ".join(problems), Exit.UNHEALTHY)


def _live(kv: Client) -> tuple[str, dict[str, Any], list[str]]:
    status = kv.status()
    name = status["node"]["name"]
    if problem := liveness_problem(stalled_parts(status)):
        raise CommandError(f"{name} {problem}", Exit.UNHEALTHY)
    return f"{name} is alive", {"node": name, "live": True}, []


def _ready(kv: Client) -> tuple[str, dict[str, Any], list[str]]:
    status = kv.status()
    if problem := read_problem(stalled_parts(status)):
        raise CommandError(f"{status['node']['name']} {problem}", Exit.UNHEALTHY)
    try:
        kv.get(PROBE_KEY, consistency="linearizable")
    except Denied:
        kv.access(consistency="linearizable")  # a name with grants may read these, but not any key
    return "it serves", {"ready": True}, []


def without(survey: dict[str, Any], names: set[str]) -> tuple[str, dict[str, Any], list[str]]:
    """Judge whether these members may stop now. Raises `Ended` for a name that no member has."""
    for name in sorted(names):
        if objection := preview.objection_to_changing(survey, name):
            raise CommandError(objection, Exit.NOT_FOUND)
    votes = preview.votes(survey)
    staying = {name: voter for name, voter in votes.items() if name not in names}
    step = preview.Step("", dict.fromkeys(votes, MemberHealth(alive=False)) | staying)
    who = ", ".join(sorted(names))
    message = (
        f"without {who}, {step.alive} of {len(votes)} voters can store new writes; "
        f"{step.majority} are needed"
    )
    record = {
        "may_stop": step.spare >= 0,
        "voters": len(votes),
        "alive": step.alive,
        "majority": step.majority,
    }
    problems = [f"{who} may not stop: writes would stand still", *write_problems(staying)]
    return message, record, [] if step.spare >= 0 else problems


def _whole(
    global_options: GlobalOptions, survey: dict[str, Any]
) -> tuple[str, dict[str, Any], list[str]]:
    """The leader's view of all members, and the own status of those that it sees as healthy."""
    up = preview.votes(survey)
    step = preview.Step("now", up)
    seen = {m["name"]: health_rules.problem_seen_by_leader(m) for m in survey["members"]}
    problems = [f"{name} {message}" for name, message in seen.items() if message]
    problems += _own_problems(global_options, [m for m in survey["members"] if not seen[m["name"]]])
    record = {
        "leader": survey["leader"],
        "voters": len(up),
        "alive": step.alive,
        "majority": step.majority,
        "survives": max(step.spare, 0),
        "level": survey.get("level"),
        "versions": {m["name"]: m.get("version") for m in survey["members"]},
        "problems": problems,
        "warnings": survey.get("warnings", []),
    }
    message = (
        f"{survey['leader']} leads; {step.alive} of {len(up)} voters are up; "
        f"{max(step.spare, 0)} more may fail"
    )
    return message, record, problems


def _own_problems(global_options: GlobalOptions, well: list[dict[str, Any]]) -> list[str]:
    """The problems that the `well` members report themselves, and clocks that are wrong. If there
    are none, or with --pin, those of the nodes at the endpoints. A node that only this machine
    cannot reach is not a problem of the cluster, because the leader hears it."""
    options = global_options.client_options()
    options["timeout"] = min(options["timeout"], _TIMEOUT_S)
    names = set() if global_options.pin else {member["name"] for member in well}
    advertised = [client_address(member) for member in well if member["name"] in names]
    addresses = [*options["endpoints"], *filter(None, advertised)]
    away = asyncio.run(find_unreachable(addresses, options["timeout"]))
    found = asyncio.run(rows_of((a for a in addresses if a not in away), options))
    rows = [
        row
        for row, _members in found
        if row["error"].startswith(WRONG_CLOCK)
        or (row["node"] and (row["node"] in names or not names))
    ]
    return list(dict.fromkeys(message for row in rows if (message := problem_of(row, ""))))
