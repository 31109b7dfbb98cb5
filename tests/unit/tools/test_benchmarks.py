"""The arithmetic of benchmarks: output of clients, medians and ratios.

Readers trust a table of figures, so the code behind it is tested like the store.
"""

import struct
from typing import Any

import pytest

from tests.performance.bench import check, figures, h2load, http2, zookeeper
from tests.performance.bench.etcd import Etcd
from tests.performance.bench.h2load import (
    Summary,
    Unreadable,
    check_answers,
    read_summary,
    read_waits,
    split,
)
from tests.performance.bench.sockets import Broken
from tests.performance.bench.tail import Watch
from tests.performance.bench.work import KEYS, VALUE, Work, key, measured, percentile, scattered

SUMMARY = """\
starting benchmark...
Main benchmark duration is over for thread #0. Stopping all clients.

finished in 3.00s, 10888.00 req/s, 3.74MB/s
requests: 21776 total, 21776 started, 21776 done, 21770 succeeded, 1 failed, 2 errored, 3 timeout
status codes: 21768 2xx, 0 3xx, 0 4xx, 2 5xx
traffic: 7.48MB (7845466) total, 64.45KB (65996) headers (space savings 94.74%), 10.23MB (10722400) data
                     min         max         mean         sd        +/- sd
time for request:       80us     12.45ms       717us       806us    91.42%
"""  # noqa: E501


# -- h2load --------------------------------------------------------------------------------------
def test_a_summary_of_h2load_is_read_and_other_answers_than_200_are_failures() -> None:
    assert read_summary(SUMMARY) == Summary(succeeded=21768, failed=8, data_bytes=10722400)


@pytest.mark.parametrize("missing", ["requests:", "status codes:", "traffic:"])
def test_a_summary_without_one_of_its_lines_is_refused(missing: str) -> None:
    text = "\n".join(line for line in SUMMARY.splitlines() if not line.startswith(missing))
    with pytest.raises(Unreadable, match="not a summary"):
        read_summary(text)


def test_only_answers_with_200_have_waits() -> None:
    lines = "1795653303702094\t200\t2894\n1795653303704335\t503\t12\n1795653303704339\t200\t1682\n"
    assert read_waits(lines) == [0.002894, 0.001682]
    with pytest.raises(Unreadable, match="not a line"):
        read_waits("1795653303702094\t200\n")


def test_answers_too_short_for_successes_are_refused() -> None:
    """gRPC answers a refusal with HTTP 200 and no message."""
    get = Work("get", 64)
    enough = 100 * http2.answer_bytes_min(get)
    check_answers(Summary(100, 0, enough), get)
    with pytest.raises(Broken, match="etcd refused some"):
        check_answers(Summary(100, 0, enough - 1), get)


def test_h2load_has_as_many_requests_under_way_as_requested() -> None:
    for outstanding in (1, 64, 256):
        processes, streams = split(outstanding)
        assert processes * streams == outstanding


# -- ratios --------------------------------------------------------------------------------------
def record(rate: float, p50_ms: float = 1.0, **more: Any) -> dict[str, Any]:
    return {"per_second": rate, "p50_ms": p50_ms, "p99_ms": 4 * p50_ms, "errors": 0, **more}


def one_round() -> dict[str, dict[str, Any]]:
    return {
        "put@1": {
            "dkv/python": record(500, 2.0, flushes=3),
            "compiled/python": record(500, 1.6, flushes=3),
            "etcd/h2load": record(1000, 1.0, flushes=3),
            "etcd/python": record(900, 0.8, flushes=3),
        },
        "put@256": {
            "dkv/python": record(3000),
            "etcd/h2load": record(1000),
            "etcd/python": record(1500),
        },
    }


def test_waits_and_rates_are_divided_by_those_of_the_others_best_client() -> None:
    found = figures.ratios([one_round()], "etcd")
    assert figures.ratio_table(found, "etcd").splitlines() == [
        "over etcd        plain   p99  compiled   p99  rounds",
        "put@1      wait   2.50  2.50      2.00  2.00       1",
        "put@256    rate   2.00  1.00         -     -       1",
    ]


def test_a_ratio_is_taken_within_each_round() -> None:
    rounds: list[figures.Round] = [
        {"get@64": {"dkv/python": record(ours), "etcd/python": record(theirs)}}
        for ours, theirs in ((200, 100), (300, 600), (2000, 1000))
    ]
    rounds.append({"get@64": {"dkv/python": record(9000)}})  # etcd's run has failed
    assert figures.ratios(rounds, "etcd")["get@64"]["dkv"] == {"figure": 2, "p99": 1, "rounds": 3}


def test_the_errors_of_one_round_are_not_hidden_by_the_median() -> None:
    rounds: list[figures.Round] = [
        {"put@1": {"dkv/python": record(1, errors=n)}} for n in (0, 7, 0)
    ]
    assert figures.medians(rounds)["put@1"]["dkv/python"]["errors"] == 7


def test_a_store_that_answers_before_its_disk_flushes_does_not_count() -> None:
    found = one_round()
    found["put@1"]["compiled/python"]["flushes"] = 0.99
    assert figures.unsynced(found) == ["compiled"]
    assert list(figures.ratios([found], "etcd")["put@1"]) == ["dkv"]
    found["put@1"]["etcd/python"]["flushes"] = 0
    assert figures.ratios([found], "etcd") == {}


def test_a_disk_without_flush_counts_accuses_no_store() -> None:
    found = one_round()
    for each in found["put@1"].values():
        each["flushes"] = None
    assert figures.unsynced(found) == []


# -- the limit on growth ---------------------------------------------------------------------------
def test_the_check_judges_the_median_of_paired_rounds() -> None:
    steady = [(100.0, 105.0), (200.0, 210.0), (100.0, 300.0)]
    assert check.growth(steady) == pytest.approx(0.05)
    assert check.verdict({"put@64": steady}, allow=0.1)[1] is False
    told, worse = check.verdict({"put@64": steady, "get@64": [(100.0, 111.0)]}, allow=0.1)
    assert worse
    assert "+11.0%" in told
    assert told.count("WORSE") == 1


# -- parts ---------------------------------------------------------------------------------------
def test_percentiles_are_values_that_occurred() -> None:
    values = [float(n) for n in range(1, 101)]
    assert [percentile(values, s) for s in (0.5, 0.9, 0.99, 1.0)] == [50, 90, 99, 100]
    assert percentile([7.0], 0.01) == 7.0


def test_a_run_without_answers_is_no_measurement() -> None:
    with pytest.raises(ValueError, match="nothing was answered"):
        measured("client", [], 1.0, 3, 0)
    assert measured("client", [0.002, 0.001], 0.5, 0, 2).per_second == 4.0


def test_every_key_is_used() -> None:
    assert {scattered(turn) for turn in range(KEYS)} == set(range(KEYS))
    assert len(key(7)) == len(zookeeper.path(7)) == 16
    assert len(VALUE) == 256


def test_the_longest_stall_is_found_even_at_the_end() -> None:
    watch = Watch(began_s=100.0)
    for now_s in (100.1, 100.2, 100.9, 101.0):
        watch.acknowledged(now_s - 0.05, now_s)
    assert watch.gap_ms == pytest.approx(700)
    assert watch.gap_at_s == pytest.approx(0.2)
    watch.ended(103.0)
    told = watch.record(3.0)
    assert told["longest_gap_ms"] == pytest.approx(2000)
    assert told["longest_gap_at_s"] == pytest.approx(1.0)
    assert [count for count, _ in watch.by_second()] == [3, 1]


# -- protocols -----------------------------------------------------------------------------------
def frame(kind: int, flags: int, stream: int, content: bytes) -> bytes:
    head = struct.pack(">I", len(content))[1:] + bytes([kind, flags])
    return head + struct.pack(">I", stream) + content


def test_a_call_counts_only_with_a_long_enough_message_however_the_bytes_arrive() -> None:
    calls = http2.Calls(Work("get", 1))
    assert [calls.request(n)[0] for n in range(3)] == [1, 3, 5]
    answer = (
        frame(0, 0, 1, bytes(200))
        + frame(0, 0, 1, bytes(100))
        + frame(1, 5, 1, b"")
        + frame(1, 5, 3, b"")  # an error: trailers alone
        + frame(3, 0, 5, bytes(4))  # the stream is reset
    )
    done = []
    for at in range(len(answer)):
        found, back = calls.answers(answer[at : at + 1])
        assert not back
        done += found
    assert done == [(1, True), (3, False), (5, False)]


def test_settings_and_pings_are_answered_and_a_goaway_ends_the_connection() -> None:
    calls = http2.Calls(Work("put", 1))
    _, back = calls.answers(frame(4, 0, 0, b"") + frame(6, 0, 0, b"12345678"))
    assert back == frame(4, 1, 0, b"") + frame(6, 1, 0, b"12345678")
    assert calls.answers(frame(6, 1, 0, b"12345678")) == ([], b"")
    with pytest.raises(http2.Ended):
        calls.answers(frame(7, 0, 0, bytes(8)))


def test_the_lengths_in_a_grpc_put_are_right() -> None:
    body = http2.message(Work("put", 1), 5)
    assert body[:5] == b"\0" + struct.pack(">I", len(body) - 5)
    assert body[5:7] == b"\x0a\x10"
    assert body[7:23] == key(5)
    assert body[23:26] == b"\x12\x80\x02"  # 256 as a varint
    assert body[26:] == VALUE
    assert http2.message(Work("get", 1, "serializable"), 5).endswith(b"\x38\x01")


def answer(request: int, error: int, body: bytes = b"") -> bytes:
    content = struct.pack(">iqi", request, 0, error) + body
    return struct.pack(">i", len(content)) + content


def test_a_get_of_zookeeper_counts_only_with_the_value_that_was_put() -> None:
    talk = zookeeper.SyncAndGet()
    talk.request(1)
    talk.request(2)
    right = struct.pack(">i", 256) + VALUE
    packed = answer(3, 0) + answer(2, 0, right) + answer(5, 0) + answer(4, 0, right[:-1] + b"!")
    done = []
    for at in range(0, len(packed), 7):
        done += talk.answers(packed[at : at + 7])[0]
    assert done == [(2, True), (4, False)]
    assert zookeeper.Put().answers(answer(2, -101))[0] == [(2, False)]
    with pytest.raises(Broken, match="refused a sync"):
        talk.answers(answer(7, -1))


def test_missing_tools_are_named_as_packages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "/nowhere")
    assert Etcd.absent() == ["etcd-server", "nghttp2-client"]
    assert not Etcd.can_run()
    assert not h2load.is_here()
    assert "default-jre-headless" in zookeeper.ZooKeeper.absent()
