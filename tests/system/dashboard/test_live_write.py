"""The dashboard works from end to end, and escapes HTML. The other browser tests run nightly."""

import pytest

pytest.importorskip("aiohttp", reason="aiohttp is not installed")
pytest.importorskip("playwright", reason="playwright is not installed")

from playwright.sync_api import Browser, expect

from tests.support.dashboard.browser import assert_no_console_errors, log_in, new_page
from tests.support.dashboard.process import Dashboard
from tests.support.processes.cluster import Cluster


def test_write_appears_as_applied_on_every_node_and_links_to_its_value(
    browser: Browser, shared_cluster: Cluster, prefix: str
) -> None:
    with (
        Dashboard(shared_cluster) as dashboard,
        new_page(browser) as page,
        assert_no_console_errors(page),
        shared_cluster.client() as kv,
    ):
        log_in(page, dashboard.link)
        kv.put(f"{prefix}<b>k", "<b>hi")
        row = page.locator("#row-container .row:not([hidden])", has_text=f"{prefix}<b>k")
        expect(row.locator(".mark.applied")).to_have_count(3)
        expect(row.locator(".ms")).to_contain_text("ms")
        expect(row.locator(".revision")).not_to_be_empty()
        expect(row.locator(".author")).to_have_text("admin")
        expect(row.locator(".size")).to_have_text("5 B")
        row.click()
        page.locator("#entry a").click()
        expect(page.locator("#key-value")).to_contain_text("<b>hi")
