"""The rows that `dkvctl status --actors` builds from a node's status.

A node has four actors: gateway (serves clients), consensus, log and "machine" (the state machine).
A turn is one call of an actor with a batch of messages.

"busy" is the fraction of the node's uptime ("up_us") that an actor spent in turns.
"""

from typing import Any

import pytest

from dkv.monitoring.cluster_status import summarize_actors
from dkv_cli.ctl.commands.status import _format_actor_cells, _print_feature_level_caps

COUNTERS = {"busy_us": 250_000, "turn_us_max": 1_500}


def make_status(**node: Any) -> dict[str, Any]:
    actors = ("gateway", "consensus", "log", "machine")
    sections: dict[str, Any] = {actor: {"counters": COUNTERS} for actor in actors}
    return sections | {"node": {"name": "n1", **node}}


def test_each_actor_has_a_row_and_only_the_log_has_sync_times() -> None:
    status = make_status(up_us=1_000_000)
    status["log"] |= {"last_sync_us": 1_250, "last_sync_ago_ms": 2_300}
    rows = {row["actor"]: row for row in summarize_actors(status)}
    assert rows["log"] == {
        "node": "n1",
        "actor": "log",
        "busy": 0.25,
        "turn_us_max": 1_500,
        "last_sync_us": 1_250,
        "last_sync_ago_ms": 2_300,
    }
    assert rows["machine"]["last_sync_us"] is None


def test_cells_are_formatted_with_units() -> None:
    status = make_status(up_us=1_000_000)
    status["log"] |= {"last_sync_us": 1_250, "last_sync_ago_ms": 2_300}
    rows = {row["actor"]: _format_actor_cells(dict(row)) for row in summarize_actors(status)}
    columns = ("busy", "longest_turn", "last_sync")
    assert [rows["log"][c] for c in columns] == ["25.0%", "1.5 ms", "1.2 ms, 2.3 s ago"]
    assert rows["machine"]["last_sync"] is None


def test_fields_missing_from_an_older_node_are_empty() -> None:
    (gateway, *_others) = summarize_actors(make_status())
    assert gateway["busy"] is None
    assert gateway["turn_us_max"] == 1_500


@pytest.mark.parametrize(("cap", "effect"), [(4, "caps it at 4"), (3, "has no effect")])
def test_feature_level_cap_is_described(
    cap: int, effect: str, capsys: pytest.CaptureFixture[str]
) -> None:
    _print_feature_level_caps([{"node": "n1", "level": 4, "level_max": cap}])
    assert f"feature level is 4; --feature-level-max on n1 {effect}" in capsys.readouterr().err
