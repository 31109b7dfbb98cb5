"""`dkvctl status`: the rows that it makes from a node's status."""

from typing import Any

from dkv.monitoring.cluster_status import summarize_actors
from dkv_cli.ctl.commands.status import _format_actor_cells

COUNTERS = {"busy_us": 250_000, "turn_us_max": 1_500}


def facts(**node: Any) -> dict[str, Any]:
    actors = ("gateway", "consensus", "log", "machine")
    found: dict[str, Any] = {actor: {"counters": COUNTERS} for actor in actors}
    return found | {"node": {"name": "n1", **node}}


def test_each_actor_has_a_row_and_the_log_its_last_sync() -> None:
    told = facts(up_us=1_000_000)
    told["log"] |= {"last_sync_us": 1_250, "last_sync_ago_ms": 2_300}
    rows = {row["actor"]: row for row in summarize_actors(told)}
    assert rows["log"] == {
        "node": "n1",
        "actor": "log",
        "busy": 0.25,
        "turn_us_max": 1_500,
        "last_sync_us": 1_250,
        "last_sync_ago_ms": 2_300,
    }
    assert rows["machine"]["last_sync_us"] is None


def test_the_table_of_actors_has_words_with_units() -> None:
    told = facts(up_us=1_000_000)
    told["log"] |= {"last_sync_us": 1_250, "last_sync_ago_ms": 2_300}
    rows = {row["actor"]: _format_actor_cells(dict(row)) for row in summarize_actors(told)}
    columns = ("busy", "longest_turn", "last_sync")
    assert [rows["log"][c] for c in columns] == ["25.0%", "1.5 ms", "1.2 ms, 2.3 s ago"]
    assert rows["machine"]["last_sync"] is None


def test_facts_that_an_older_node_does_not_report_are_left_empty() -> None:
    (gateway, *_others) = summarize_actors(facts())
    assert gateway["busy"] is None
    assert gateway["turn_us_max"] == 1_500
