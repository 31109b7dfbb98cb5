"""One bad record cannot blank a view of the dashboard, or crash `dkvctl`."""

import subprocess
import sys
from collections.abc import Iterator

import pytest

pytest.importorskip("aiohttp", reason="aiohttp is not installed")
pytest.importorskip("playwright", reason="playwright is not installed")

from playwright.sync_api import Browser, Page, Route, expect

from dkv import RawPrefix
from dkv._limits import INT_MAX, MAX_LEASE_ID, MAX_LEASE_TTL_MS
from dkv._protocol import ops
from dkv.client import Client
from tests.support.dashboard.browser import assert_no_console_errors, log_in, new_page, show_view
from tests.support.dashboard.process import Dashboard
from tests.support.processes.cluster import Cluster

pytestmark = pytest.mark.nightly

LOCK_SUFFIX = b"/%x" % MAX_LEASE_ID
EXTREME_VALUES = {
    "nested": b"[" * 700_000 + b"]" * 700_000,
    "escapes": b'["' + b"\\n" * 700_000 + b'"]',
    "numbers": b'[1e999, 18446744073709551616, "\\ud800"]',
    "surrogate": b"\xed\xa0\x80",
}


@pytest.fixture(scope="module")
def node_count() -> int:
    return 3


@pytest.fixture(scope="module")
def kv(cluster: Cluster) -> Iterator[Client]:
    """Fills the cluster with the most extreme records that it accepts, and some ordinary ones."""
    with cluster.client() as kv:
        kv.access.revoke("forever", serial=INT_MAX - 1, until=INT_MAX)
        kv.access.revoke("laptop", serial=10**12, until=INT_MAX)
        kv.access.role_grant("@constructor", b"\xff", b"\xff" * 4_097)
        kv.access.grant("web", read=[RawPrefix("good")])
        kv.execute(ops.LeaseGrant(MAX_LEASE_ID, MAX_LEASE_TTL_MS))
        for name in (b"\xff\0", b"\xff" * (4_096 - len(LOCK_SUFFIX))):
            kv.execute(ops.Put(name + LOCK_SUFFIX, b"\xed\xa0\x80", lease=MAX_LEASE_ID))
        for key, value in EXTREME_VALUES.items():
            kv.put(key, value)
        kv.add("counter", -INT_MAX - 1)
        kv.put("good", "first")
        kv.put("good", "second")
        with kv.lock("report", ttl=600):
            yield kv


@pytest.fixture(scope="module")
def dashboard(cluster: Cluster, kv: Client) -> Iterator[Dashboard]:
    with Dashboard(cluster) as dashboard:
        yield dashboard
        assert "Traceback" not in dashboard.output


@pytest.fixture
def page(browser: Browser) -> Iterator[Page]:
    with new_page(browser) as page:
        yield page
        # A route's handler that outlives its page would raise its error in the next test.
        page.unroute_all(behavior="wait")


def corrupt_updates(page: Page, statement: str) -> None:
    """Run a JavaScript statement on each `update` from the server, before the page sees it."""
    page.add_init_script(
        f"""const parse = JSON.parse
        JSON.parse = text => {{
          const update = parse(text)
          if (update.now) {{ {statement} }}
          return update
        }}"""
    )


def test_extreme_records_are_displayed(page: Page, dashboard: Dashboard) -> None:
    with assert_no_console_errors(page):
        log_in(page, dashboard.link)
        for fragment, selector, text in (
            ("#access", "#revoked", "certificates issued up to a date beyond the year 9999"),
            ("#access", "#revoked", "2001"),
            ("#access", "#roles", "\\xff" * 4),
            ("#leases", "#leases", f"{MAX_LEASE_ID:x}"),
            ("#leases", "#locks", "\\xff\\x00"),
            ("#leases", "#locks", "\\xff" * 4),
            ("#cluster?all=1", "#rows", "counter"),
            ("#keys?key=nested", "#key-value", "["),
            ("#keys?key=escapes", "#key-value", "\\n\\n"),
            ("#keys?key=numbers", "#key-value", "18446744073709551616"),
            ("#keys?key=surrogate", "#key-value", "ed a0 80"),
        ):
            show_view(page, fragment)
            expect(page.locator(selector)).to_contain_text(text)
            assert "Cannot display" not in page.inner_text("main")


@pytest.mark.parametrize("output", ["table", "json"])
def test_dkvctl_prints_extreme_records(cluster: Cluster, kv: Client, output: str) -> None:
    options = [f"--{name}={path}" for name, path in cluster.client_options("admin").items()]
    options += [f"--endpoint={cluster.endpoints()[0]}", f"--output={output}", "--timeout=60s"]
    for command in ("access list", "lease list", "list", "history surrogate", "status", "df"):
        result = subprocess.run(
            [sys.executable, "-m", "dkv_cli.ctl.main", *options, *command.split()],
            capture_output=True,
            check=False,
        )
        assert (result.returncode, bool(result.stdout)) == (0, True), result.stderr


@pytest.mark.parametrize(
    ("fragment", "selector", "statement", "neighbour"),
    [
        ("#access", "#users", "update.access?.users?.unshift({ name: 'bad' })", "web"),
        ("#access", "#roles", "update.access?.roles?.unshift({ name: 'bad', range: 1 })", "@web"),
        ("#access", "#revoked", "update.access?.revoked?.unshift({ name: { bad: 1 } })", "laptop"),
        ("#leases", "#locks", "update.leases?.locks?.unshift({ name: 'bad' })", "report"),
        ("#leases", "#leases", "update.leases?.rows?.unshift({ owner: 'bad' })", "report/"),
        ("#keys?key=good", "#tree-rows", "update.tree?.rows?.unshift(['bad%', 1])", "counter"),
        ("#cluster", "#nodes", "if (update.nodes) update.nodes[0].role = { bad: 1 }", "n3"),
        (
            "#cluster",
            "#rows",
            "for (const r of update.rows ?? []) if (r[4] == 'good') r[4] = { base64: 'bad%' }",
            "counter",
        ),
    ],
    ids=["user", "role", "revocation", "lock", "lease", "key", "node", "log"],
)
def test_bad_record_is_shown_raw_next_to_its_neighbours(
    page: Page, dashboard: Dashboard, fragment: str, selector: str, statement: str, neighbour: str
) -> None:
    corrupt_updates(page, statement)
    with assert_no_console_errors(page):
        log_in(page, dashboard.link)
        show_view(page, fragment)
        for text in ("Cannot display", "bad", neighbour):
            expect(page.locator(selector)).to_contain_text(text, use_inner_text=True)


def test_bad_version_leaves_the_rest_of_the_key_panel(page: Page, dashboard: Dashboard) -> None:
    def corrupt_history(route: Route) -> None:
        history = route.fetch().json()
        history["versions"][0]["value"] = "bad%"
        route.fulfill(json=history)

    def corrupt_details(route: Route) -> None:
        route.fulfill(json=route.fetch().json() | {"timestamp_ms": -INT_MAX})

    page.route("**/api/history?*", corrupt_history)
    page.route("**/api/key?*", corrupt_details)
    log_in(page, dashboard.link)
    show_view(page, "#keys?key=good")
    expect(page.locator("#key-details")).to_contain_text("Cannot display")
    expect(page.locator("#key-versions .bad-record")).to_contain_text("bad%")
    expect(page.locator("#key-versions code")).to_have_text("first")
    expect(page.locator("#key-value")).to_have_text("second")


def test_failed_part_is_reported_while_the_others_render(
    page: Page, dashboard: Dashboard, kv: Client
) -> None:
    corrupt_updates(page, "if (update.access && !window.isRepaired) update.access.users = 1")
    log_in(page, dashboard.link)
    banner = page.locator("#render-error:visible")
    expect(banner).to_contain_text("Cannot display the access rules (TypeError")
    show_view(page, "#keys")
    expect(page.locator("#tree-rows")).to_contain_text("good")
    page.evaluate("window.isRepaired = true")
    kv.access.user_add("another")
    expect(banner).to_have_count(0)
