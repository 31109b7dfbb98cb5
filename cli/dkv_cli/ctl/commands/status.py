"""`dkvctl status`: ask every node about itself, and the leader about all members.

Owns: which facts of a node are shown. What counts as a problem is in `health_rules`.
"""

import asyncio
import time
from collections.abc import Iterable
from typing import Any

import click
from rich.filesize import decimal

from dkv.client import AsyncClient, Client, RequestError
from dkv.errors import Code
from dkv.formatting.json_values import JsonObject
from dkv.health import lag_problem
from dkv.messages.address import ACTOR_NAMES
from dkv.monitoring import health_rules
from dkv.monitoring.member_probe import poll_member_list
from dkv.monitoring.node_set import client_address, find_unreachable, query_nodes
from dkv.security.dates import end_in_words
from dkv_cli.ctl.options import CtlCommand, GlobalOptions
from dkv_cli.exit_codes import CommandError, Exit
from dkv_cli.output import print_note, print_rows

WRONG_CLOCK = "is its clock right? It says:"
_SURVEY_S = 2.0  # how long the leader is asked about the members
_STATUS = (
    "node",
    "address",
    "role",
    "leader",
    "term",
    "commit",
    "applied",
    "lag",
    "log",
    "state",
    "version",
)
_OF_ACTORS = ("node", "actor", "busy", "longest_turn", "last_sync")


@click.command(cls=CtlCommand)
@click.option(
    "--actors", is_flag=True, help="Show instead how busy the four actors of each node are."
)
@click.pass_obj
def status(global_options: GlobalOptions, actors: bool) -> None:
    """Show the state of every node.

    LAG is how many committed log entries a node has not applied yet. LOG and STATE are the sizes of
    its files. Exits with 8 if a node does not answer or has a problem, by the same rules as
    `dkvctl health`. If this machine cannot connect to a member that the leader hears, as from
    outside a Kubernetes cluster, its row has only what the leader reports.

    With --actors, a line for each of the four parts (actors) of a node: the share of time in
    which it was BUSY since the node's start, the longest time it worked without a pause (LONGEST
    TURN), and the log's last sync to disk.
    """
    rows = asyncio.run(_judged_rows(global_options.client_options()))
    busy = [actor for row in rows for actor in row.pop("actors")]
    if actors:
        print_rows(global_options.output_format, busy, _OF_ACTORS, _actor_cells)
    else:
        columns = (*_STATUS, "health") if global_options.output_format == "raw" else _STATUS
        print_rows(global_options.output_format, rows, columns, _cells)
    if hidden := [row for row in rows if row["out_of_reach"]]:
        names = ", ".join(row["node"] for row in hidden)
        first = hidden[0]
        why = f"{first['address']}: {first['out_of_reach']}"
        print_note(
            f"For {names}, this is what the leader reports: this machine cannot connect ({why})"
        )
    _warn_of_ends(rows)
    _note_holds(rows)
    unhealthy = [r for r in rows if r["health"] != "ok"]
    for row in unhealthy:
        print_note(row["health"])
    if unhealthy:
        raise CommandError(f"{len(unhealthy)} of {len(rows)} nodes have a problem", Exit.UNHEALTHY)


def _warn_of_ends(rows: list[JsonObject]) -> None:
    """Warn of each certificate that ends within 30 days, once."""
    ends = sorted({end for row in rows for end in row["certificate_ends"].items()})
    found = [(what, end_in_words(at // 1_000, int(time.time()))) for what, at in ends]
    for what, message in found:
        if message:
            print_note(f"warning: the certificate {what} {message}")
    if any(message for _what, message in found):
        print_note(
            "To renew them, type `dkvctl certs renew` where authority.key is: docs/security.md"
        )


def _note_holds(rows: list[JsonObject]) -> None:
    """Name the nodes with --feature-level-max. That is no problem, but easy to forget."""
    level = max((row["level"] or 0 for row in rows), default=0)
    for most in sorted({row["level_max"] for row in rows} - {None}):
        names = ", ".join(row["node"] for row in rows if row["level_max"] == most)
        effect = "came too late" if level > most else f"keeps it from rising above {most}"
        print_note(f"the feature level is {level}; --feature-level-max on {names} {effect}")


# -- asking --------------------------------------------------------------------------------------
async def _judged_rows(options: dict[str, Any]) -> list[JsonObject]:
    """A row for each node. `health` combines the node's own status and the leader's view."""
    first, survey = await asyncio.gather(
        rows_of(options["endpoints"], options), asyncio.to_thread(_ask_leader, options)
    )
    rows = await _all_rows(first, survey, options)
    members = {member["name"]: member for member in survey["members"]}
    for row in rows:
        member = members.get(row["node"])
        reported = health_rules.problem_seen_by_leader(member) if member else ""
        row["health"] = problem_of(row, reported or lag_problem(row["lag"] or 0)) or "ok"
    return rows


def problem_of(row: JsonObject, reported: str) -> str:
    """The problem of a node as a sentence; empty if it has none. `reported`: what others say."""
    name = row["node"] or row["address"]
    if row["error"]:
        return f"{name} {reported} ({row['error']})" if reported else f"{name}: {row['error']}"
    message = reported or row["health"]
    return f"{name} {message}" if message else ""


def _ask_leader(options: dict[str, Any]) -> dict[str, Any]:
    """The leader's view of the members; without members if no leader answers."""
    try:
        with Client(**{**options, "timeout": min(options["timeout"], _SURVEY_S)}) as kv:
            return poll_member_list(lambda: kv.execute("member_list"), options["timeout"])
    except RequestError:
        return {"members": []}


async def _all_rows(
    first: list[tuple[JsonObject, list[dict[str, Any]]]],
    survey: dict[str, Any],
    options: dict[str, Any],
) -> list[JsonObject]:
    """A row for each endpoint's answer in `first`, and, without --pin, for each other member.

    An endpoint may be a load balancer, behind which another member answers each time. So rows
    belong to the names in the answers, and show the addresses that the members advertise."""
    rows = [row for row, _members in first]
    addresses = {m["name"]: client_address(m) for _row, known in first for m in known}
    members = {} if options["pin"] else addresses
    heard = {m["name"]: m for m in survey["members"] if m["alive"]}
    others = {n: a for n, a in members.items() if a and a not in options["endpoints"]}
    away = await find_unreachable((a for n, a in others.items() if n in heard), options["timeout"])
    more = {name: address for name, address in others.items() if address not in away}
    answered = {row["node"] for row in rows}
    if more.keys() - answered:
        # A lag compares answers of one moment, and a dead endpoint has delayed these by seconds.
        working = [row["address"] for row in rows if not row["error"]]
        again = await rows_of([*working, *more.values()], options)
        rows = [{**row, "applied": None} for row in rows] + [row for row, _members in again]
    furthest = max((r["commit"] or 0 for r in rows), default=0)
    found = {name: _row(name, "", "no client address of it is known") for name in members}
    found |= {
        n: _reported_row(heard[n], survey, away[a])
        for n, a in others.items()
        if n in heard and a in away
    }
    names = {address: name for name, address in members.items()}
    for row in sorted(rows, key=lambda row: not row["error"]):  # an answer wins, and the later one
        row["node"] = row["node"] or names.get(row["address"], "")
        row["address"] = addresses.get(row["node"]) or row["address"]
        row["lag"] = None if row["applied"] is None else furthest - row["applied"]
        found[row["node"] or row["address"]] = row
    return sorted(found.values(), key=_order)


def _reported_row(member: dict[str, Any], survey: dict[str, Any], why: str) -> JsonObject:
    """The row of a member that only the leader reaches. `why` this machine does not."""
    return _row(member["name"], client_address(member), "") | {
        "out_of_reach": why,
        "role": "leader" if member["role"] == "leader" else "follower",
        "leader": survey["leader"],
        "term": survey["term"],
        "lag": member["lag_entries"],
        "version": member["version"],
    }


def _order(row: JsonObject) -> tuple[str, str]:
    return row["node"], row["address"]


async def rows_of(
    addresses: Iterable[str], options: dict[str, Any]
) -> list[tuple[JsonObject, list[dict[str, Any]]]]:
    """For each address, the node's row and the members that it knows."""
    found = await query_nodes(options, addresses, _ask)
    return [
        (_row("", address, _words_of(answer)), [])
        if isinstance(answer, RequestError)
        else (_row(answer[0]["node"]["name"], address, "", answer[0]), answer[1]["members"])
        for address, answer in found.items()
    ]


def _words_of(error: RequestError) -> str:
    """A client gets an answer if any node takes its certificate. So the others say that it expired
    because their clocks are wrong."""
    is_clock = error.code is Code.CERTIFICATE_EXPIRED
    return f"{WRONG_CLOCK} {error}" if is_clock else str(error)


async def _ask(kv: AsyncClient) -> tuple[dict[str, Any], dict[str, Any]]:
    return await asyncio.gather(kv.status(0), kv.members())


def _row(name: str, address: str, error: str, facts: dict[str, Any] | None = None) -> JsonObject:
    """One node. `health`: the problem that it reports itself; `error`: why it did not answer."""
    parts = ("node", "consensus", "machine", "log")
    node, consensus, machine, log = ((facts or {}).get(part, {}) for part in parts)
    return {
        "node": name,
        "address": address,
        "error": error,
        "out_of_reach": "",
        "health": health_rules.self_reported_problem(facts) if facts else "",
        **{f: consensus.get(f) for f in ("role", "leader", "term", "last", "commit")},
        **{
            f: machine.get(f)
            for f in ("applied", "revision", "sessions", "checking", "quota_reached")
        },
        "lag": None,
        "opened": consensus.get("opened"),
        "version": consensus.get("version"),
        **{f: consensus.get(f) for f in ("level", "level_max")},
        "certificate_ends": node.get("certificate_ends", {}),
        "unreachable": node.get("unreachable", {}),
        "space_level": log.get("space_level"),
        "log_bytes": log.get("log_bytes"),
        "state_bytes": machine.get("state_bytes"),
        "actors": _actors(facts) if facts else [],
    }


def _actors(facts: dict[str, Any]) -> list[JsonObject]:
    """A row for each actor of a node. An older node does not report all fields."""
    node = facts["node"]
    up_us = node.get("up_us")
    rows = []
    for actor in ACTOR_NAMES:
        found = facts[actor]["counters"]
        rows.append(
            {
                "node": node["name"],
                "actor": actor,
                "busy": round(found.get("busy_us", 0) / up_us, 4) if up_us else None,
                "turn_us_max": found.get("turn_us_max"),
                **{name: facts[actor].get(name) for name in ("last_sync_us", "last_sync_ago_ms")},
            }
        )
    return rows


# -- in words ------------------------------------------------------------------------------------
def _cells(row: JsonObject) -> JsonObject:
    return {**row, "log": _size(row["log_bytes"]), "state": _size(row["state_bytes"])}


def _actor_cells(row: JsonObject) -> JsonObject:
    synced = row["last_sync_us"] is not None
    return {
        **row,
        "busy": None if row["busy"] is None else f"{row['busy']:.1%}",
        "longest_turn": _ms(row["turn_us_max"]),
        "last_sync": f"{_ms(row['last_sync_us'])}, {row['last_sync_ago_ms'] / 1_000:.1f} s ago"
        if synced
        else None,
    }


def _ms(us: int | None) -> str | None:
    return None if us is None else f"{us / 1_000:,.1f} ms"


def _size(count: int | None) -> str | None:
    return None if count is None else decimal(count)
