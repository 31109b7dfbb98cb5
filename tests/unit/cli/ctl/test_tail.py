"""`dkvctl tail` and `dkvctl top` combine the reports of nodes: nothing twice, nothing left out."""

import json
from typing import Any

import pytest
from rich.console import Console

from dkv.errors import Unavailable
from dkv.monitoring.load import compute_load
from dkv.monitoring.log_tail import IndexRange, LogMerger, apply_latency_us
from dkv.monitoring.rates import Sample
from dkv_cli.ctl.commands import top
from dkv_cli.ctl.commands.tail import TailPrinter


def item(index: int, *keys: bytes, applied_us: int | None = 1_500, late_ms: int = 0) -> Any:
    commands = [["put", key, "anna", index, 3, 0, "ok"] for key in keys]
    proposed = 1_700_000_000_000
    times = {"proposed": proposed, "received": proposed + late_ms, "applied_us": applied_us}
    what = {"kind": "commands" if keys else "noop", "origin": "n1", "bytes": 9}
    return {"index": index, "term": 2, **what, **times, "commands": commands}


def page(*items: Any, after: int, first: int = 1, leader: str = "n1", term: int = 2) -> Any:
    indexes = {"after": after, "first": first, "applied": after}
    return {"items": [*items], **indexes, "leader": leader, "term": term}


def printed(capsys: pytest.CaptureFixture[str]) -> list[Any]:
    return [json.loads(line) for line in capsys.readouterr().out.splitlines()]


def test_an_entry_that_two_nodes_report_is_printed_once(capsys: pytest.CaptureFixture[str]) -> None:
    merger = LogMerger(TailPrinter("jsonl"), include_internal=True)
    merger.add_page("n1", page(item(1, b"a", b"b"), item(2), after=2))
    merger.add_page("n2", page(item(1, b"a", b"b"), item(2), item(3, b"c"), after=3))
    merger.add_page("n1", page(item(3, b"c"), after=3))
    event, *rows = printed(capsys)
    assert (event["event"], event["leader"]) == ("leader", "n1")
    assert [(r["index"], r["op"], r["key"]) for r in rows] == [
        (1, "put", "a"),
        (1, "put", "b"),
        (2, "noop", None),
        (3, "put", "c"),
    ]
    assert merger.last_index == 3


def test_the_log_of_a_new_cluster_is_printed_from_its_beginning(
    capsys: pytest.CaptureFixture[str],
) -> None:
    merger = LogMerger(TailPrinter("jsonl"), include_internal=False)
    old, new = ({**page(after=9), "cluster": cluster} for cluster in (b"old", b"new"))
    for name in ("n1", "n2"):
        merger.check_cluster_id(name, old)
    merger.add_page("n1", old)
    merger.check_cluster_id("n1", new)
    with pytest.raises(Unavailable, match="another cluster"):
        merger.check_cluster_id("n2", old)  # it was not stopped yet
    merger.check_cluster_id("n2", new)
    merger.add_page("n2", page(item(4, b"k"), after=4, term=1))
    told = [line.get("event") or line["key"] for line in printed(capsys)]
    assert told == ["leader", "reset", "leader", "k"]


def test_the_table_leaves_out_what_leases_write_every_second(
    capsys: pytest.CaptureFixture[str],
) -> None:
    mixed = item(2, b"k")
    mixed["commands"].append(["renew", b"", "anna", 2, 0, 0, "ok"])
    LogMerger(TailPrinter("table"), include_internal=True).add_page(
        "n1", page(item(1), mixed, after=2)
    )
    assert [line.split()[3] for line in capsys.readouterr().out.splitlines()] == ["OP", "put"]


def test_a_new_leader_is_announced_once_and_an_old_one_never(
    capsys: pytest.CaptureFixture[str],
) -> None:
    merger = LogMerger(TailPrinter("jsonl"), include_internal=False)
    for leader, term in (("n1", 2), ("", 3), ("n2", 3), ("n1", 2), ("n2", 3)):
        merger.add_page("n1", page(after=1, leader=leader, term=term))
    assert [line["words"] for line in printed(capsys)] == ["n1 leads, term 2", "n2 leads, term 3"]


def test_entries_that_are_no_longer_in_the_log_are_mentioned(
    capsys: pytest.CaptureFixture[str],
) -> None:
    merger = LogMerger(TailPrinter("jsonl"), include_internal=False)
    merger.add_page("n1", page(item(9, b"k"), after=9, first=9))
    _leader, gone, row = printed(capsys)
    assert gone["words"] == "entries 1 to 8 are left out: no node that was asked has them in memory"
    assert row["index"] == 9


def test_entries_that_a_restarted_node_lacks_are_taken_from_another(
    capsys: pytest.CaptureFixture[str],
) -> None:
    merger = LogMerger(TailPrinter("jsonl"), include_internal=False)
    merger.available_ranges["n2"] = IndexRange(1, 7)  # it is cut off, and gets no further
    restarted = page(item(9, b"b"), after=9, first=9)
    merger.add_page("n1", restarted)
    merger.add_page("n2", page(item(7, b"a"), after=7))
    merger.add_page("n1", restarted)
    told = [line.get("event") or line["key"] for line in printed(capsys)]
    assert told == ["leader", "a", "compacted", "b"]


def test_a_silent_node_is_mentioned_when_it_goes_and_when_it_is_back(
    capsys: pytest.CaptureFixture[str],
) -> None:
    merger = LogMerger(TailPrinter("table"), include_internal=False)
    for _ in range(3):
        merger.mark_unreachable("n1", "nobody answers")
    merger.add_page("n1", page(after=1))
    said = capsys.readouterr()
    assert said.out == ""
    assert said.err.splitlines() == [
        "-- n1 does not answer, and is asked again: nobody answers",
        "-- n1 is back",
        "-- n1 leads, term 2",
    ]


def test_durations_are_counted_from_the_leaders_proposal() -> None:
    assert apply_latency_us(item(1, b"k", late_ms=4)) == 5_500
    assert apply_latency_us(item(1, b"k", late_ms=-4)) == 1_500  # two clocks differ
    assert apply_latency_us(item(1, b"k", applied_us=None)) is None


def test_a_key_cannot_drive_the_terminal(capsys: pytest.CaptureFixture[str]) -> None:
    LogMerger(TailPrinter("table"), include_internal=False).add_page(
        "n1", page(item(1, b"\x1b[2Jk\\"), after=1)
    )
    out = capsys.readouterr().out
    assert "\\x1b[2Jk\\\\" in out
    assert "\x1b[2J" not in out


# -- top -------------------------------------------------------------------------------------------
def status(
    name: str, pid: int, commands: int, busy_us: int, applied: int = 90, took: Any = None
) -> Any:
    counters = {"turns": commands, "letters": 3 * commands, "busy_us": busy_us}
    work = {"counters": counters}
    return {
        "node": {"name": name, "pid": pid, "up_us": 10**9, "cpu": {"process_us": busy_us}},
        "gateway": {**work, "in_flight": 0, "took": {"write": took or [], "read": [7]}},
        "consensus": {**work, "role": "leader", "leader": name, "term": 1, "commit": 100},
        "log": {**work, "log_bytes": 1_500, "syncs": commands, "sync_us": 2_000 * commands},
        "machine": {
            "counters": {**counters, "commands": commands, "entries": commands // 2},
            "applied": applied,
            "keys": 1,
            "state_bytes": 12_345_678,
        },
    }


def load_rows(*args: Any) -> list[Any]:
    """Call `compute_load`, so that tests need not narrow the type of each result."""
    return compute_load(*args)


def sample(at_s: float, **known: Any) -> dict[str, Sample | str]:
    return {address: Sample(at_s, facts) for address, facts in known.items()}


def test_rates_are_the_growth_of_counters_per_second() -> None:
    before = sample(1, a=status("n1", 7, 0, 0))
    now = sample(3, a=status("n1", 7, 100, 500_000))
    (found,) = load_rows(before, now, {"a": "n1"}, {})
    assert (found["commands_per_s"], found["commands_per_entry"], found["lag"]) == (50, 2, 10)
    assert (found["cpu"], found["sync_us"]) == (0.25, 2_000)
    log = found["actors"]["log"]
    assert (log["busy"], log["turn_us"], log["letters_per_turn"]) == (0.25, 5_000, 3)


def test_write_latencies_cover_the_time_between_two_samples() -> None:
    """Four took 1,024 to 2,047 us, four twice as long."""
    slow_before = [0] * 20 + [900]
    quick = [0] * 11 + [4, 4] + [0] * 7 + [900]
    before = sample(1, a=status("n1", 7, 0, 0, took=slow_before))
    now = sample(2, a=status("n1", 7, 8, 0, took=quick))
    (found,) = load_rows(before, now, {"a": "n1"}, {})
    assert found["write_p50_us"] == 2_048
    assert 4_000 < found["write_p99_us"] < 4_096
    (idle,) = load_rows(now, now, {"a": "n1"}, {})
    assert idle["write_p50_us"] is idle["write_p99_us"] is None


def test_a_node_that_does_not_report_write_latencies_has_none() -> None:
    facts = status("n1", 7, 0, 0)
    del facts["gateway"]["took"]
    (found,) = load_rows(sample(1, a=facts), sample(2, a=facts), {"a": "n1"}, {})
    assert found["write_p99_us"] is None


def test_a_restarted_node_has_no_rates_and_a_silent_one_is_named() -> None:
    before = sample(1, a=status("n1", 7, 90, 0))
    now = sample(2, a=status("n1", 8, 5, 0))
    now["b"] = "nobody answers"
    one, other = load_rows(before, now, {"a": "n1", "b": "n2"}, {})
    assert one["commands_per_s"] is one["actors"]["log"]["busy"] is None
    assert other == {"node": "n2", "error": "nobody answers"}
    assert top.render_screen([one, other])
    assert top.render_screen([other])


def test_a_restarted_node_has_no_rates_although_its_container_gives_it_the_same_pid() -> None:
    before = sample(1, a=status("n1", 1, 90, 0))
    now = status("n1", 1, 5, 0)
    now["node"]["up_us"] = 3_000_000
    (found,) = load_rows(before, sample(5, a=now), {"a": "n1"}, {})
    assert found["commands_per_s"] is None


def test_a_frame_fits_a_terminal_and_is_not_cut_in_a_pipe() -> None:
    took = [[0] * 11 + [4 * n, 4 * n] for n in (1, 2)]
    before, now = (
        sample(n, a=status("n1", 7, 90_000 * n, 400_000 * n, took=took[n - 1])) for n in (1, 2)
    )
    found = load_rows(before, now, {"a": "n1"}, {})
    found[0] |= {"commit": 1_234_567, "lag": 123, "keys": 234_567, "role": "follower"}
    console = Console(width=80)
    with console.capture() as captured:
        console.print(top.render_screen(found))
    assert "…" not in captured.get()
    assert "2.0ms 4.1ms" in captured.get()


def test_sizes_have_three_digits_at_most() -> None:
    sizes = [top._format_size(n) for n in (0, 999, 1_000, 12_345_678, 999_600, 2 * 10**15)]
    assert sizes == ["0", "999", "1.0k", "12M", "1.0M", "2000T"]
