"""The cluster name, node cards and plots, in a real browser."""

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

pytest.importorskip("aiohttp", reason="aiohttp is not installed")
pytest.importorskip("playwright", reason="playwright is not installed")

from playwright.sync_api import Browser, Locator, Page, expect

from dkv._host.clock import now_ms
from dkv._protocol.status import CertificateInfo
from dkv.client import NodeStatus
from dkv_services.admin.monitoring.rates import Sample, compute_rates
from dkv_services.dashboard.feed import Feed
from dkv_services.dashboard.model import ClusterModel, NodeModel
from dkv_services.dashboard.recent_log import EntryFilter
from tests.support.dashboard.browser import assert_no_console_errors, log_in, new_page, show_view
from tests.support.dashboard.process import Dashboard
from tests.support.processes.cluster import Cluster

pytestmark = pytest.mark.nightly

DAY_MS = 86_400_000


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    options = ["--initial-cluster-token=production"]
    with Cluster(tmp_path_factory.mktemp("overview"), 1, options=options) as cluster:
        cluster.start()
        cluster.wait_serving()
        yield cluster


@pytest.fixture(scope="module")
def dashboard(cluster: Cluster) -> Iterator[Dashboard]:
    with Dashboard(cluster, principal="reader") as dashboard:
        yield dashboard


@pytest.fixture
def page(browser: Browser) -> Iterator[Page]:
    with new_page(browser) as page, assert_no_console_errors(page, ignore=("net::ERR_",)):
        yield page


@pytest.fixture
def status(cluster: Cluster) -> NodeStatus:
    with cluster.client() as kv:
        return kv.status()


def field(page: Page, name: str) -> Locator:
    return page.locator(f".node dt:text-is('{name}') + dd")


def build_model(status: NodeStatus) -> ClusterModel:
    model = ClusterModel()
    node = NodeModel("n1:3000", "n1")
    model.nodes[node.address] = node
    node.update_from_status(status, compute_rates(None, Sample(0, status)), now_ms())
    model.mark_up(node, now_ms())
    return model


def show_model(page: Page, dashboard: Dashboard, model: ClusterModel) -> None:
    """Open the dashboard, but replace its event stream with a snapshot of `model`."""
    update = json.dumps(Feed(model, EntryFilter(), "").next_update(now_ms()))
    page.route("**/api/stream*", lambda route: route.fulfill(body=f"data: {update}\n\n"))
    page.goto(dashboard.link)


def test_reader_sees_cluster_name_and_node_details(
    page: Page, dashboard: Dashboard, cluster: Cluster, status: NodeStatus
) -> None:
    log_in(page, dashboard.link)
    expect(page.locator("#cluster-name")).to_have_text("production")
    expect(page).to_have_title("production · Cluster · dkv")
    expect(page.locator(".node header > *")).to_have_text(["n1", "Leader", "Healthy"])
    expect(field(page, "Address")).to_have_text(cluster.endpoints())
    expect(field(page, "Version")).to_have_text(status.consensus.version)
    expect(field(page, "Quota used")).to_have_text("0%")
    expect(field(page, "Free disk")).to_have_text(re.compile(r"^[\d.]+ [MGT]iB$"))
    expect(field(page, "Certificate expiry").locator(".has-warning")).to_contain_text("(9 days)")
    show_view(page, "#keys?key=k")
    expect(page).to_have_title("production · k · Keys · dkv")


def test_reader_dashboard_sends_no_denied_requests(
    page: Page, dashboard: Dashboard, cluster: Cluster
) -> None:
    log_in(page, dashboard.link)
    expect(page.locator("#limited")).to_be_visible()  # The notice that the log requires an admin.
    with cluster.client() as kv:
        assert kv.status().gateway.counters.get("denied", 0) == 0


def test_insecure_cluster_with_custom_name(page: Page, tmp_path: Path) -> None:
    with Cluster(tmp_path, 1, secure=False) as cluster:
        cluster.start()
        cluster.wait_serving()
        with Dashboard(cluster, "--cluster-name=<b>eu/staging") as dashboard:
            log_in(page, dashboard.link)
            expect(field(page, "Certificate expiry")).to_have_text("None (insecure mode)")
            expect(page.locator("#cluster-name")).to_have_text("<b>eu/staging")


def test_cluster_name_outlasts_outage(page: Page, dashboard: Dashboard, status: NodeStatus) -> None:
    model = build_model(status)
    model.mark_down(model.sorted_nodes[0], "connection refused", now_ms())
    show_model(page, dashboard, model)
    expect(page.locator(".node .health")).to_have_text("Unreachable")
    expect(page.locator("#cluster-name")).to_have_text("production")


@pytest.mark.parametrize(
    ("ca_days", "text", "style"),
    [(900, "(90 days)", ""), (0.5, "(<1 day)", "has-warning"), (-0.5, "Expired", "has-error")],
)
def test_expiry_covers_own_certificates_and_ca_but_not_peers(
    page: Page, dashboard: Dashboard, status: NodeStatus, ca_days: float, text: str, style: str
) -> None:
    days = {"node": 200, "server": 90.5, "member": 3, "client": 3, "ca": ca_days}
    assert days.keys() <= {certificate.kind for certificate in status.node.certificates}
    status.node.certificates = [
        CertificateInfo(kind, expires_at_ms=now_ms() + int(count * DAY_MS))
        for kind, count in days.items()
    ]
    show_model(page, dashboard, build_model(status))
    expiry = field(page, "Certificate expiry").locator("span")
    expect(expiry).to_contain_text(text)
    expect(expiry).to_have_js_property("className", style)


def test_isolated_latency_samples_are_drawn(page: Page, dashboard: Dashboard) -> None:
    model = ClusterModel()
    for second in range(301):
        if second in (100, 200, 201, 300):
            model.record_latency(1.5, 1)
        model.take_sample(second)
    show_model(page, dashboard, model)
    dots = page.locator("#plot-latency .dots.p50")
    expect(dots).to_have_attribute("d", "M100.0 85.0h0.01M300.0 85.0h0.01")
    expect(dots).to_have_css("stroke-linecap", "round")
