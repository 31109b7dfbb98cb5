"""`dkvctl check linearizable`: run a small recorded workload on the cluster, and check its history.

Owns: the workload, its scratch keys and their removal, and the text that says what was proven. The
verdict comes from `dkv/linearizability`.
"""

import asyncio
import time
from collections import Counter
from pathlib import Path
from random import Random
from secrets import token_hex
from typing import Any, NamedTuple

import click

from dkv.client import AsyncClient, RequestError
from dkv.errors import Code
from dkv.formatting.text import escape, format_count
from dkv.host.output_files import open_output
from dkv.linearizability import KeyVerdict, Operation, Report, write_line
from dkv.linearizability import check as judge
from dkv.linearizability.recorder import AsyncRecorder, merged
from dkv.monitoring.node_set import create_pinned_client, discover_nodes
from dkv_cli.ctl.options import CtlCommand, GlobalOptions
from dkv_cli.exit_codes import CommandError, Exit
from dkv_cli.output import print_note, print_result, reserve_stdout_for
from dkv_cli.parameter_types import FILE, Duration

_PREFIX = b"dkvctl-check/"
_PAUSE_S = 0.004  # the longest pause between two operations of a client, to keep the load low


class Run(NamedTuple):
    """What the workload recorded."""

    history: list[Operation]
    refused: int
    errors: list[RequestError]
    silent: list[str]  # nodes that answered nothing


@click.command(cls=CtlCommand)
@click.option(
    "--seconds",
    type=Duration(0.1, 3600),
    default=10.0,
    show_default=True,
    help="How long to read and write.",
)
@click.option(
    "--clients",
    type=click.IntRange(1, 64),
    default=6,
    show_default=True,
    help="How many clients work at the same time, spread over the nodes.",
)
@click.option(
    "--keys",
    type=click.IntRange(1, 1000),
    default=5,
    show_default=True,
    help="How many keys the clients share. Fewer keys mean more conflicts.",
)
@click.option(
    "--history",
    type=FILE,
    help="The file for the recorded history.  [default: dkvctl-check-ID.jsonl]",
)
@click.option("--force", is_flag=True, help="Replace the file of --history if it exists.")
@click.pass_obj
def linearizable(
    global_options: GlobalOptions,
    seconds: float,
    clients: int,
    keys: int,
    history: Path | None,
    force: bool,
) -> None:
    """Read and write test keys on all nodes, and check every answer.

    The keys begin with dkvctl-check/ and are deleted at the end. The command says what was proven.
    It exits with 8 if the answers contradict linearizability, or if this could not be decided.
    """
    number = token_hex(4)
    path = history or Path(f"dkvctl-check-{number}.jsonl")
    options = global_options.client_options()
    work = _Workload(options, _PREFIX + number.encode() + b"/", clients, keys)
    done = _recorded(path, force, work, seconds)
    if not any(o.is_known for o in done.history):
        raise (
            done.errors[-1]
            if done.errors
            else CommandError("nothing was answered", Exit.UNAVAILABLE)
        )
    report = judge(done.history)
    _print_verdict(global_options, path, done, report)
    if report.verdict is not KeyVerdict.LINEARIZABLE:
        raise CommandError(f"the history is {report.verdict.value}", Exit.UNHEALTHY)


def _recorded(path: Path, force: bool, work: "_Workload", seconds: float) -> Run:
    """Run the workload and write its history, also if the run is interrupted."""
    with open_output(path, replace=force, exists_hint="use --force") as file:  # first: it may fail
        broken: BaseException | None = None
        try:
            done = asyncio.run(work.run(seconds))
        except BaseException as error:
            if not work.recorded():  # leave no empty file, which would look like a proof
                raise
            broken = error
        file.writelines(f"{write_line(operation)}\n".encode() for operation in work.recorded())
    if broken is not None:
        raise broken
    return done


# -- the workload --------------------------------------------------------------------------------
class _Workload:
    """Clients that read and write the same few keys, each at one node."""

    def __init__(self, options: dict[str, Any], prefix: bytes, clients: int, keys: int) -> None:
        self._options = options
        self._prefix = prefix
        self._clients = clients
        self._keys = [prefix + b"%d" % n for n in range(keys)]
        self._recorders: list[AsyncRecorder] = []

    def recorded(self) -> list[Operation]:
        return list(merged(*self._recorders))

    async def run(self, seconds: float) -> Run:
        addresses = await self._addresses()
        names = sorted(addresses)
        try:
            until = time.monotonic() + seconds
            places = (addresses[names[n % len(names)]] for n in range(self._clients))
            async with asyncio.TaskGroup() as group:
                for number, address in enumerate(places, 1):
                    group.create_task(self._client(number, address, until))
        finally:
            await self._clean_up()
        errors = [e for recorder in self._recorders for e in recorder.errors]
        history = self.recorded()
        spoke = {o.client for o in history if o.is_known}
        asked = {n: names[(n - 1) % len(names)] for n in range(1, self._clients + 1)}
        silent = sorted(set(asked.values()) - {asked[int(n)] for n in spoke})
        refused = sum(e.applied == "no" and e.code is not Code.CONDITION_FAILED for e in errors)
        return Run(history, refused, errors, silent)

    async def _addresses(self) -> dict[str, str]:
        """The nodes' client addresses by name, or by address where no name is known."""
        found = await discover_nodes(self._options)
        return {name or address: address for address, name in found.items()}

    async def _client(self, number: int, address: str, until: float) -> None:
        rng = Random(number)
        async with create_pinned_client(self._options, address) as kv:
            recorder = AsyncRecorder(kv, number)
            self._recorders.append(recorder)
            count = 0
            while time.monotonic() < until:
                count += 1
                await random_operation(
                    recorder, rng, rng.choice(self._keys), b"%d.%d" % (number, count)
                )
                await asyncio.sleep(rng.uniform(0, _PAUSE_S))

    async def _clean_up(self) -> None:
        try:
            async with AsyncClient(**self._options) as kv:
                await kv.delete_prefix(self._prefix)
        except RequestError as error:
            print_note(f"warning: the keys under {escape(self._prefix)} were not deleted: {error}")


async def random_operation(recorder: AsyncRecorder, rng: Random, key: bytes, value: bytes) -> None:
    """Read, write, or read and then write conditionally. No value is written twice."""
    pick = rng.random()
    if pick < 0.3:
        await recorder.get(key)
    elif pick < 0.5:
        await recorder.put(key, value)
    elif pick < 0.6:
        await recorder.delete(key)
    else:
        seen = await recorder.get(key)
        if seen is None or seen.revision is None:
            return
        if pick < 0.7 and seen.revision:
            await recorder.delete(key, seen.revision)
        else:
            appended = pick > 0.85 and seen.out is not None and len(seen.out) < 200
            new = (seen.out or b"") + b"," + value if appended else value
            await recorder.put(key, new, seen.revision)


# -- in words ------------------------------------------------------------------------------------
def _print_verdict(global_options: GlobalOptions, path: Path, done: Run, report: Report) -> None:
    window = list(report.lines())
    lines = [f"{escape(str(path))}: {report.verdict.value}", *window, _counted(done, report)]
    if done.silent:
        lines.append(f"Not checked, because they did not answer: {', '.join(done.silent)}.")
    if report.verdict is KeyVerdict.LINEARIZABLE:
        lines += _PROVEN
    record = {
        "history": str(path),
        "verdict": report.verdict.name.lower(),
        "operations": report.operations,
        "unknown": report.unknown,
        "refused": done.refused,
        "nodes": dict(_nodes(done)),
        "silent": done.silent,
        "window": window,
    }
    with reserve_stdout_for(path):
        print_result(global_options.output_format, record, "\n".join(lines))


def _counted(done: Run, report: Report) -> str:
    reads = sum(o.op == "get" for o in done.history)
    nodes = ", ".join(f"{name} {count:,}" for name, count in sorted(_nodes(done).items()))
    return (
        f"{report.operations:,} operations on {format_count(report.keys, 'key')}: {reads:,} reads, "
        f"{report.operations - reads:,} writes; answered by {nodes}. {report.unknown} have an "
        f"unknown outcome (they may have been applied), {done.refused} were refused."
    )


def _nodes(done: Run) -> Counter[str]:
    return Counter(o.node for o in done.history if o.node)


_PROVEN = (
    "Proven: the answers are those of a single copy of the data that does one operation at a time,",
    "each between its call and its answer. No read was stale. No acknowledged write was lost or",
    "applied twice. Revisions agree with time across keys.",
    "Not proven: anything about other keys, other times, or faults that did not happen during the",
    "run. To learn more, run it while nodes are killed or cut off.",
)
