"""The metrics page: names, types and numbers. Reading it asks no actor anything."""

from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from dkv.counters import Counters, Histogram
from dkv.messages.messages import Applied
from dkv_actors.gateway.request_stats import ROUTES
from dkv_actors.process.metrics import METRICS, MetricsCollector, MetricSources
from tests.support.gateway_harness import OK_RESPONSE, GatewayHarness, fake_actor_status


def sources(directory: Path, front: GatewayHarness | None = None) -> MetricSources:
    front = front or GatewayHarness()
    syncs = Histogram()
    for took_us in (0, 63, 64, 100, 2**24, 2**40):
        syncs.add(took_us)
    handshakes = Counters()
    handshakes.add("zap_peer_300", 2)
    consensus = {**fake_actor_status()["consensus"], "term": 7, "members": {}}
    return MetricSources(
        "n1",
        {"gateway": front.counters},
        {"gateway": front.gateway.status, "consensus": lambda: consensus},
        {"dkv_log_sync_seconds": lambda: syncs},
        front.gateway.stats,
        handshakes,
        lambda: {"n1.cert": 1_800_000_000},
        directory,
    )


def samples(text: bytes) -> dict[tuple[str, tuple[tuple[str, str], ...]], float]:
    return {
        (sample.name, tuple(sorted(sample.labels.items()))): sample.value
        for family in text_string_to_metric_families(text.decode())
        for sample in family.samples
    }


def test_a_duration_is_counted_in_the_bucket_of_its_length() -> None:
    histogram = Histogram()
    for took_us in (0, 1, 2, 3, 4, 1_023, 1_024):
        histogram.add(took_us)
    assert histogram.counts[:4] == [1, 1, 2, 1]
    assert (histogram.counts[10], histogram.counts[11]) == (1, 1)
    assert (histogram.total, histogram.sum_us) == (7, 2_057)


def test_buckets_are_cumulative_and_end_with_everything(tmp_path: Path) -> None:
    found = samples(MetricsCollector(sources(tmp_path)).text())
    bucket = {
        dict(labels)["le"]: value
        for (name, labels), value in found.items()
        if name == "dkv_log_sync_seconds_bucket"
    }
    assert bucket["6.4e-05"] == 2  # less than 64 us
    assert bucket["0.000128"] == 4
    assert (bucket["33.554432"], bucket["+Inf"]) == (5, 6)
    assert list(bucket.values()) == sorted(bucket.values())
    assert found["dkv_log_sync_seconds_count", ()] == 6


def test_every_sample_belongs_to_a_row_of_the_table(tmp_path: Path) -> None:
    (tmp_path / "log.db-wal").write_bytes(b"1234")
    families = list(
        text_string_to_metric_families(MetricsCollector(sources(tmp_path)).text().decode())
    )
    told = {f.name for f in families if not f.name.startswith("process_")}
    assert told == {m.name.removesuffix("_total") for m in METRICS}
    assert all(f.documentation for f in families)
    found = samples(MetricsCollector(sources(tmp_path)).text())
    assert found["dkv_storage_file_bytes", (("file", "log.db-wal"),)] == 4
    assert found["dkv_raft_term", ()] == 7


def test_names_follow_the_conventions() -> None:
    for meaning in METRICS:
        assert meaning.name.startswith("dkv_")
        assert (meaning.kind == "counter") == meaning.name.endswith("_total")
        assert meaning.kind != "histogram" or meaning.name.endswith("_seconds")
        assert meaning.help.endswith(".")


def test_requests_are_counted_by_op_and_outcome(tmp_path: Path) -> None:
    front = GatewayHarness()
    front.send(("put", b"k", b"secret-value"))
    number = front.take_actor_message().batch
    front.now_us += 5_000
    front.handle(Applied(number, (OK_RESPONSE,)))
    front.send(("put", b"k", bytes(2 * 1024 * 1024)))  # refused at admission
    front.send(("put", b"k", b"v"))
    front.wait(10_000_000)  # no answer comes before its deadline
    text = MetricsCollector(sources(tmp_path, front)).text()
    found = samples(text)
    requests = "dkv_gateway_requests_total"
    assert found[requests, (("op", "put"), ("outcome", "ok"))] == 1
    assert found[requests, (("op", "put"), ("outcome", "timeout"))] == 1
    assert found["dkv_refusals_total", (("reason", "too_large"),)] == 1
    assert found["dkv_gateway_request_seconds_count", (("kind", "write"),)] == 2
    assert found["dkv_gateway_request_seconds_sum", (("kind", "write"),)] > 0.005
    assert b"secret-value" not in text


@pytest.mark.parametrize("route", ROUTES)
def test_each_kind_of_request_has_its_durations(tmp_path: Path, route: str) -> None:
    found = samples(MetricsCollector(sources(tmp_path)).text())
    assert ("dkv_gateway_request_seconds_count", (("kind", route),)) in found
