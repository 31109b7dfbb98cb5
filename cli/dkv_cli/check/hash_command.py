"""`dkvctl check hash`: compare the state of all nodes at one log entry, while the cluster runs.

1. One node names an entry that it has applied, and its state hash there.
2. Every node is asked for its hash at the same entry. The read is linearizable, so it waits until
   the node has applied the entry; writes go on meanwhile.
3. If a node no longer remembers the entry, because much was written since, all nodes are asked
   again with a newer one.
"""

import asyncio
from collections import Counter
from typing import Any, NamedTuple

import click

from dkv.client import AsyncClient, RequestError
from dkv.errors import Code
from dkv.formatting.json_values import JsonObject
from dkv.monitoring.node_set import discover_nodes, query_nodes
from dkv_cli.ctl.options import CtlCommand, GlobalOptions
from dkv_cli.exit_codes import CommandError, Exit
from dkv_cli.output import print_note, print_rows

_ROUNDS = 5
_COLUMNS = ("node", "address", "index", "state_hash", "verdict")


class HashAnswer(NamedTuple):
    """What the nodes answered for one log entry."""

    entry: int
    hashes: dict[str, str]  # by address
    errors: dict[str, RequestError]


@click.command(name="hash", cls=CtlCommand)
@click.pass_obj
def compare_hashes(global_options: GlobalOptions) -> None:
    """Check that all nodes hold the same data, by comparing a hash.

    The cluster can be used meanwhile. Exits with 8 if nodes differ, and with 5 if a node could not
    be asked; the others are still compared.
    """
    rows = asyncio.run(_compare(global_options.client_options()))
    print_rows(global_options.output_format, rows, _COLUMNS)
    for row in rows:
        if row["state_hash"] is None:
            print_note(f"{row['node'] or row['address']}: {row['error']}")
    _end(rows)


def _end(rows: list[JsonObject]) -> None:
    differing = [r["node"] or r["address"] for r in rows if r["verdict"] == "differs"]
    silent = sum(r["state_hash"] is None for r in rows)
    if differing:
        names = ", ".join(differing)
        message = f"the state of {names} differs from that of the others"
        if len(differing) == len(rows) - silent:
            message = f"the states of {names} differ, and no majority of them agrees"
        raise CommandError(
            f'{message}. See "Replicas differ" in docs/operations/recovery.md', Exit.UNHEALTHY
        )
    if silent:
        message = f"{silent} of {len(rows)} nodes could not be asked; the others were compared"
        raise CommandError(message, Exit.UNAVAILABLE)


# -- asking --------------------------------------------------------------------------------------
async def _compare(options: dict[str, Any]) -> list[JsonObject]:
    names = await discover_nodes(options)
    asked = await _ask_all(list(names), options)
    rows = [
        {
            "node": names[address],
            "address": address,
            "index": asked.entry if address in asked.hashes else None,
            "state_hash": asked.hashes.get(address),
            "error": str(asked.errors.get(address, "")),
        }
        for address in names
    ]
    return _judged(sorted(rows, key=lambda r: (r["node"], r["address"])))


async def _ask_all(addresses: list[str], options: dict[str, Any]) -> HashAnswer:
    """Ask all nodes at one entry; if a node has already forgotten it, again at a newer one."""
    for _round in range(_ROUNDS):
        asked = await _ask_at_one_entry(addresses, options)
        if all(e.code is not Code.COMPACTED for e in asked.errors.values()):
            break
    return asked


async def _ask_at_one_entry(addresses: list[str], options: dict[str, Any]) -> HashAnswer:
    linearizable = {**options, "consistency": "linearizable"}
    async with AsyncClient(**linearizable) as kv:
        index = (await kv.state_hash())["index"]

    async def ask(kv: AsyncClient) -> str:
        return str((await kv.state_hash(index))["hash"])

    found = await query_nodes(linearizable, addresses, ask)
    hashes = {a: f for a, f in found.items() if isinstance(f, str)}
    errors = {a: f for a, f in found.items() if not isinstance(f, str)}
    return HashAnswer(index, hashes, errors)


def _judged(rows: list[JsonObject]) -> list[JsonObject]:
    """The rows with a verdict: whether a node agrees with the majority of those that answered. If
    there is no such majority, all of them differ."""
    counts = Counter(r["state_hash"] for r in rows if r["state_hash"] is not None)
    common, count = counts.most_common(1)[0] if counts else (None, 0)
    agreed = common if len(counts) == 1 or count > counts.total() // 2 else None
    for row in rows:
        if row["state_hash"] is None:
            row["verdict"] = "not asked"
        else:
            row["verdict"] = "equal" if row["state_hash"] == agreed else "differs"
    return rows
