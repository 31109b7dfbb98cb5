"""How `dkvctl tail` merges the logs of several nodes, and how `dkvctl top` computes rates."""

import json
from typing import Any

import pytest
from msgspec.structs import replace
from rich.console import Console

from dkv._errors import Unavailable
from dkv._protocol.results import CommandSummary, EntrySummary, TailResult
from dkv._protocol.status import (
    ConsensusStatus,
    CpuTime,
    GatewayStatus,
    LogStatus,
    NodeStatus,
    ProcessStatus,
    StateMachineStatus,
)
from dkv_cli.ctl.commands import top
from dkv_cli.ctl.commands.tail import TailPrinter
from dkv_services.admin.monitoring.load import compute_load
from dkv_services.admin.monitoring.log_tail import IndexRange, LogMerger, apply_latency_us
from dkv_services.admin.monitoring.rates import Sample


def make_entry(index: int, *keys: bytes, applied_us: int | None = 1_500, delay_ms: int = 0) -> Any:
    """Build a log entry as `tail` reports it: one put per key, or a no-op without keys."""
    timestamp_ms = 1_700_000_000_000
    return EntrySummary(
        index=index,
        term=2,
        kind="commands" if keys else "noop",
        proposer="n1",
        size_bytes=9,
        timestamp_ms=timestamp_ms,
        received_at_ms=timestamp_ms + delay_ms,
        applied_us=applied_us,
        commands=[
            CommandSummary("put", key, "anna", index, value_bytes=3, session=0, code="ok")
            for key in keys
        ],
    )


def make_page(*items: Any, after: int, first: int = 1, leader: str = "n1", term: int = 2) -> Any:
    """Build a `tail` response up to index `after`, from a node whose oldest entry is `first`."""
    return TailResult(
        items=[*items],
        after=after,
        first_index=first,
        cluster_id=b"",
        role="follower",
        leader=leader,
        term=term,
        last_index=after,
        persisted_index=after,
        commit_index=after,
        applied_index=after,
    )


def read_records(capsys: pytest.CaptureFixture[str]) -> list[Any]:
    return [json.loads(line) for line in capsys.readouterr().out.splitlines()]


def test_entry_that_two_nodes_report_is_printed_once(capsys: pytest.CaptureFixture[str]) -> None:
    merger = LogMerger(TailPrinter("jsonl"), include_internal=True)
    merger.add_page("n1", make_page(make_entry(1, b"a", b"b"), make_entry(2), after=2))
    merger.add_page(
        "n2", make_page(make_entry(1, b"a", b"b"), make_entry(2), make_entry(3, b"c"), after=3)
    )
    merger.add_page("n1", make_page(make_entry(3, b"c"), after=3))
    event, *rows = read_records(capsys)
    assert (event["event"], event["leader"]) == ("leader", "n1")
    assert [(r["index"], r["op"], r["key"]) for r in rows] == [
        (1, "put", "a"),
        (1, "put", "b"),
        (2, "noop", None),
        (3, "put", "c"),
    ]
    assert merger.last_index == 3


def test_log_of_a_new_cluster_is_printed_from_its_beginning(
    capsys: pytest.CaptureFixture[str],
) -> None:
    merger = LogMerger(TailPrinter("jsonl"), include_internal=False)
    old, new = (replace(make_page(after=9), cluster_id=cluster) for cluster in (b"old", b"new"))
    for name in ("n1", "n2"):
        merger.check_cluster_id(name, old)
    merger.add_page("n1", old)
    merger.check_cluster_id("n1", new)
    with pytest.raises(Unavailable, match="different cluster"):
        merger.check_cluster_id("n2", old)  # n2 still belongs to the old cluster.
    merger.check_cluster_id("n2", new)
    merger.add_page("n2", make_page(make_entry(4, b"k"), after=4, term=1))
    events = [line.get("event") or line["key"] for line in read_records(capsys)]
    assert events == ["leader", "reset", "leader", "k"]


def test_table_omits_lease_renewals_and_noops(
    capsys: pytest.CaptureFixture[str],
) -> None:
    entry = make_entry(2, b"k")
    entry.commands.append(CommandSummary("lease_renew", b"", "anna", 2, 0, 0, "ok"))
    LogMerger(TailPrinter("table"), include_internal=True).add_page(
        "n1", make_page(make_entry(1), entry, after=2)
    )
    assert [line.split()[3] for line in capsys.readouterr().out.splitlines()] == ["OP", "put"]


def test_new_leader_is_announced_once_and_stale_leaders_are_ignored(
    capsys: pytest.CaptureFixture[str],
) -> None:
    merger = LogMerger(TailPrinter("jsonl"), include_internal=False)
    for leader, term in (("n1", 2), ("", 3), ("n2", 3), ("n1", 2), ("n2", 3)):
        merger.add_page("n1", make_page(after=1, leader=leader, term=term))
    assert [line["message"] for line in read_records(capsys)] == [
        "n1 is the leader (term 2)",
        "n2 is the leader (term 3)",
    ]


def test_entries_that_are_no_longer_in_the_log_are_mentioned(
    capsys: pytest.CaptureFixture[str],
) -> None:
    merger = LogMerger(TailPrinter("jsonl"), include_internal=False)
    merger.add_page("n1", make_page(make_entry(9, b"k"), after=9, first=9))
    _leader, gap, row = read_records(capsys)
    assert (
        gap["message"]
        == "skipped entries 1 to 8: none of the queried nodes still has them in memory"
    )
    assert row["index"] == 9


def test_entries_that_a_restarted_node_lacks_are_taken_from_another(
    capsys: pytest.CaptureFixture[str],
) -> None:
    merger = LogMerger(TailPrinter("jsonl"), include_internal=False)
    merger.available_ranges["n2"] = IndexRange(1, 7)  # n2 is partitioned, and stays at index 7.
    page_after_restart = make_page(make_entry(9, b"b"), after=9, first=9)
    merger.add_page("n1", page_after_restart)
    merger.add_page("n2", make_page(make_entry(7, b"a"), after=7))
    merger.add_page("n1", page_after_restart)
    events = [line.get("event") or line["key"] for line in read_records(capsys)]
    assert events == ["leader", "a", "compacted", "b"]


def test_unreachable_node_is_reported_once_and_again_on_recovery(
    capsys: pytest.CaptureFixture[str],
) -> None:
    merger = LogMerger(TailPrinter("table"), include_internal=False)
    for _ in range(3):
        merger.mark_unreachable("n1", "nobody answers")
    merger.add_page("n1", make_page(after=1))
    output = capsys.readouterr()
    assert output.out == ""
    assert output.err.splitlines() == [
        "-- n1 is unreachable, retrying: nobody answers",
        "-- n1 is reachable again",
        "-- n1 is the leader (term 2)",
    ]


def test_durations_are_counted_from_the_leaders_proposal() -> None:
    assert apply_latency_us(make_entry(1, b"k", delay_ms=4)) == 5_500
    # Negative delays are clock skew.
    assert apply_latency_us(make_entry(1, b"k", delay_ms=-4)) == 1_500
    assert apply_latency_us(make_entry(1, b"k", applied_us=None)) is None


def test_control_characters_in_keys_are_escaped(capsys: pytest.CaptureFixture[str]) -> None:
    LogMerger(TailPrinter("table"), include_internal=False).add_page(
        "n1", make_page(make_entry(1, b"\x1b[2Jk\\"), after=1)
    )
    out = capsys.readouterr().out
    assert "\\x1b[2Jk\\\\" in out
    assert "\x1b[2J" not in out


# Top


def make_status(
    name: str, pid: int, commands: int, busy_us: int, applied: int = 90, write_histogram: Any = None
) -> NodeStatus:
    """Build a node's status. `write_histogram` counts latencies in power-of-two buckets."""
    counters = {"turns": commands, "messages": 3 * commands, "busy_us": busy_us}
    return NodeStatus(
        node=ProcessStatus(name=name, pid=pid, uptime_us=10**9, cpu=CpuTime(process_us=busy_us)),
        gateway=GatewayStatus(
            counters, request_latency={"write": write_histogram or [], "read": [7]}
        ),
        consensus=ConsensusStatus(counters, role="leader", leader=name, term=1, commit_index=100),
        log=LogStatus(counters, log_bytes=1_500, syncs=commands, sync_us=2_000 * commands),
        state_machine=StateMachineStatus(
            {**counters, "commands": commands, "entries": commands // 2},
            applied_index=applied,
            keys=1,
            state_bytes=12_345_678,
        ),
    )


def load_rows(*args: Any) -> list[Any]:
    """Call `compute_load`, so that tests need not narrow the type of each result."""
    return compute_load(*args)


def make_samples(at_s: float, **statuses: Any) -> dict[str, Sample | str]:
    return {address: Sample(at_s, status) for address, status in statuses.items()}


def test_rates_are_the_growth_of_counters_per_second() -> None:
    before = make_samples(1, a=make_status("n1", 7, 0, 0))
    now = make_samples(3, a=make_status("n1", 7, 100, 500_000))
    (row,) = load_rows(before, now, {"a": "n1"}, {})
    assert (row["commands_per_s"], row["commands_per_entry"], row["lag"]) == (50, 2, 10)
    assert (row["cpu"], row["sync_us"]) == (0.25, 2_000)
    log = row["actors"]["log"]
    assert (log["busy"], log["turn_us"], log["messages_per_turn"]) == (0.25, 5_000, 3)


def test_write_latencies_cover_the_time_between_two_samples() -> None:
    """Between the samples, four writes took 1,024 to 2,047 us, and four took twice as long."""
    old_histogram = [0] * 20 + [900]
    new_histogram = [0] * 11 + [4, 4] + [0] * 7 + [900]
    before = make_samples(1, a=make_status("n1", 7, 0, 0, write_histogram=old_histogram))
    now = make_samples(2, a=make_status("n1", 7, 8, 0, write_histogram=new_histogram))
    (row,) = load_rows(before, now, {"a": "n1"}, {})
    assert row["write_p50_us"] == 2_048
    assert 4_000 < row["write_p99_us"] < 4_096
    (idle,) = load_rows(now, now, {"a": "n1"}, {})
    assert idle["write_p50_us"] is idle["write_p99_us"] is None


def test_restarted_node_has_no_rates_and_unreachable_node_has_an_error() -> None:
    before = make_samples(1, a=make_status("n1", 7, 90, 0))
    now = make_samples(2, a=make_status("n1", 8, 5, 0))
    now["b"] = "nobody answers"
    restarted_row, unreachable_row = load_rows(before, now, {"a": "n1", "b": "n2"}, {})
    assert restarted_row["commands_per_s"] is restarted_row["actors"]["log"]["busy"] is None
    assert unreachable_row == {"node": "n2", "error": "nobody answers"}
    assert top.render_screen([restarted_row, unreachable_row])
    assert top.render_screen([unreachable_row])


def test_restart_is_detected_even_with_the_same_pid() -> None:
    before = make_samples(1, a=make_status("n1", 1, 90, 0))
    now = make_status("n1", 1, 5, 0)
    now.node.uptime_us = 3_000_000
    (row,) = load_rows(before, make_samples(5, a=now), {"a": "n1"}, {})
    assert row["commands_per_s"] is None


def test_screen_fits_80_columns_without_truncation() -> None:
    before = make_samples(
        1, a=make_status("n1", 7, 90_000, 400_000, write_histogram=[0] * 11 + [4, 4])
    )
    now = make_samples(
        2, a=make_status("n1", 7, 180_000, 800_000, write_histogram=[0] * 11 + [8, 8])
    )
    rows = load_rows(before, now, {"a": "n1"}, {})
    rows[0] |= {"commit_index": 1_234_567, "lag": 123, "keys": 234_567, "role": "follower"}
    console = Console(width=80)
    with console.capture() as captured:
        console.print(top.render_screen(rows))
    assert "…" not in captured.get()
    assert "2.0ms 4.1ms" in captured.get()


def test_sizes_have_three_digits_at_most() -> None:
    sizes = [top._format_si(n) for n in (0, 999, 1_000, 12_345_678, 999_600, 2 * 10**15)]
    assert sizes == ["0", "999", "1.0k", "12M", "1.0M", "2000T"]
