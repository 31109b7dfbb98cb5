"""The dashboard keeps an unsaved edit, with the revision that it started from."""

from collections.abc import Iterator

import pytest

pytest.importorskip("aiohttp", reason="aiohttp is not installed")
pytest.importorskip("playwright", reason="playwright is not installed")
pytest.importorskip("axe_core_python", reason="axe-core-python is not installed")

from playwright.sync_api import Browser, Page, Route, expect

from dkv.client import Client
from tests.support.dashboard.accessibility import find_violations
from tests.support.dashboard.browser import (
    assert_no_console_errors,
    log_in,
    new_page,
    show_view,
)
from tests.support.dashboard.process import Dashboard
from tests.support.processes.cluster import Cluster

pytestmark = pytest.mark.nightly


@pytest.fixture(scope="module")
def kv(cluster: Cluster) -> Iterator[Client]:
    with cluster.client() as client:
        yield client


@pytest.fixture(scope="module")
def dashboard(cluster: Cluster) -> Iterator[Dashboard]:
    with Dashboard(cluster, "--allow-writes") as dashboard:
        yield dashboard


@pytest.fixture
def page(browser: Browser, dashboard: Dashboard) -> Iterator[Page]:
    # Chromium logs the writes that these tests make fail.
    with (
        new_page(browser) as page,
        assert_no_console_errors(page, ignore=("409", "ERR_FAILED")),
    ):
        log_in(page, dashboard.link)
        yield page


def edit(page: Page, key: str, text: str) -> None:
    show_view(page, f"#keys?key={key}")
    page.locator("#edit").click()
    page.locator("textarea").fill(text)


def press(page: Page, name: str) -> None:
    page.get_by_role("button", name=name, exact=True).click()


def hold_save(page: Page) -> Route:
    """Press Save, and return its request without sending it."""
    held: list[Route] = []
    page.route("**/api/put", lambda route: held.append(route), times=1)
    press(page, "Save")
    while not held:
        page.evaluate("0")  # Playwright runs its handlers only during a call.
    return held[0]


def asks_before_leaving(page: Page) -> bool:
    return not page.evaluate("dispatchEvent(new Event('beforeunload', { cancelable: true }))")


def test_each_draft_survives_other_keys_and_views(page: Page, kv: Client) -> None:
    kv.put("kept/text", b"a\r\nb")
    kv.put("kept/binary", b"\xff")
    edit(page, "kept/text", "a\nc")
    edit(page, "kept/binary", "ff 00")
    expect(page.locator("#drafts a")).to_have_text(["kept/text"])
    show_view(page, "#leases")
    expect(page.locator("#drafts a")).to_have_text(["kept/text", "kept/binary"])
    assert find_violations(page) == []
    for key, value in (("kept/text", b"a\r\nc"), ("kept/binary", b"\xff\0")):
        page.locator("#drafts").get_by_text(key).click()
        expect(page.locator("#key-name")).to_have_text(key)
        press(page, "Save")
        expect(page.locator("#key-outcome")).to_contain_text("Saved")
        assert kv.get(key).value == value
    assert not asks_before_leaving(page)


@pytest.mark.parametrize(("before", "rival"), [(b"old", b"new"), (b"old", None), (None, b"new")])
def test_restored_draft_does_not_overwrite_a_later_change(
    page: Page, kv: Client, before: bytes | None, rival: bytes | None
) -> None:
    key = f"stale/{bool(before)}-{bool(rival)}"
    if before:
        kv.put(key, before)
    edit(page, key, "mine")
    show_view(page, "#keys")
    if rival:
        kv.put(key, rival)
    else:
        kv.delete(key)
    show_view(page, f"#keys?key={key}")
    expect(page.locator("#key.conflict")).to_be_visible()
    press(page, "Save")
    expect(page.locator("#key-outcome")).to_contain_text("Another client modified this key")
    expect(page.locator("textarea")).to_have_value("mine")
    item = kv.get(key)
    assert (item and item.value) == rival


def test_creating_a_key_again_returns_to_its_draft(page: Page) -> None:
    edit(page, "unborn", "mine")
    show_view(page, "#keys")
    page.locator("#new-name").fill("unborn")
    press(page, "Create key")
    expect(page.locator("#key-details")).to_contain_text("Key not found.")
    expect(page.locator("textarea")).to_have_value("mine")


def test_save_that_ends_in_the_background_keeps_the_draft_only_if_it_fails(
    page: Page, kv: Client
) -> None:
    edit(page, "slow", "mine")
    request = hold_save(page)
    expect(page.locator("textarea")).not_to_be_editable()  # Success would drop further typing.
    show_view(page, "#keys")
    with page.expect_event("requestfailed", lambda failed: failed.method == "POST"):
        request.abort()
    show_view(page, "#keys?key=slow")
    expect(page.locator("#key-outcome")).to_contain_text("may or may not have been applied")
    expect(page.locator("textarea")).to_be_editable()
    request = hold_save(page)
    show_view(page, "#keys")
    expect(page.locator("#drafts a")).to_have_text(["slow"])
    request.continue_()
    expect(page.locator("#drafts")).to_be_hidden()
    assert kv.get("slow").value == b"mine"


def test_reload_asks_first_and_the_draft_is_not_stored(page: Page) -> None:
    edit(page, "secret", "hunter2")
    assert "hunter2" not in page.evaluate(
        "JSON.stringify([localStorage, sessionStorage, history.state, location.href])"
    )
    with page.expect_event("dialog") as dialog:
        page.evaluate("setTimeout(() => location.reload())")
    assert dialog.value.type == "beforeunload"
    dialog.value.dismiss()
    expect(page.locator("textarea")).to_have_value("hunter2")


def test_discarded_or_undone_edit_leaves_no_draft(page: Page, kv: Client) -> None:
    kv.put("undone", "a\r\n")
    edit(page, "undone", "b")
    page.locator("textarea").fill("a\n")
    assert not asks_before_leaving(page)
    page.locator("textarea").fill("b")
    assert asks_before_leaving(page)
    press(page, "Discard edit")
    assert not asks_before_leaving(page)
    show_view(page, "#keys")
    expect(page.locator("#drafts")).to_be_hidden()
