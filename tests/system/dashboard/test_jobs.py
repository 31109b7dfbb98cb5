"""The Work view, in a real browser."""

import re
from collections.abc import Iterator
from pathlib import Path
from threading import Event

import pytest

pytest.importorskip("aiohttp", reason="aiohttp is not installed")
pytest.importorskip("playwright", reason="playwright is not installed")

from playwright.sync_api import Browser, Locator, Page, expect

from dkv.client import Client
from dkv.recipes import ScheduleControl, ScheduledTask, WorkQueue
from tests.support.dashboard.accessibility import find_violations
from tests.support.dashboard.browser import assert_no_console_errors, log_in, new_page, show_view
from tests.support.dashboard.process import Dashboard
from tests.support.dashboard.sample_jobs import (
    JOB_VALUE,
    add_dead_letter,
    add_failing_job,
    create_sample_jobs,
    encode_schedule,
)
from tests.support.processes.cluster import Cluster

pytestmark = pytest.mark.nightly


@pytest.fixture
def kv(cluster: Cluster) -> Iterator[Client]:
    with cluster.client() as kv:
        yield kv
    with cluster.client() as kv:
        kv.delete_range(b"\0", b"")


@pytest.fixture
def page(browser: Browser) -> Iterator[Page]:
    with new_page(browser) as page, assert_no_console_errors(page, ignore=("net::ERR_",)):
        yield page


def open_jobs(page: Page, dashboard: Dashboard) -> None:
    log_in(page, dashboard.link)
    page.get_by_role("link", name="Work").click()


def cells(page: Page, table: str, name: str) -> Locator:
    return page.locator(f"#{table} tr", has_text=name).locator("td")


def test_reader_follows_queues_and_schedules(page: Page, cluster: Cluster, kv: Client) -> None:
    denied_count = kv.status().gateway.counters.get("denied", 0)
    with Dashboard(cluster, principal="reader") as dashboard:
        open_jobs(page, dashboard)
        expect(page.locator("#queues-status")).to_contain_text("None. A queue appears")
        expect(page.locator("#schedules-status")).to_contain_text("None. A schedule appears")
        create_sample_jobs(kv)
        state = re.compile("^RunningIt has 1 dead letter")
        emails = ["emails", "3", "1", "2", "1", "0", *[re.compile(r"\d")] * 2, state]
        expect(cells(page, "queues", "emails")).to_have_text(emails)
        expect(cells(page, "queues", "thumbnails").last).to_contain_text("Paused by admin until")
        cleanup = ["cron/cleanup", "0 4 * * * (UTC)", "SucceededStarted 3 h ago", "in 21 h"]
        expect(cells(page, "schedules", "cleanup")).to_have_text([*cleanup, "Active"])
        expect(cells(page, "schedules", "invoices").last).to_contain_text("Paused by admin")
        errors = ["TimeoutError", "ConnectionError"]
        expect(page.locator("#failures td:last-child")).to_contain_text(errors)
        expect(cells(page, "failures", "emails").last).to_contain_text("in add_dead_letter")
        assert JOB_VALUE not in page.content()

        WorkQueue(kv, "emails").retry(all=True)
        expect(cells(page, "failures", "emails")).to_have_count(0)
        job_id = add_failing_job(kv, "webhooks")
        expect(cells(page, "queues", "webhooks").nth(5)).to_have_text("1")
        expect(cells(page, "failures", "webhooks").first).to_contain_text(f"failing job{job_id}")
        may_finish = Event()
        with ScheduledTask(kv, "cron/live", lambda _run: may_finish.wait(120), every=86_400):
            ScheduleControl(kv, "cron/live").run()
            expect(cells(page, "schedules", "live").nth(2)).to_have_text(
                re.compile("^Running.* by admin$")
            )
            may_finish.set()
            expect(cells(page, "schedules", "live").nth(2)).to_contain_text("Succeeded")
    assert kv.status().gateway.counters.get("denied", 0) == denied_count


def test_names_stay_text_and_fit_a_phone(
    browser: Browser, page: Page, cluster: Cluster, kv: Client
) -> None:
    markup = "<img src=x>"
    add_dead_letter(kv, markup.encode() + b"\xff\n" + b"long" * 100)
    kv.put(f"{markup}\u202e", encode_schedule(markup, host=markup + "h" * 9_000))
    with Dashboard(cluster) as dashboard, new_page(browser, 360, 780) as phone:
        for device in (page, phone):
            open_jobs(device, dashboard)
            expect(device.locator("#failures tr")).to_have_count(2)
        expect(page.locator("#queues td").first).to_contain_text(f"{markup}\\xff\\nlong")
        expect(page.locator("#schedules td").first).to_have_text(markup + "\\u{202e}")
        expect(page.locator("#jobs-view :is(img, .bad-record)")).to_have_count(0)
        assert find_violations(page) == []
        expect(phone.locator("html")).to_have_js_property("scrollWidth", 360)


def test_restricted_user_sees_only_its_prefixes(page: Page, cluster: Cluster, kv: Client) -> None:
    create_sample_jobs(kv)
    cluster.issue("team", "client")
    kv.access.grant("team", read=["media/"])
    with Dashboard(cluster, principal="team") as dashboard:
        open_jobs(page, dashboard)
        expect(page.locator("#queues td:first-child")).to_have_text(["media/thumbnails"])
        expect(page.locator("#schedules-status")).to_have_text("0 visible to the dashboard user")
        kv.access.grant("team", read=["cron/report"])
        expect(page.locator("#schedules td:first-child")).to_have_text(["cron/report"])


def test_outage_replaces_the_rows_with_an_error(page: Page, tmp_path: Path) -> None:
    with Cluster(tmp_path, 1, secure=False) as cluster:
        with cluster.serve().client() as kv:
            WorkQueue(kv, "emails").put("v")
        with Dashboard(cluster) as dashboard:
            log_in(page, dashboard.link)
            show_view(page, "#jobs")
            expect(page.locator("#queues tr")).to_have_count(1)
            cluster.stop()
            expect(page.locator("#jobs-error")).to_contain_text("Cannot read the queues")
            expect(page.locator("#queues tr")).to_have_count(0)
            cluster.start()
            expect(page.locator("#queues tr")).to_have_count(1)
            expect(page.locator("#jobs-error")).to_be_hidden()
