"""The names, types and values of the Prometheus metrics."""

from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from dkv._protocol.status import ConsensusStatus, NodeStatus, StateMachineStatus
from dkv_actors.core.counters import Counters, Histogram
from dkv_actors.core.messages.messages import Applied
from dkv_actors.gateway.request_stats import ROUTES
from dkv_actors.runtime.monitoring.metrics import METRICS, MetricsCollector, MetricSources
from tests.support.actors.gateway_harness import OK_RESPONSE, GatewayHarness


def build_sources(directory: Path, harness: GatewayHarness | None = None) -> MetricSources:
    harness = harness or GatewayHarness()
    fsync_durations = Histogram()
    for duration_us in (0, 63, 64, 100, 2**24, 2**40):
        fsync_durations.add(duration_us)
    handshakes = Counters()
    # This counts peer handshakes with status 300 of ZAP, ZeroMQ's authentication protocol.
    handshakes.add("zap_peer_300", 2)
    consensus = ConsensusStatus(role="leader", leader="n1", term=7)
    return MetricSources(
        "n1",
        lambda: NodeStatus(gateway=harness.gateway.status(), consensus=consensus),
        {"dkv_log_sync_seconds": lambda: fsync_durations},
        harness.gateway.stats,
        handshakes,
        lambda: {"n1.cert": 1_800_000_000},
        directory,
    )


def parse_samples(text: bytes) -> dict[tuple[str, tuple[tuple[str, str], ...]], float]:
    return {
        (sample.name, tuple(sorted(sample.labels.items()))): sample.value
        for family in text_string_to_metric_families(text.decode())
        for sample in family.samples
    }


def test_histogram_buckets_are_powers_of_two() -> None:
    histogram = Histogram()
    for duration_us in (0, 1, 2, 3, 4, 1_023, 1_024):
        histogram.add(duration_us)
    assert histogram.counts[:4] == [1, 1, 2, 1]
    assert (histogram.counts[10], histogram.counts[11]) == (1, 1)
    assert (histogram.total, histogram.sum_us) == (7, 2_057)


def test_exported_buckets_are_cumulative(tmp_path: Path) -> None:
    samples = parse_samples(MetricsCollector(build_sources(tmp_path)).text())
    buckets = {
        dict(labels)["le"]: value
        for (name, labels), value in samples.items()
        if name == "dkv_log_sync_seconds_bucket"
    }
    assert buckets["6.4e-05"] == 2  # Two durations are below 64 us.
    assert buckets["0.000128"] == 4
    assert (buckets["33.554432"], buckets["+Inf"]) == (5, 6)
    assert list(buckets.values()) == sorted(buckets.values())
    assert samples["dkv_log_sync_seconds_count", ()] == 6


def test_exported_metrics_match_declarations(tmp_path: Path) -> None:
    (tmp_path / "log.db-wal").write_bytes(b"1234")
    families = list(
        text_string_to_metric_families(MetricsCollector(build_sources(tmp_path)).text().decode())
    )
    exported_names = {f.name for f in families if not f.name.startswith("process_")}
    assert exported_names == {m.name.removesuffix("_total") for m in METRICS}
    assert all(f.documentation for f in families)
    samples = parse_samples(MetricsCollector(build_sources(tmp_path)).text())
    assert samples["dkv_storage_file_bytes", (("file", "log.db-wal"),)] == 4
    assert samples["dkv_raft_term", ()] == 7


def test_names_follow_the_conventions() -> None:
    for metric in METRICS:
        assert metric.name.startswith("dkv_")
        assert (metric.kind == "counter") == metric.name.endswith("_total")
        assert metric.kind != "histogram" or metric.name.endswith("_seconds")
        assert metric.help.endswith(".")


def test_requests_are_counted_by_op_and_outcome(tmp_path: Path) -> None:
    harness = GatewayHarness()
    harness.send(("put", b"k", b"secret-value"))
    batch_id = harness.take_actor_message().batch
    harness.now_us += 5_000
    harness.handle(Applied(batch_id, (OK_RESPONSE,)))
    harness.send(("put", b"k", bytes(2 * 1024 * 1024)))  # Rejected as too large.
    harness.send(("put", b"k", b"v"))
    harness.wait(10_000_000)  # The last put times out.
    text = MetricsCollector(build_sources(tmp_path, harness)).text()
    samples = parse_samples(text)
    requests = "dkv_gateway_requests_total"
    assert samples[requests, (("op", "put"), ("outcome", "ok"))] == 1
    assert samples[requests, (("op", "put"), ("outcome", "timeout"))] == 1
    assert samples["dkv_rejections_total", (("reason", "too_large"),)] == 1
    assert samples["dkv_gateway_request_seconds_count", (("kind", "write"),)] == 2
    assert samples["dkv_gateway_request_seconds_sum", (("kind", "write"),)] > 0.005
    assert b"secret-value" not in text


# A route is a kind of request, such as "write", and is exported as the label "kind".
@pytest.mark.parametrize("route", ROUTES)
def test_each_request_kind_has_latency_histogram(tmp_path: Path, route: str) -> None:
    samples = parse_samples(MetricsCollector(build_sources(tmp_path)).text())
    assert ("dkv_gateway_request_seconds_count", (("kind", route),)) in samples


@pytest.mark.parametrize(
    ("owned", "ownerless", "has_shared_user", "usage"),
    [
        (50_000, 0, False, 1),
        (0, 50_000, False, 0.5),
        (0, 50_000, True, 1),
        (10_000, 60_000, False, 0.8),
    ],
)
def test_lease_usage_is_that_of_the_fullest_share(
    tmp_path: Path, owned: int, ownerless: int, has_shared_user: bool, usage: float
) -> None:
    status = StateMachineStatus(
        leases=owned + ownerless, leases_of_largest_owner=owned, leases_without_owner=ownerless
    )
    sources = build_sources(tmp_path)._replace(
        status=lambda: NodeStatus(state_machine=status), has_shared_user=has_shared_user
    )
    assert (
        parse_samples(MetricsCollector(sources).text())["dkv_state_lease_usage_ratio", ()] == usage
    )
