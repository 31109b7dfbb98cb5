"""The verdict on a chaos run: what must be true after all faults are repaired.

Replicas are compared with each other, and with what clients were told. Each problem is a sentence;
without any the run has passed.
"""

import json
import time
from pathlib import Path
from typing import NamedTuple

from dkv.errors import DkvError
from dkv.linearizability import KeyVerdict as Order
from dkv.linearizability import check
from dkv.linearizability.operation import read_line
from tests.system.chaos.lab import Lab, Unexpected
from tests.system.chaos.settling import Line, read_log, replay, settle

_TRY_S = 5.0

Rows = list[tuple[bytes, bytes, int, int, int]]  # key, value, revision, created, version


class Verdict(NamedTuple):
    problems: list[str]
    settled: list[Line]
    unknown: int
    happened: int


def rows_of(lab: Lab, name: str) -> Rows:
    """The items that a node holds itself, after it has served a linearizable read."""
    with lab.client(name, timeout=_TRY_S) as kv:
        kv.count(b"")
        items = kv.list("", consistency="serializable")
        return [(i.key, i.value or b"", i.key_revision, i.created, i.version) for i in items]


def patiently(lab: Lab, name: str) -> Rows | None:
    """Like `rows_of`, with retries.

    None if the node has ended for a reason that its damaged files explain.
    """
    give_up = time.monotonic() + lab.wait_timeout_s
    while True:
        for ended in lab.account():
            lab.start(ended)
        if name in lab.out:
            return None
        try:
            return rows_of(lab, name)
        except DkvError as error:
            if time.monotonic() > give_up:
                raise Unexpected(f"{name} does not serve when all is healed: {error}") from error


def replicas(lab: Lab) -> tuple[dict[str, Rows], list[str]]:
    """The items of every node that serves, and sentences about those that differ."""
    rows = {name: patiently(lab, name) for name in lab.sound}
    found = {name: held for name, held in rows.items() if held is not None}
    first = next(iter(found.values()), None)
    return found, [f"{n} holds another state" for n, held in found.items() if held != first]


def judge(lab: Lab, history: list[Line], refused: list[Line]) -> Verdict:
    """Compare everything. This stops the nodes."""
    found, problems = replicas(lab)
    majority = len(lab.names) // 2 + 1
    if len(found) < majority:
        problems.append(f"only {', '.join(found) or 'nobody'} serves when all is healed")
    codes = lab.stop(*lab.processes)
    bad = {n: c for n, c in codes.items() if c and n not in lab.damaged}
    problems += [f"{name} stopped with {code}: {lab.last_line(name)}" for name, code in bad.items()]
    sound = [name for name in found if name not in lab.damaged]
    logs = {name: read_log(Path(lab.data_dir(name))) for name in sound}
    longest = max(logs, key=lambda name: len(logs[name]))
    for name, entries in logs.items():
        if entries != logs[longest][: len(entries)]:
            problems.append(f"the logs of {name} and {longest} differ")
    replayed = replay(logs[longest])
    held = {key: (revision, value) for key, value, revision, _c, _v in found[sound[0]]}
    if held != replayed.final:
        problems.append(f"the state of {sound[0]} is not what its log leads to")
    settled = settle(history, refused, replayed.versions)
    problems += settled.problems + out_of_order(settled.history)
    return Verdict(problems, settled.history, settled.unknown, settled.happened)


def out_of_order(history: list[Line]) -> list[str]:
    """The history checker's report, unless the history is linearizable.

    Giving up also counts as a problem.
    """
    report = check([read_line(json.dumps(line)) for line in history])
    if report.verdict is Order.LINEARIZABLE:
        return []
    return ["\n".join((f"the history is {report.verdict.name.lower()}", *report.lines()))]
