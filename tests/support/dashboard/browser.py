"""Playwright setup for the dashboard tests, using the system's Chromium."""

import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager

from playwright.sync_api import Browser, ConsoleMessage, Page, expect, sync_playwright

_TIMEOUT_MS = 60_000
_MAX_PHONE_WIDTH = 600
_CHROMIUM_FLAGS = (
    "--disable-gpu",
    "--no-proxy-server",
    "--host-resolver-rules=MAP *.example 127.0.0.1",
)


def find_chromium() -> str | None:
    """Return the path of Chromium, or None if it is not installed."""
    return shutil.which("chromium") or shutil.which("chromium-browser")


@contextmanager
def launch_browser() -> Iterator[Browser]:
    """Run a headless Chromium.

    Playwright keeps an event loop running in this thread, so `asyncio.run` fails inside the block.
    """
    expect.set_options(timeout=_TIMEOUT_MS)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(
            executable_path=find_chromium(),
            args=_CHROMIUM_FLAGS,
            ignore_default_args=["--hide-scrollbars"],  # Scrollbars affect the layout under test.
        )
        with browser:
            yield browser


def new_page(browser: Browser, width: int = 1440, height: int = 900, *, dark: bool = False) -> Page:
    """Open a blank page with its own local storage. A narrow page emulates a phone."""
    page = browser.new_page(
        viewport={"width": width, "height": height},
        is_mobile=width <= _MAX_PHONE_WIDTH,
        color_scheme="dark" if dark else "light",
        ignore_https_errors=True,  # The test proxy has a self-signed certificate.
    )
    page.set_default_timeout(_TIMEOUT_MS)
    return page


@contextmanager
def assert_no_console_errors(page: Page, ignore: tuple[str, ...] = ()) -> Iterator[None]:
    """Fail if the page throws, or logs an error or warning without any of the `ignore` strings."""
    # Chromium drops its connections when the host gains an address, as when a container starts.
    ignore = (*ignore, "ERR_NETWORK_CHANGED")
    errors: list[str] = []

    def on_console(message: ConsoleMessage) -> None:
        is_ignored = any(text in message.text for text in ignore)
        if message.type in ("error", "warning") and not is_ignored:
            errors.append(message.text)

    page.on("console", on_console)
    page.on("pageerror", lambda error: errors.append(str(error)))
    yield
    assert not errors, errors


def expect_healthy(page: Page) -> None:
    """Wait until the dashboard is connected and reports a healthy cluster."""
    expect(page.locator("#health-status")).to_contain_text(
        re.compile(r"^(\d+) of \1 nodes? healthy")
    )


def log_in(page: Page, link: str) -> None:
    """Open a login link, and wait until the dashboard reports a healthy cluster."""
    page.goto(link)
    expect_healthy(page)


def show_view(page: Page, fragment: str) -> None:
    """Navigate to a URL fragment, and wait until the next frame has been rendered."""
    page.evaluate(
        """fragment => new Promise(resolve => {
          location.hash = fragment
          setTimeout(() => requestAnimationFrame(() => requestAnimationFrame(resolve)))
        })""",
        fragment,
    )


@contextmanager
def block_requests(page: Page, url_pattern: str) -> Iterator[None]:
    """Make requests that match a glob pattern fail with a network error."""
    page.route(url_pattern, lambda route: route.abort())
    yield
    page.unroute(url_pattern)
