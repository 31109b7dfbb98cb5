"""Tests the linearizability checker on histories whose verdict is known.

The histories come from Porcupine's test data, and from a simulated atomic store, with and without
one corrupted response.

In a history file, "call" and "ret" are the invocation and return times, "out" is the value that a
get returned, and "cap" is a put that is conditional on a revision (compare-and-put). `KINDS` are
the simulated workloads, and `MUTATIONS` the ways to corrupt a response in each.
"""

from pathlib import Path
from random import Random

import pytest
from click.testing import CliRunner

from dkv_cli.ctl.main import cli
from dkv_cli.exit_codes import Exit
from dkv_services.check.linearizability import KeyVerdict, check, read_history, write_line
from tests.support.model.histories import KINDS, MUTATIONS, mutate_history, simulate_history

DIRECTORY = Path(__file__).resolve().with_name("histories")
VERDICTS = {path.name: path.stem.endswith("-ok") for path in DIRECTORY.glob("*.jsonl")}
VALID_HISTORIES = 1_000
MUTATED_HISTORIES = 1_000


@pytest.mark.parametrize("name", sorted(VERDICTS))
def test_recorded_histories_get_their_known_verdict(name: str) -> None:
    result = CliRunner().invoke(cli, ("check", "history", str(DIRECTORY / name)))
    verdict = "linearizable" if VERDICTS[name] else "NOT linearizable"
    assert result.stdout.splitlines()[0] == f"{DIRECTORY / name}: {verdict}"
    assert result.exit_code == (Exit.OK if VERDICTS[name] else Exit.UNHEALTHY)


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
