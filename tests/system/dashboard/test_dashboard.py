"""The dashboard's Cluster, Leases and Access views, in a real browser with three nodes.

"#limited" is the notice that the dashboard is not an admin.
"""

import json
import re
import signal
from base64 import b64encode
from collections.abc import Iterator
from contextlib import ExitStack
from datetime import datetime

import pytest

pytest.importorskip("aiohttp", reason="aiohttp is not installed")
pytest.importorskip("playwright", reason="playwright is not installed")
pytest.importorskip("axe_core_python", reason="axe-core-python is not installed")

from playwright.sync_api import Browser, Locator, Page, expect

from dkv import RawPrefix
from tests.support.dashboard.accessibility import find_violations
from tests.support.dashboard.browser import (
    assert_no_console_errors,
    expect_healthy,
    log_in,
    new_page,
    show_view,
)
from tests.support.dashboard.process import Dashboard
from tests.support.processes.cluster import Cluster, issue
from tests.support.waiting import wait_until

pytestmark = pytest.mark.nightly

LOG_ROWS = "#row-container .row:not([hidden])"


@pytest.fixture(scope="module")
def node_count() -> int:
    return 3


@pytest.fixture(scope="module")
def dashboard(cluster: Cluster) -> Iterator[Dashboard]:
    with Dashboard(cluster) as dashboard:
        yield dashboard


@pytest.fixture
def page(browser: Browser, dashboard: Dashboard) -> Iterator[Page]:
    with new_page(browser) as page, assert_no_console_errors(page):
        log_in(page, dashboard.link)
        yield page


def put(cluster: Cluster, key: str | bytes, value: str = "v", principal: str = "admin") -> None:
    with cluster.client(principal=principal) as kv:
        kv.put(key, value)


def log_row(page: Page, text: str) -> Locator:
    """Locate a log row that has a cell with exactly this text."""
    return page.locator(LOG_ROWS).filter(has=page.get_by_text(text, exact=True)).first


# The log


def test_log_row_shows_local_time_of_write(page: Page, cluster: Cluster) -> None:
    with cluster.client() as kv:
        kv.put("timed", "v")
        seconds, milliseconds = divmod(kv.get("timed").timestamp_ms, 1_000)
    expected = f"{datetime.fromtimestamp(seconds):%H:%M:%S}.{milliseconds:03}"
    expect(log_row(page, "timed").locator(".time")).to_have_text(expected)


def test_log_filters_by_key_prefix_and_author(page: Page, cluster: Cluster) -> None:
    keys = page.locator(f"{LOG_ROWS} .key")
    put(cluster, "red/1")
    put(cluster, "blue/1")
    put(cluster, "red/2", principal="writer")
    expect(log_row(page, "red/2")).to_be_visible()
    page.locator("#filter [name=prefix]").fill("red/")
    expect(keys).to_have_text(["red/2", "red/1"])
    page.locator("#filter [name=author]").fill("writer")
    expect(keys).to_have_text(["red/2"])
    put(cluster, "red/3", principal="writer")
    expect(keys).to_have_text(["red/3", "red/2"])
    page.locator("#filter [name=author]").fill("writer2")
    expect(page.locator("#log-status")).to_have_text("No entries match the filter.")


def test_paused_log_counts_new_entries_without_showing_them(page: Page, cluster: Cluster) -> None:
    put(cluster, "paused/1")
    expect(log_row(page, "paused/1")).to_be_visible()
    page.locator("#pause").click()
    put(cluster, "paused/2")
    expect(page.locator("#log-status")).to_contain_text(re.compile(r"\d new row"))
    expect(log_row(page, "paused/2")).to_be_hidden()
    page.locator("#pause").click()
    expect(log_row(page, "paused/2")).to_be_visible()


def test_scrolling_down_pauses_and_loads_older_entries(page: Page, cluster: Cluster) -> None:
    def scroll_until_visible(target: Locator, step_px: int) -> None:
        def scroll() -> bool:
            page.locator("#rows").evaluate(
                """(rows, step) => {
                  rows.scrollTop += step
                  return new Promise(requestAnimationFrame)
                }""",
                step_px,
            )
            return target.is_visible()

        wait_until(scroll, f"{target} to appear", timeout_s=60)

    # The puts of a pipeline may be applied in any order, so write the two ends separately.
    put(cluster, "many/first")
    with cluster.client() as kv, kv.pipeline() as pipeline:
        for i in range(2_500):
            pipeline.put(f"many/{i}", "v")
    put(cluster, "many/last")
    expect(log_row(page, "many/last")).to_be_visible()
    page.reload()
    expect(log_row(page, "many/last")).to_be_visible()
    scroll_until_visible(page.get_by_text("no older entries"), 1_000_000)
    expect(page.locator("#pause")).to_have_text("Resume")
    assert int(page.locator("#log .table").get_attribute("aria-rowcount")) > 2_502
    # Scroll back up past the rows that earlier tests wrote.
    scroll_until_visible(log_row(page, "many/first"), -100)
    assert page.locator(LOG_ROWS).count() < 80


def test_all_operations_switch_reveals_commands_without_keys(page: Page, cluster: Cluster) -> None:
    switch = page.get_by_label("All operations")
    session_row = log_row(page, "close session")
    put(cluster, "switched/1")
    put(cluster, "switched/2")
    expect(log_row(page, "switched/2")).to_be_visible()
    expect(session_row).to_be_hidden()
    switch.check()
    expect(session_row).to_be_visible()
    page.reload()
    expect(session_row).to_be_visible()
    expect(switch).to_be_checked()


def test_entry_dialog_links_to_key_that_is_read_only_by_default(
    page: Page, cluster: Cluster
) -> None:
    put(cluster, b"<img src=x onerror=alert(1)>\xff", "the value")
    log_row(page, "<img src=x onerror=alert(1)>\\xff").click()
    expect(page.locator("#entry-nodes [scope=row]")).to_have_count(3)
    page.locator("#entry a").click()
    expect(page.locator("#key-value")).to_contain_text("the value")
    expect(page.locator("#key button:visible")).to_have_count(0)
    expect(page.locator("#entry")).to_be_hidden()


def test_entry_dialog_adds_timing_of_slow_follower(page: Page, cluster: Cluster) -> None:
    leader = cluster.leader()
    follower = next(process for name, process in cluster.processes.items() if name != leader)
    follower.send_signal(signal.SIGSTOP)
    try:
        put(cluster, "delayed")
        log_row(page, "delayed").click()
        expect(page.locator("#entry-nodes table")).to_be_visible()
    finally:
        follower.send_signal(signal.SIGCONT)
    expect(page.locator("#entry-nodes [scope=row]")).to_have_count(3)


# Leases and access control


def test_lock_is_shown_with_holder_and_waiter(page: Page, cluster: Cluster) -> None:
    name = "<i>" + "long" * 100
    cells = page.locator("#locks td")
    held_for = re.compile(r"^\d+ (s|min)$")
    show_view(page, "#leases")
    with (
        cluster.client() as kv,
        cluster.client(principal="writer") as waiter,
        waiter.lease(600) as lease,
    ):
        with kv.election(name, ttl=600).lead("the address") as permit:
            waiter_token = waiter.put(f"{name}/{lease.id:x}", "", lease=lease).mod_revision
            expect(cells).to_have_text(
                [name, "admin the address", held_for, f"{permit.token:,}", "writer"]
            )
            expect(page.locator("#leases")).to_contain_text(f"{lease.id:x}writer")
            page.locator("#locks a").first.click()
            expect(page.locator("#key-value")).to_contain_text("the address")
        expect(cells).to_have_text([name, "writer", held_for, f"{waiter_token:,}", "\N{EN DASH}"])
    expect(page.locator("#leases-status")).to_have_text("0 total")


def test_election_shows_escaped_and_truncated_values(page: Page, cluster: Cluster) -> None:
    previews = {
        b"host-1": "host-1",
        "<img src=x onerror=alert(1)>\u202e\n".encode(): "<img src=x onerror=alert(1)>\\u{202e}\\n",
        b"\xff\0": "binary, 2 B",
        "€".encode() * 400_000: "€" * 100 + "…",
    }
    contenders = page.locator("#locks .contender")
    show_view(page, "#leases")
    with cluster.client() as kv, ExitStack() as stack:
        for value in previews:
            lease = stack.enter_context(kv.lease(600))
            kv.put(f"scheduler/{lease.id:x}", value, lease=lease)
        expect(contenders).to_have_text([f"admin {text}" for text in previews.values()])
        expect(page.locator("main img")).to_have_count(0)
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
        assert find_violations(page) == []
        kv.put(f"scheduler/{lease.id:x}", "host-4", lease=lease)
        expect(contenders.last).to_have_text("admin host-4")


def test_roles_and_revocations_update_live_and_are_escaped(page: Page, cluster: Cluster) -> None:
    malicious_prefix = "<img src=x onerror=alert(1)>\u202e\n"
    escaped_prefix = "<img src=x onerror=alert(1)>\\u{202e}\\n*"
    role_cells = page.locator("#roles td")
    show_view(page, "#cluster?all=1")
    with cluster.client() as kv:
        kv.access.grant("app", read=[malicious_prefix], write=["k" * 1_000, RawPrefix(b"\xff")])
        kv.access.revoke("attacker", serial=1_700_000_000_000, until=2**40, public_key=b"k" * 32)
        expect(role_cells).to_contain_text(
            ["app", "read", "onerror=alert(1)>\\u202e\\n", "admin, "]
        )
        expect(page.locator("#roles tr", has_text="\\xff").locator("td")).to_contain_text(
            ["app", "write", "\\xff", "admin, "]
        )
        expect(page.locator("#revoked td")).to_contain_text(
            ["attacker", re.compile("certificates .* 2023.*, and one public key"), "admin, "]
        )
        expect(page.locator("#users td")).to_contain_text(["app", "@app", "admin, "])
        expect(log_row(page, f"role_grant @app read {escaped_prefix}")).to_be_visible()
        log_row(page, "revoke attacker").click()
        expect(page.locator("#entry dt:text-is('Change') + dd")).to_have_text("revoke attacker")
        expect(page.locator("#entry a")).to_have_count(0)
        page.keyboard.press("Escape")
        expect(page.locator("main img")).to_have_count(0)
        kv.access.remove("app")
        expect(page.locator("#users td")).to_contain_text(["app", "none"])


def read_store(page: Page) -> dict:
    """Return all data that the frontend has received through the event stream."""
    return page.evaluate("import('./page/store.js').then(module => module.store)")


def fetch_status(page: Page, url: str, **body: object) -> int:
    """Send an authenticated request from the page, and return the HTTP status."""
    options = {"headers": {"X-Dkv-Token": read_store(page)["token"]}}
    if body:
        options |= {"method": "POST", "body": json.dumps(body)}
    return page.evaluate(
        """async ([url, options]) => {
          const { fetchJson } = await import('./page/requests.js')
          return fetchJson(url, options).then(() => 200, error => error.status)
        }""",
        [url, options],
    )


def test_restricted_dashboard_exposes_only_what_its_grants_allow(
    browser: Browser, cluster: Cluster
) -> None:
    issue(cluster.authority, cluster.directory / "certs", "team", "client")
    with (
        cluster.client() as kv,
        Dashboard(cluster, "--allow-writes", principal="team") as dashboard,
        new_page(browser) as page,
    ):
        kv.access.grant("team", read=["team/"])
        kv.access.grant("rival", write=["hidden/"])
        kv.put("team/k", "ours")
        with kv.lock("hidden/lock", ttl=600), assert_no_console_errors(page):
            kv.put("hidden/k", "theirs")
            log_in(page, dashboard.link)
            expect(page.locator("#limited")).to_be_visible()
            expect(page.locator("#roles td")).to_have_text(
                ["@team", "read", 'the prefix "team/"', re.compile("^admin, ")]
            )
            wait_until(lambda: "rows" in read_store(page)["leases"], "the leases to load")
            store_json = json.dumps(read_store(page))
            assert "hidden" not in store_json
            assert "rival" not in store_json
            expect(page.locator("#log-status")).to_have_text(
                "Viewing the log requires the admin role."
            )
            assert find_violations(page) == []

        readable_key = b64encode(b"team/k").decode()
        hidden_key = b64encode(b"hidden/k").decode()
        for path in ("api/key", "api/history"):
            assert fetch_status(page, f"{path}?key={readable_key}") == 200
            assert fetch_status(page, f"{path}?key={hidden_key}") == 403
        assert fetch_status(page, "api/put", key=readable_key, value="", expected=0) == 403
        assert fetch_status(page, "api/delete", key=hidden_key, expected=1) == 403


def test_reader_dashboard_shows_locks_of_other_users(browser: Browser, cluster: Cluster) -> None:
    with (
        cluster.client() as kv,
        kv.lock("shown/to/readers", ttl=600),
        Dashboard(cluster, principal="reader") as dashboard,
        new_page(browser) as page,
        assert_no_console_errors(page),
    ):
        page.goto(dashboard.link)
        expect(page.locator("#limited")).to_be_visible()
        expect(page.locator("#locks")).to_contain_text("shown/to/readers")
        expect(page.locator("#locks-status")).to_contain_text("Showing only locks")


def test_revoked_dashboard_reports_revocation_and_discards_data(
    browser: Browser, cluster: Cluster
) -> None:
    certificate = issue(cluster.authority, cluster.directory / "certs", "stolen", "admin")
    with (
        cluster.client() as kv,
        Dashboard(cluster, principal="stolen") as dashboard,
        new_page(browser) as page,
    ):
        kv.put("read/before", "v")
        kv.access.grant("known", read=["read/"])
        page.goto(dashboard.link)
        expect(log_row(page, "read/before")).to_be_visible()
        expect(page.locator("#roles")).to_contain_text("known")
        kv.access.revoke("stolen", serial=certificate.serial, until=certificate.not_after)
        for _ in range(2):  # Before and after a reload.
            expect(page.locator("#health")).to_contain_text(re.compile("rejected .* revoked"))
            expect(page.locator(LOG_ROWS)).to_have_count(0)
            expect(page.locator("#roles tr")).to_have_count(0)
            expect(page.locator(".node .health")).to_have_text(["Access denied"] * 3)
            expect(page.locator("#terms")).to_be_hidden()
            expect(page.locator("#limited")).to_be_hidden()
            page.reload()


# Layout and keyboard use


@pytest.mark.parametrize("width", [360, 768, 1200])
def test_page_has_no_horizontal_overflow(
    browser: Browser, dashboard: Dashboard, cluster: Cluster, width: int
) -> None:
    for _ in range(4):
        put(cluster, "long/" + "k" * 2_000)
    with new_page(browser, width, 780) as page:
        page.goto(dashboard.link)
        expect(page.locator(LOG_ROWS).nth(3)).to_be_visible()
        expect(page.locator(".node")).to_have_count(3)
        three_line_segments = re.compile("L.*L.*L")
        expect(page.locator("#plot-lag path.solid")).to_have_attribute("d", three_line_segments)
        # A mobile browser widens the viewport if the content overflows.
        assert page.evaluate("innerWidth") == width
        assert page.evaluate("document.documentElement.scrollWidth") <= width
        assert page.locator("#rows").evaluate("rows => rows.scrollWidth <= rows.clientWidth")


def test_tab_key_focuses_every_control_in_order(page: Page, cluster: Cluster) -> None:
    put(cluster, "focusable")
    expect(log_row(page, "focusable")).to_be_visible()
    links = [f"[href='#{view}']" for view in ("cluster", "keys", "jobs", "leases", "access")]
    filters = ["[name=prefix]", "[name=author]", "[name=all]"]
    for selector in (*links, "#theme", *filters, "#pause", LOG_ROWS):
        page.keyboard.press("Tab")
        control = page.locator(selector).first
        expect(control).to_be_focused()
        expect(control).not_to_have_css("outline-style", "none")
        expect(control).not_to_have_css("outline-width", "0px")
    for key in ("Shift+Tab", "Tab", "ArrowDown"):
        page.keyboard.press(key)
    expect(page.locator("#pause")).to_have_text("Resume")
    page.keyboard.press("Enter")
    expect(page.locator("#entry")).to_be_visible()


def test_selected_theme_survives_reload(page: Page) -> None:
    background = "getComputedStyle(document.body).backgroundColor"
    before = page.evaluate(background)
    page.locator("#theme").click()
    after = page.evaluate(background)
    assert after != before
    page.reload()
    assert page.evaluate(background) == after


# Failures


def test_leader_failover_is_shown(page: Page, cluster: Cluster) -> None:
    leader = cluster.leader()
    health = page.locator("#health-status")
    expect(health).to_contain_text(f"Leader: {leader}")
    cluster.kill(leader)
    expect(health).to_contain_text(f"Unreachable: {leader}")
    expect(page.locator(".node.down .health")).to_have_text(["Unreachable"])
    expect(page.locator(".node.down dd:visible")).to_have_text(cluster.endpoints(leader))
    expect(page.locator(".node.down .role")).to_be_hidden()
    expect(health).not_to_contain_text(f"Leader: {leader}")
    # A split vote causes a further election.
    expect(page.locator("#terms-status")).to_contain_text(re.compile(r"[1-9] elections? in this"))
    expect(page.locator("#terms li").nth(1)).to_be_attached()
    expect(page.locator(".node.down .problem")).to_contain_text(["cannot connect"])
    put(cluster, "after/the/election")
    applied_marks = log_row(page, "after/the/election").locator(".mark.applied")
    expect(applied_marks).to_have_count(2)
    cluster.start(leader)
    expect_healthy(page)
    expect(applied_marks).to_have_count(3)


def test_quorum_loss_is_shown(page: Page, cluster: Cluster) -> None:
    health = page.locator("#health-status")
    leader = cluster.leader()
    followers = [name for name in cluster.names if name != leader]
    for name in followers:
        cluster.kill(name)
    expect(health).to_contain_text("No leader")
    expect(health).to_contain_text(f"Unreachable: {', '.join(followers)}")
    cluster.start(*followers)
    expect_healthy(page)


def test_page_reconnects_after_dashboard_restart(browser: Browser, cluster: Cluster) -> None:
    secret = "the same after a restart"
    with new_page(browser) as page:
        error = page.locator("#error")
        with Dashboard(cluster, secret=secret) as dashboard:
            log_in(page, dashboard.link)
        expect(error).to_contain_text("Lost connection")
        with Dashboard(cluster, secret=secret, port=dashboard.port):
            expect(error).to_be_hidden()
            expect_healthy(page)
        with Dashboard(cluster, port=dashboard.port):
            expect(error).to_contain_text("Open the new login link")


def test_dashboard_exits_cleanly_with_browser_connected(browser: Browser, cluster: Cluster) -> None:
    with Dashboard(cluster) as dashboard, new_page(browser) as page:
        log_in(page, dashboard.link)
        assert dashboard.stop() == 0
        assert "Traceback" not in dashboard.output
