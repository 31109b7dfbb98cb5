"""etcd's metrics, alerts and probes, on the etcd port and at --metrics-address."""

import os
import re
from collections.abc import Iterator
from contextlib import closing, suppress
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from dkv._limits import MIB
from dkv_services.etcd.errors import EtcdError
from dkv_services.etcd.proto.etcd_pb2 import HealthCheckResponse
from tests.support.etcd.clients import GrpcClient, JsonClient
from tests.support.etcd.ports import CertFiles
from tests.support.external.prometheus import Prometheus
from tests.support.host.platforms import IS_LINUX
from tests.support.processes.cluster import Cluster
from tests.support.waiting import wait_until
from tests.system.etcd.etcdctl import Etcdctl

RULES = Path(__file__).with_name("etcd_alerts.yml")


@cache
def scraper_files(cluster: Cluster) -> CertFiles:
    """Return a scraper's certificate, which has no user."""
    return CertFiles(*cluster.etcd.other.issue("*.monitoring.example"))


def metrics_address(cluster: Cluster, name: str) -> str:
    return f"127.0.0.1:{cluster.nodes[name].metrics_port}"


def get_both(cluster: Cluster, path: str) -> list[tuple[int, Any]]:
    """Return the responses of n1's etcd port and of its metrics port."""
    with (
        cluster.etcd.tls_json(scraper_files(cluster)) as etcd,
        JsonClient(metrics_address(cluster, "n1")) as plain,
    ):
        return [client(path, method="GET") for client in (etcd, plain)]


def wait_health(cluster: Cluster, query: str, reason: str = "") -> None:
    unhealthy = (503, {"health": "false", "reason": reason})
    expected = unhealthy if reason else (200, {"health": "true"})
    wait_until(lambda: get_both(cluster, f"/health?{query}") == 2 * [expected], str(expected))


def scrape_jobs(cluster: Cluster) -> list[dict[str, Any]]:
    cert, key = scraper_files(cluster)
    tls = {"ca_file": cluster.etcd.ca, "cert_file": cert, "key_file": key}
    etcd_targets = [{"targets": [cluster.etcd.address(name) for name in cluster.names]}]
    metrics_targets = [{"targets": [metrics_address(cluster, name) for name in cluster.names]}]
    return [
        {
            "job_name": "etcd",
            "static_configs": etcd_targets,
            "scheme": "https",
            "tls_config": tls,
        },
        {"job_name": "etcd-metrics", "static_configs": metrics_targets},
    ]


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    cluster = Cluster(
        tmp_path_factory.mktemp("monitored"),
        1,
        metrics=True,
        etcd="https",
        options=["--etcd-version=3.6.7"],
    )
    with cluster:
        cluster.serve()
        yield cluster


def test_metrics_need_no_credentials(node: Cluster) -> None:
    with node.etcd.tls_json() as anonymous:
        status, text = anonymous("/metrics", method="GET")
    assert status == 200
    assert "keys_total" not in text


def test_etcdctl_checks_health_with_the_certificate_of_a_server(node: Cluster) -> None:
    cert, key = node.etcd.other.issue("n1")
    options = f"--cacert={node.etcd.ca}", f"--cert={cert}", f"--key={key}"
    Etcdctl(node.etcd.address(), *options)("endpoint health")


def test_both_ports_count_calls_by_status(node: Cluster) -> None:
    with node.etcd.tls_grpc() as etcd:
        for _ in range(3):
            etcd("Health.Check")
        with pytest.raises(EtcdError, match="unknown service"):
            etcd("Health.Check", service="invented")
        with etcd.stream("Health.Watch", service="invented") as stream:
            assert next(stream)["status"] == HealthCheckResponse.SERVICE_UNKNOWN
        assert etcd.channel.unary_unary("/invented.Service/Call").future(b"").exception()
    check = 'grpc_method="Check",grpc_service="grpc.health.v1.Health",grpc_type="unary"'
    watch = 'grpc_method="Watch",grpc_service="grpc.health.v1.Health",grpc_type="server_stream"'
    expected = {
        f"grpc_server_started_total{{{check}}} 4.0",
        f"grpc_server_handling_seconds_count{{{check}}} 4.0",
        f'grpc_server_handled_total{{grpc_code="OK",{check}}} 3.0',
        f'grpc_server_handled_total{{grpc_code="NotFound",{check}}} 1.0',
        f'grpc_server_handled_total{{grpc_code="Canceled",{watch}}} 1.0',
        "etcd_server_leader_changes_seen_total 1.0",
        "etcd_server_is_learner 0.0",
    }
    wait_until(
        lambda: all(expected <= set(text.splitlines()) for _, text in get_both(node, "/metrics")),
        "both ports report the calls",
    )
    for _, text in get_both(node, "/metrics"):
        assert "invented" not in text
        assert "etcd_server_quota_backend_bytes" in text
        assert "process_resident_memory_bytes" in text or not IS_LINUX
    assert "grpc.health" not in node.read_log("n1")


def test_configured_version_is_reported_everywhere(node: Cluster) -> None:
    assert get_both(node, "/version")[0] == (200, {"etcdserver": "3.6.7", "etcdcluster": "3.6.0"})
    assert all('server_version="3.6.7"' in text for _, text in get_both(node, "/metrics"))
    node.ctl("access user add app --role reader")
    with node.etcd.tls_grpc(node.etcd.certify("app")) as etcd:
        assert etcd("Maintenance.Status")["version"] == "3.6.7"


def is_firing(prometheus: Prometheus, alert: str) -> bool:
    """Return whether an alert fires for both scrape jobs."""
    alerts = f'ALERTS{{alertname="{alert}", alertstate="firing"}}'
    return prometheus.has_data(f"count(count by (job) ({alerts})) == 2")


def wait_for_silence(prometheus: Prometheus, etcd: GrpcClient) -> None:
    """Wait until the rules have their inputs, and no alert has even been pending for a while."""
    names = set(re.findall(r"\b(?:etcd_(?!network)|grpc_server_)\w+", RULES.read_text()))
    for name in names:
        query = f"count(count by (job) (count_over_time({name}[1m]) > 3)) == 2"
        wait_until(
            lambda query=query: etcd("KV.Put", key=b"k") and prometheus.has_data(query),
            f"both jobs have scraped {name}",
            interval_s=0.2,
        )
    # On an overloaded machine, the latency alerts are right to fire until the writes are past.
    silence = "absent_over_time(ALERTS[3s]) and sum(etcd_server_has_leader) == 6"
    wait_until(lambda: prometheus.has_data(silence), "there are no alerts", interval_s=0.2)


def fill_quota(prometheus: Prometheus, etcd: GrpcClient) -> None:
    def put_and_check() -> bool:
        with suppress(EtcdError):
            etcd("KV.Put", key=os.urandom(8), value=os.urandom(MIB // 2))
        alerts = ("etcdDatabaseQuotaLowSpace", "etcdHighNumberOfFailedGRPCRequests")
        return all(is_firing(prometheus, alert) for alert in alerts)

    wait_until(put_and_check, "the quota alerts fire", interval_s=0.1)


@pytest.mark.nightly
def test_standard_alerts_fire_only_on_faults(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path / "cluster", 3, metrics=True, etcd="https", options=["--quota=8MiB"])
    with cluster:
        cluster.serve()
        cluster.ctl("access user add app --role writer")
        prometheus = Prometheus(tmp_path / "prometheus", scrape_jobs(cluster), [RULES])
        with closing(prometheus), cluster.etcd.tls_grpc(cluster.etcd.certify("app")) as etcd:
            wait_for_silence(prometheus, etcd)
            wait_health(cluster, "")

            fill_quota(prometheus, etcd)
            wait_health(cluster, "serializable=true", "ALARM NOSPACE")
            wait_health(cluster, "exclude=NOSPACE")

            cluster.kill("n3")
            wait_until(lambda: is_firing(prometheus, "etcdMembersDown"), "a member is down")

            cluster.kill("n2")
            wait_until(lambda: is_firing(prometheus, "etcdNoLeader"), "there is no leader")
            wait_until(lambda: is_firing(prometheus, "etcdInsufficientMembers"), "no quorum")
            wait_health(cluster, "exclude=NOSPACE", "RAFT NO LEADER")
            wait_health(cluster, "exclude=NOSPACE&serializable=true")
            assert get_both(cluster, "/readyz?exclude=linearizable_read") == 2 * [(200, "ok\n")]
            assert etcd("Health.Check")["status"] == HealthCheckResponse.SERVING
