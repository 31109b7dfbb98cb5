"""The rows that `dkvctl status --actors` builds from a node's status."""

import pytest

from dkv._protocol.status import LogStatus, NodeStatus, ProcessStatus
from dkv_cli.ctl.commands.status import _format_actor_cells, _print_feature_level_caps
from dkv_services.admin.monitoring.cluster_status import summarize_actors

COUNTERS = {"busy_us": 250_000, "turn_us_max": 1_500}


STATUS = NodeStatus(
    node=ProcessStatus(name="n1", uptime_us=1_000_000),
    log=LogStatus(counters=COUNTERS, last_sync_us=1_250, last_sync_ago_ms=2_300),
)


def test_each_actor_has_a_row_and_only_the_log_has_sync_times() -> None:
    rows = {row["actor"]: row for row in summarize_actors(STATUS)}
    assert rows["log"] == {
        "node": "n1",
        "actor": "log",
        "busy": 0.25,
        "turn_us_max": 1_500,
        "last_sync_us": 1_250,
        "last_sync_ago_ms": 2_300,
    }
    assert rows["state_machine"]["last_sync_us"] is None


def test_cells_are_formatted_with_units() -> None:
    rows = {row["actor"]: _format_actor_cells(dict(row)) for row in summarize_actors(STATUS)}
    columns = ("busy", "longest_turn", "last_sync")
    assert [rows["log"][c] for c in columns] == ["25.0%", "1.5 ms", "1.2 ms, 2.3 s ago"]
    assert rows["state_machine"]["last_sync"] is None


@pytest.mark.parametrize(("cap", "effect"), [(4, "caps it at 4"), (3, "has no effect")])
def test_feature_level_cap_is_described(
    cap: int, effect: str, capsys: pytest.CaptureFixture[str]
) -> None:
    _print_feature_level_caps([{"node": "n1", "feature_level": 4, "feature_level_max": cap}])
    assert f"feature level is 4; --feature-level-max on n1 {effect}" in capsys.readouterr().err
