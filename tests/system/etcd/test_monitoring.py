"""etcd's metrics, alerts and probes, on the etcd port and at --metrics-address."""

import os
import re
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest

from dkv.etcd.errors import EtcdError
from dkv.etcd.proto.etcd_pb2 import HealthCheckResponse
from dkv.limits import MIB
from tests.support.etcd.clients import GrpcClient, JsonClient
from tests.support.etcd.secured import CertFiles, SecuredEtcdCluster
from tests.support.platforms import IS_LINUX
from tests.support.processes.ports import free_ports
from tests.support.prometheus import Prometheus
from tests.support.waiting import wait_until

RULES = Path(__file__).with_name("etcd_alerts.yml")


class MonitoredCluster(SecuredEtcdCluster):
    """A secured cluster with metrics ports, and a scraper's certificate that has no user."""

    def __init__(self, directory: Path, size: int, *options: str) -> None:
        super().__init__(directory, size, *options)
        addresses = [f"127.0.0.1:{port}" for port in free_ports(size)]
        self.metrics_addresses = dict(zip(self.names, addresses, strict=True))
        self.scraper = CertFiles(*self.other.issue("*.monitoring.example"))

    def flags(self, name: str, **changes: str) -> list[str]:
        return super().flags(name, metrics_address=self.metrics_addresses[name], **changes)

    def get_both(self, path: str) -> list[tuple[int, Any]]:
        """Return the responses of n1's etcd port and of its metrics port."""
        with self.tls_json(self.scraper) as etcd, JsonClient(self.metrics_addresses["n1"]) as plain:
            return [client(path, method="GET") for client in (etcd, plain)]

    def wait_health(self, query: str, reason: str = "") -> None:
        unhealthy = (503, {"health": "false", "reason": reason})
        expected = unhealthy if reason else (200, {"health": "true"})
        wait_until(lambda: self.get_both(f"/health?{query}") == 2 * [expected], str(expected))

    def scrape_jobs(self) -> list[dict[str, Any]]:
        tls = {"ca_file": self.ca, "cert_file": self.scraper.cert, "key_file": self.scraper.key}
        etcd_targets = [{"targets": [self.address(name) for name in self.names]}]
        metrics_targets = [{"targets": list(self.metrics_addresses.values())}]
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
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MonitoredCluster]:
    cluster = MonitoredCluster(tmp_path_factory.mktemp("monitored"), 1, "--etcd-version=3.6.7")
    with cluster:
        cluster.serve()
        yield cluster


def test_metrics_need_a_certificate_that_is_not_revoked(node: MonitoredCluster) -> None:
    with node.tls_json() as anonymous, node.tls_json(node.certify("scraper")) as scraper:
        assert anonymous("/metrics", method="GET")[0] == 403
        status, text = scraper("/metrics", method="GET")
        assert status == 200
        assert "keys_total" not in text
        node.ctl(f"certs revoke scraper --dir {node.certs}")
        wait_until(lambda: scraper("/metrics", method="GET")[0] == 403, "the scraper is denied")


def test_both_ports_count_calls_by_status(node: MonitoredCluster) -> None:
    with node.tls_grpc() as etcd:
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
        lambda: all(expected <= set(text.splitlines()) for _, text in node.get_both("/metrics")),
        "both ports report the calls",
    )
    for _, text in node.get_both("/metrics"):
        assert "invented" not in text
        assert "etcd_server_quota_backend_bytes" not in text
        assert "process_resident_memory_bytes" in text or not IS_LINUX
    assert "grpc.health" not in node.read_log("n1")


def test_configured_version_is_reported_everywhere(node: MonitoredCluster) -> None:
    assert node.get_both("/version")[0] == (200, {"etcdserver": "3.6.7", "etcdcluster": "3.6.0"})
    assert all('server_version="3.6.7"' in text for _, text in node.get_both("/metrics"))
    node.ctl("access user app --role reader")
    with node.tls_grpc(node.certify("app")) as etcd:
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


@pytest.mark.etcd_long
def test_standard_alerts_fire_only_on_faults(tmp_path: Path) -> None:
    cluster = MonitoredCluster(tmp_path / "cluster", 3, "--quota=8MiB")
    with cluster:
        cluster.serve()
        cluster.ctl("access user app --role writer")
        prometheus = Prometheus(tmp_path / "prometheus", cluster.scrape_jobs(), [RULES])
        with closing(prometheus), cluster.tls_grpc(cluster.certify("app")) as etcd:
            wait_for_silence(prometheus, etcd)
            cluster.wait_health("")

            fill_quota(prometheus, etcd)
            cluster.wait_health("serializable=true", "ALARM NOSPACE")
            cluster.wait_health("exclude=NOSPACE")

            cluster.kill("n3")
            wait_until(lambda: is_firing(prometheus, "etcdMembersDown"), "a member is down")

            cluster.kill("n2")
            wait_until(lambda: is_firing(prometheus, "etcdNoLeader"), "there is no leader")
            wait_until(lambda: is_firing(prometheus, "etcdInsufficientMembers"), "no quorum")
            cluster.wait_health("exclude=NOSPACE", "RAFT NO LEADER")
            cluster.wait_health("exclude=NOSPACE&serializable=true")
            assert cluster.get_both("/readyz?exclude=linearizable_read") == 2 * [(200, "ok\n")]
            assert etcd("Health.Check")["status"] == HealthCheckResponse.SERVING
