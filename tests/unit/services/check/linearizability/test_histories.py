"""Tests the linearizability checker on histories whose verdict is known.

Most come from a simulated atomic store, with and without one corrupted response. The short `CASES`
add what that store never does: it writes no value twice, and does not mix puts with appends.

In a history file, "call" and "ret" are the invocation and return times, "out" is the value that a
get returned, and "cap" is a put that is conditional on a revision (compare-and-put). `KINDS` are
the simulated workloads, and `MUTATIONS` the ways to corrupt a response in each.
"""

import json
from pathlib import Path
from random import Random

import pytest
from click.testing import CliRunner

from dkv_cli.ctl.main import cli
from dkv_cli.exit_codes import Exit
from dkv_services.check.linearizability import KeyVerdict, check, read_history, write_line
from tests.support.model.histories import KINDS, MUTATIONS, mutate_history, simulate_history

VALID_HISTORIES = 1_000
MUTATED_HISTORIES = 1_000


def write(op, value, call, ret, key="k"):
    return {"op": op, "key": key, "value": value, "call": call, "ret": ret}


def cas(old, new, call, ret, **outcome):
    return write("cas", new, call, ret) | {"from": old} | outcome


def get(out, call, ret, key="k"):
    return {"op": "get", "key": key, "out": out, "call": call, "ret": ret}


# Each case has a history, a last operation that keeps it linearizable, and one that does not.
CASES = {
    "a value that is written again": (
        [write("put", "a", 0, 1), write("put", "b", 2, 3), write("put", "a", 4, 5)],
        get("a", 6, 7),
        get("b", 6, 7),
    ),
    "an unknown put of an earlier value applies once": (
        [
            write("put", "a", 0, 1),
            write("put", "a", 2, None),
            write("put", "b", 3, 4),
            get("a", 5, 6),
            write("put", "c", 7, 8),
        ],
        get("c", 9, 10),
        get("a", 9, 10),
    ),
    "an unknown cas applies when its value returns": (
        [write("put", "b", 0, 1), cas("a", "c", 2, None), get("b", 3, 4), write("put", "a", 7, 8)],
        get("c", 9, 10),
        get("c", 5, 6),
    ),
    "a cas fails only while the value differs": (
        [write("put", "a", 0, 1), write("put", "b", 4, 5), write("put", "a", 6, 7)],
        cas("a", "c", 2, 9, ok=False),
        cas("a", "c", 8, 9, ok=False),
    ),
    "two swaps from one value need it twice": (
        [write("put", "a", 0, 1), cas("a", "b", 2, 5, ok=True), write("put", "a", 6, 7)],
        cas("a", "c", 3, 8, ok=True),
        cas("a", "c", 3, 5, ok=True),
    ),
    "a put discards earlier appends": (
        [write("append", "a", 0, 1), write("put", "b", 2, 5), write("append", "c", 3, 4)],
        get("bc", 6, 7),
        get("ac", 6, 7),
    ),
    "keys do not share their values": (
        [write("append", "a", 0, 1), write("append", "b", 0, 1, key="other")],
        get("b", 2, 3, key="other"),
        get("a", 2, 3, key="other"),
    ),
}


@pytest.mark.parametrize("name", CASES)
def test_the_command_gives_a_short_history_its_known_verdict(tmp_path: Path, name: str) -> None:
    history, possible, impossible = CASES[name]
    file = tmp_path / "h.jsonl"
    for last, verdict, exit_code in (
        (possible, "linearizable", Exit.OK),
        (impossible, "NOT linearizable", Exit.UNHEALTHY),
    ):
        file.write_text("".join(json.dumps(operation) + "\n" for operation in [*history, last]))
        result = CliRunner().invoke(cli, ("check", "history", str(file)))
        assert result.stdout.splitlines()[0] == f"{file}: {verdict}"
        assert result.exit_code == exit_code


@pytest.mark.ci
@pytest.mark.parametrize("kind", KINDS)
def test_atomic_store_is_linearizable(kind: str) -> None:
    unknown_outcome_count = 0
    for seed in range(VALID_HISTORIES // len(KINDS) + 1):
        report = check(simulate_history(seed, kind))
        assert report.verdict is KeyVerdict.LINEARIZABLE, (kind, seed, list(report.lines()))
        unknown_outcome_count += report.unknown
    assert unknown_outcome_count > 300


@pytest.mark.parametrize(
    ("kind", "number"), [(k, n) for k in KINDS for n in range(len(MUTATIONS[k]))]
)
@pytest.mark.ci
def test_single_wrong_response_is_detected(kind: str, number: int) -> None:
    total = sum(map(len, MUTATIONS.values()))
    detected = 0
    seed = 0
    while detected <= MUTATED_HISTORIES // total:
        mutated = mutate_history(
            simulate_history(seed, kind), MUTATIONS[kind][number], Random(seed)
        )
        if mutated is not None:
            # Request an explanation for only every tenth history.
            report = check(mutated, explain=detected % 10 == 0)
            assert report.verdict is KeyVerdict.NOT_LINEARIZABLE, (kind, seed)
            assert detected % 10 or list(report.lines())
            detected += 1
        seed += 1
        assert seed < 2 * MUTATED_HISTORIES, "this mutation hardly ever applies"


def test_a_history_is_unchanged_after_writing_and_reading() -> None:
    for kind in KINDS:
        history = simulate_history(3, kind)
        assert read_history(write_line(o) for o in history) == history


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("nonsense", "line 2: invalid JSON"),
        ("[1]", "line 2: expected a JSON object"),
        (
            '{"op": "get", "key": "k", "call": 1, "ret": 2}',
            "`get` operation requires the field `out`",
        ),
        ('{"op": "pet", "key": "k", "call": 1, "ret": 2}', "`op` must be one of get, put"),
        ('{"op": "put", "key": "k", "value": "v", "call": 3, "ret": 2}', "(`ret` 2) is before"),
        ('{"op": "put", "key": "k", "value": "v", "ret": 2}', "`call` is missing"),
        ('{"op": "put", "key": "k", "value": 7, "call": 1, "ret": 2}', "`value` must be a string"),
        (
            '{"op": "cap", "key": "k", "value": "v", "call": 1, "ret": 2}',
            "requires the field `expected`",
        ),
        ('{"op": "put", "key": "k", "value": "v", "call": true}', "must be an integer"),
        ('{"op": "put", "key": "k", "value": "v", "ok": false, "call": 1, "ret": 2}', "cannot be"),
    ],
)
def test_invalid_line_is_reported_with_its_number(tmp_path: Path, line: str, message: str) -> None:
    file = tmp_path / "h.jsonl"
    file.write_text('{"op": "get", "key": "k", "call": 1, "ret": 2, "out": null}\n' + line + "\n")
    result = CliRunner().invoke(cli, ("check", "history", str(file)))
    assert result.exit_code == Exit.USAGE
    assert f"{file}: line 2: " in result.stderr
    assert message in result.stderr
    assert result.stdout == ""


def test_empty_or_unreadable_file_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "empty").write_text("\n")
    (tmp_path / "binary").write_bytes(b"\xff\xfe")
    for name, message in (
        ("empty", "no operation"),
        ("binary", "not UTF-8"),
        ("none", "does not exist"),
    ):
        result = CliRunner().invoke(cli, ("check", "history", str(tmp_path / name)))
        assert result.exit_code == Exit.USAGE
        assert message in result.stderr
