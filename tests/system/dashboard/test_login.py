"""Logging in to the dashboard in a real browser, both directly and through an nginx TLS proxy."""

import shutil
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread
from urllib.parse import quote, urlsplit

import pytest

pytest.importorskip("aiohttp", reason="aiohttp is not installed")
pytest.importorskip("playwright", reason="playwright is not installed")

from playwright.sync_api import Browser, Page, expect

from tests.support.dashboard.browser import (
    assert_no_console_errors,
    expect_healthy,
    log_in,
    new_page,
    show_view,
)
from tests.support.dashboard.nginx import find_nginx, run_proxy
from tests.support.dashboard.process import Dashboard
from tests.support.processes.cluster import Cluster

pytestmark = pytest.mark.nightly

SECRET = "sésame + 100% & #more"


class RecordingServer(ThreadingHTTPServer):
    """An unrelated web application on the dashboard's host, which records its requests."""

    def __init__(self) -> None:
        requests: list[str] = []
        self.requests = requests

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                requests.append(f"{self.requestline}\n{self.headers}")
                self.send_response_only(200)
                self.end_headers()
                self.wfile.write(b"<html>other application")

        super().__init__(("127.0.0.1", 0), Handler)


@pytest.fixture(scope="module")
def dashboard(cluster: Cluster) -> Iterator[Dashboard]:
    with Dashboard(cluster, "--allow-writes", secret=SECRET) as dashboard:
        yield dashboard
        assert "Traceback" not in dashboard.output


@pytest.fixture(scope="module")
def other_app() -> Iterator[RecordingServer]:
    with RecordingServer() as server:
        Thread(target=server.serve_forever).start()
        yield server
        server.shutdown()


@pytest.fixture(scope="module", params=["directly", "nginx"])
def url(
    request: pytest.FixtureRequest,
    tmp_path_factory: pytest.TempPathFactory,
    dashboard: Dashboard,
    other_app: RecordingServer,
) -> Iterator[str]:
    """The dashboard's base URL."""
    if request.param == "directly":
        yield f"http://127.0.0.1:{dashboard.port}/"
        return
    for name, path in (("nginx", find_nginx()), ("openssl", shutil.which("openssl"))):
        if path is None:
            pytest.skip(f"{name} is not installed")
    directory = tmp_path_factory.mktemp("nginx")
    with run_proxy(directory, dashboard.port, other_app.server_port) as root:
        yield f"{root}/dkv/"
    assert "secret" not in (directory / "access.log").read_text()


@pytest.fixture
def page(browser: Browser) -> Iterator[Page]:
    with new_page(browser) as page:
        yield page


def submit_secret(page: Page, secret: str) -> None:
    page.wait_for_url(lambda url: "/enter" in url)
    page.locator("[name=secret]").fill(secret)
    page.get_by_role("button").click()


def test_form_rejects_wrong_secret_and_accepts_correct_secret(page: Page, url: str) -> None:
    with assert_no_console_errors(page):
        page.goto(url.removesuffix("/"), wait_until="commit")
        expect(page.locator("[name=secret]")).to_be_visible()
        expect(page.locator("#wrong")).to_be_hidden()
        submit_secret(page, "wrong")
        expect(page.locator("#wrong")).to_be_visible()
        submit_secret(page, SECRET)
        expect_healthy(page)
        expect(page).to_have_url(url)
        page.reload()
        expect_healthy(page)


def test_form_redirects_to_requested_view(page: Page, url: str) -> None:
    page.goto(f"{url}#keys?prefix=a/", wait_until="commit")
    submit_secret(page, SECRET)
    expect_healthy(page)
    expect(page).to_have_url(f"{url}#keys?prefix=a/")


def test_link_login_allows_live_updates_and_large_edits(
    page: Page, url: str, dashboard: Dashboard, cluster: Cluster
) -> None:
    with assert_no_console_errors(page), cluster.client() as kv:
        log_in(page, f"{url.removesuffix('/')}?{urlsplit(dashboard.link).query}")
        expect(page).to_have_url(url)
        page.reload()
        expect_healthy(page)
        election = kv.election(f"web{len(url)}", ttl=600)
        with election.lead("the address"):
            before = election.leader()
            expect(page.locator("#row-container")).to_contain_text(before.key.decode())
            show_view(page, f"#keys?key={before.key.decode()}")
            expect(page.locator("#key-value")).to_contain_text("the address")
            page.locator("#edit").click()
            # In base64, this value exceeds nginx's default body size limit.
            value = '"' * 900_000
            page.locator("textarea").evaluate("(field, text) => { field.value = text }", value)
            page.locator("#key-form button").first.click()
            expect(page.locator("#key-value")).to_contain_text('"""')
            after = election.leader()
            assert (after.value, after.lease) == (value.encode(), before.lease)


def test_other_apps_on_host_cannot_read_or_overwrite_secret(
    page: Page, url: str, other_app: RecordingServer
) -> None:
    log_in(page, f"{url}?secret={quote(SECRET)}")
    parts = urlsplit(url)
    other_urls = [f"http://{parts.hostname}:{other_app.server_port}{parts.path}api/stream"]
    if parts.path != "/":
        other_urls.append(f"https://{parts.netloc}/other/")
    for other_url in other_urls:
        # Navigate from within the page, so that a leak through the Referer header would show.
        page.evaluate("url => { location.href = url }", other_url)
        expect(page.locator("body")).to_have_text("other application")
        page.goto(f"{url}#secret=planted", wait_until="commit")
        expect(page.locator("[name=secret]")).to_be_visible()
        page.goto(f"{url}?secret=planted")
        expect(page.locator("#wrong")).to_be_visible()
        page.goto(url)
        expect_healthy(page)
    assert len(other_app.requests) >= len(other_urls)
    for leak in ("cookie", "secret", SECRET[-4:]):
        assert leak not in "".join(other_app.requests).lower()
