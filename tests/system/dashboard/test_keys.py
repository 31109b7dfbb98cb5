"""The dashboard's Keys view, in a real browser.

In a view's URL, `against` is the revision to compare with.
"""

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

pytest.importorskip("aiohttp", reason="aiohttp is not installed")
pytest.importorskip("playwright", reason="playwright is not installed")
pytest.importorskip("axe_core_python", reason="axe-core-python is not installed")

from playwright.sync_api import Browser, Page, expect

from dkv._protocol import ops
from dkv.client import Client
from tests.support.dashboard.accessibility import find_violations
from tests.support.dashboard.browser import (
    assert_no_console_errors,
    block_requests,
    log_in,
    new_page,
    show_view,
)
from tests.support.dashboard.process import Dashboard
from tests.support.processes.cluster import Cluster, issue

pytestmark = pytest.mark.nightly

TREE_NAMES = "#tree-rows .name"


@pytest.fixture(scope="module")
def kv(cluster: Cluster) -> Iterator[Client]:
    with cluster.client() as client:
        yield client


@pytest.fixture(scope="module")
def dashboard(cluster: Cluster) -> Iterator[Dashboard]:
    with Dashboard(cluster, "--allow-writes") as dashboard:
        yield dashboard
        assert "Traceback" not in dashboard.output


@pytest.fixture
def page(browser: Browser, dashboard: Dashboard) -> Iterator[Page]:
    # Some tests provoke a 409 Conflict, which Chromium logs as an error.
    with new_page(browser) as page, assert_no_console_errors(page, ignore=("409",)):
        log_in(page, dashboard.link)
        yield page


def expect_tree(page: Page, *names: str) -> None:
    expect(page.locator(TREE_NAMES)).to_have_text(list(names))


def expect_value(page: Page, value: str) -> None:
    # `to_have_text` would ignore differences in whitespace.
    expect(page.locator("#key-value pre")).to_have_js_property("textContent", value)


def click_link(page: Page, container: str, text: str) -> None:
    page.locator(f"{container} a").get_by_text(text, exact=True).first.click()


def open_form(page: Page, action: str) -> None:
    page.locator(f"#{action}").click()


def submit_form(page: Page, expected_outcome: str, value: str | None = None) -> None:
    if value is not None:
        page.locator("textarea").fill(value)
    page.locator("#key-form button").first.click()
    expect(page.locator("#key-outcome")).to_contain_text(expected_outcome)


# The key tree


def test_unusual_key_names_are_escaped_and_linkable(page: Page, kv: Client) -> None:
    malicious_name = "<img src=x onerror=alert(1)>&#?%+ é"
    keys = {
        b"odd/": "(same as prefix)",
        f"odd/{malicious_name}".encode(): malicious_name,
        "odd/\ufeff\u202e".encode(): "\\u{feff}\\u{202e}",
        b"odd/\xff\n\\" + b"\xff" * 4_089: "\\xff\\n\\\\" + "\\xff" * 4_089,
    }
    for number, key in enumerate([*keys, b"odd//twice"]):
        kv.put(key, f"<b>{number}")
    show_view(page, "#keys?prefix=odd/")
    first_name, *other_names = keys.values()
    expect_tree(page, first_name, "/", *other_names)
    for number, name in enumerate(keys.values()):
        click_link(page, "#tree-rows", name)
        expect_value(page, f"<b>{number}")
    page.reload()
    expect_value(page, "<b>3")
    click_link(page, "#tree-rows", "/")
    expect_tree(page, "twice")
    assert page.evaluate("location.hash") == "#keys?prefix=odd//"
    expect(page.locator("main img, main b")).to_have_count(0)
    page.go_back()
    expect_value(page, "<b>3")


def test_tree_is_paginated_and_link_opens_key_on_later_page(page: Page, kv: Client) -> None:
    with kv.pipeline() as pipeline:
        for i in range(250):
            pipeline.put(f"paged/{i:03}", str(i))
    show_view(page, "#keys?prefix=paged/")
    expect_tree(page, *(f"{i:03}" for i in range(100)))
    for link, first in (("Next", 100), ("Next", 200), ("Previous", 100), ("First", 0)):
        click_link(page, "#tree-pages", link)
        expect_tree(page, *(f"{i:03}" for i in range(first, min(first + 100, 250))))
    page.locator("#tree-prefix").fill("paged/24")
    expect_tree(page, *(str(i) for i in range(240, 250)))
    show_view(page, "#keys?key=paged/170")
    expect_value(page, "170")
    kv.put("paged/170", "followed")
    expect_value(page, "followed")
    kv.delete("paged/170")
    expect(page.locator("#key-details")).to_contain_text("This key was deleted.")


def test_revision_is_labelled_and_history_shows_short_text(page: Page, kv: Client) -> None:
    for value in (b"", b"\xff\0", b"x" * 2_048, b"x" * 65, b"x" * 64, b"<b>\n"):
        revision = kv.put("short/key", value).mod_revision
    show_view(page, "#keys?key=short/key")
    expect(page.locator("#tree-rows .revision")).to_have_text(f"rev {revision:,}")
    shown = ["<b>\\n", "x" * 64, "65 B", "2.0 KiB", "2 B", "0 B"]
    expect(page.locator("#key-versions td:nth-child(2)")).to_have_text([f"put {s}" for s in shown])


def test_keyboard_navigates_tree_and_edits_key(page: Page, kv: Client) -> None:
    for key in ("walk/a/1", "walk/b/1", "walk/b/2"):
        kv.put(key, key)
    show_view(page, "#keys?prefix=walk/")
    expect_tree(page, "a/", "b/")
    page.locator("#tree-prefix").focus()
    for key in ("Enter", "ArrowDown", "ArrowRight"):
        page.keyboard.press(key)
    expect_tree(page, "1", "2")
    page.keyboard.press("ArrowLeft")
    expect_tree(page, "a/", "b/")
    page.keyboard.press("Enter")
    expect_tree(page, "1")
    page.keyboard.press("Enter")
    expect_value(page, "walk/a/1")
    kv.put("walk/a/0", "")
    expect_tree(page, "0", "1")
    expect(page.locator("#tree").get_by_title("walk/a/1")).to_be_focused()
    for key in ("Tab", "Enter", "Tab", "Enter"):  # Activate Edit, then Save.
        page.keyboard.press(key)
    expect(page.locator("#key-outcome")).to_contain_text("Saved as revision")


# Values and history


def test_json_is_indented_losslessly_and_binary_is_shown_as_hex(page: Page, kv: Client) -> None:
    kv.put("json", '{"n":12345678901234567890,"n":[1.0,{ }],"s":"a,\\"{"}')
    kv.put("binary", b"\0\xffA")
    show_view(page, "#keys?key=json")
    expect_value(
        page,
        '{\n  "n": 12345678901234567890,\n  "n": [\n    1.0,\n    { }\n  ],\n  "s": "a,\\"{"\n}',
    )
    show_view(page, "#keys?key=binary")
    expect_value(page, f"000000  {'00 ff 41':48} ··A")


def test_truncated_json_string_is_highlighted_as_one_token(page: Page, kv: Client) -> None:
    """Otherwise every escaped quote would start a scan to the end, which takes quadratic time."""
    kv.put("quotes", json.dumps(['"' * 30_000]))
    show_view(page, "#keys?key=quotes")
    expect(page.locator("#key-value button")).to_contain_text("Show all 58.6 KiB")
    expect(page.locator("#key-value pre .string")).to_have_count(1)


def test_any_two_versions_are_compared(page: Page, kv: Client) -> None:
    lines = [f"line {i}" for i in range(12)]
    first_revision = kv.put("past", "\n".join(lines)).mod_revision
    for i in range(21):
        kv.put("past", "\n".join([*lines[:6], f"<b>{i}", *lines[7:9], *lines[10:]]))
    show_view(page, "#keys?key=past")
    click_link(page, "#key-versions", "Changes")
    expect(page.locator("#key-value")).to_contain_text("  line 5\n- <b>19\n+ <b>20\n  line 7\n")
    page.locator("#key-older button").first.click()
    expect(page.locator("#key-versions [scope=row]")).to_have_count(22)
    page.locator("#key-against").select_option(str(first_revision))
    expect_value(
        page,
        "… \n  line 3\n  line 4\n  line 5\n- line 6\n+ <b>20\n"
        "  line 7\n  line 8\n- line 9\n  line 10\n  line 11\n",
    )
    kv.compact(keep=0)
    page.reload()
    expect(page.locator("#key-error")).to_contain_text("compacted")
    expect(page.locator("#key-value")).to_contain_text("<b>20")


def test_largest_value_is_truncated_for_display_but_not_for_diff_or_edit(
    page: Page, kv: Client
) -> None:
    value = "".join(f"{i:063}\n" for i in range(3 * 2**13))
    before = kv.put("large", value[:-2] + "x\n").mod_revision
    kv.put("large", value)
    show_view(page, f"#keys?key=large&against={before}")
    expect(page.locator("#key-value")).to_contain_text(f"+ {value[-64:]}")
    kv.put("large", "".join(f"{i:06}\n" for i in range(2_500)))
    expect(page.locator("#key-value button")).to_contain_text("Show all 27,077 lines")
    kv.put("large", value)
    show_view(page, "#keys?key=large")
    expect(page.locator("#key-value button")).to_contain_text("Show all 1.5 MiB")
    # Click both buttons within one frame, so that the browser need not lay out the text.
    page.evaluate("""() => {
      document.querySelector('#edit').click()
      document.querySelector('#key-form button').click()
    }""")
    expect(page.locator("#key-outcome")).to_contain_text("Saved")
    assert (kv.get("large").value, kv.get("large").version) == (value.encode(), 5)


# Writes


@pytest.mark.parametrize(
    ("before", "input_text", "after"),
    [
        (b"a\r\nb", "a\nc", b"a\r\nc"),
        (b"a\r\nb\n", "61 0d 0A", b"a\r\n"),
        (b"\xff\0", "ff\n01", b"\xff\1"),
        ("\ufeffé".encode(), None, "\ufeffé".encode()),
    ],
)
def test_edit_preserves_unchanged_bytes_and_lease(
    page: Page, kv: Client, before: bytes, input_text: str | None, after: bytes
) -> None:
    key = f"bytes/{before.hex()}"
    lease = kv.lease_grant(600)
    kv.put(key, before, lease=lease)
    show_view(page, f"#keys?key={key}")
    expect(page.locator("#key-details")).to_contain_text(f"{lease:x} (owner admin, TTL 10 min)")
    open_form(page, "edit")
    submit_form(page, "Saved", input_text)
    assert (kv.get(key).value, kv.get(key).lease) == (after, lease)


def test_replacing_json_with_invalid_json_needs_confirmation(page: Page, kv: Client) -> None:
    invalid = '{"port": 5432,, }'
    warning = page.locator("#key-form .warning")
    kv.put("db.json", '{"port": 5432}')
    show_view(page, "#keys?key=db.json")
    open_form(page, "edit")
    page.locator("textarea").fill("{")
    page.get_by_role("button", name="Save", exact=True).dblclick()
    expect(warning).to_contain_text("not valid JSON")
    assert find_violations(page) == []
    page.locator("textarea").fill(invalid)
    expect(warning).to_be_hidden()
    page.keyboard.press("Control+Enter")
    expect(warning).to_be_visible()
    assert kv.get("db.json").version == 1
    page.get_by_role("button", name="Save anyway").click()
    expect_value(page, invalid)
    assert kv.get("db.json").version == 2


@pytest.mark.parametrize(("before", "after"), [("[1]", "null"), ("{", "{{")])
def test_edit_that_breaks_no_json_is_saved_at_once(
    page: Page, kv: Client, before: str, after: str
) -> None:
    kv.put("unconfirmed", before)
    show_view(page, "#keys?key=unconfirmed")
    open_form(page, "edit")
    submit_form(page, "Saved", after)


@pytest.mark.parametrize("action", ["edit", "delete", "revert"])
def test_conflicting_write_is_rejected_with_message(page: Page, kv: Client, action: str) -> None:
    key = f"race/{action}"
    first_revision = kv.put(key, "first").mod_revision
    kv.put(key, "second")
    show_view(
        page, f"#keys?key={key}" + (f"&revision={first_revision}" if action == "revert" else "")
    )
    expect(page.locator("#key-name")).to_contain_text(key)
    open_form(page, action)
    kv.put(key, "by another")
    expect(page.locator("#key-versions [scope=row]")).to_have_count(3)
    submit_form(page, "Another client modified this key", "mine" if action == "edit" else None)
    assert kv.get(key).value == b"by another"
    if action == "edit":
        expect(page.locator("textarea")).to_have_value("mine")
        expect(page.locator("#key-value pre")).to_be_visible()
        assert find_violations(page) == []


def test_failed_read_is_retried_and_failed_write_has_unknown_outcome(
    browser: Browser, dashboard: Dashboard, kv: Client
) -> None:
    kv.put("outage", "before")
    with new_page(browser) as page:
        log_in(page, dashboard.link)
        show_view(page, "#keys")
        expect(page.locator(TREE_NAMES)).to_contain_text(["outage"])
        with block_requests(page, "**/api/key*"):
            show_view(page, "#keys?key=outage")
            expect(page.locator("#key-error")).to_contain_text("Cannot reach the dashboard server")
        expect_value(page, "before")
        open_form(page, "edit")
        with block_requests(page, "**/api/put"):
            submit_form(page, "may or may not have been applied", "after")
        submit_form(page, "Saved")
    assert kv.get("outage").value == b"after"


def test_write_outcome_is_shown_after_form_is_cancelled(page: Page, kv: Client) -> None:
    kv.put("too/late", "v")
    show_view(page, "#keys?key=too/late")
    expect(page.locator("#key-name")).to_contain_text("too/late")
    open_form(page, "delete")
    # Submit and cancel in one step, before the response can arrive.
    page.locator("#key-form button").evaluate_all("buttons => buttons.forEach(b => b.click())")
    expect(page.locator("#key-outcome")).to_contain_text("Deleted.")


def test_create_delete_and_restore_key(page: Page, kv: Client) -> None:
    show_view(page, "#keys?prefix=new/")
    expect(page.locator("#tree-status")).to_contain_text("No keys match this prefix.")
    page.locator("#new-name").focus()  # Focusing the field fills in the current prefix.
    for key in ("End", "k", "Enter"):
        page.keyboard.press(key)
    submit_form(page, "Saved", "one")
    expect_tree(page, "k")
    open_form(page, "delete")
    submit_form(page, "Deleted.")
    expect(page.locator("#key-details")).to_contain_text("This key was deleted.")
    assert kv.get("new/k") is None
    page.locator("#key-versions a").first.click()
    open_form(page, "revert")
    submit_form(page, "Saved")
    expect_tree(page, "k")
    assert kv.get("new/k").value == b"one"


def test_restricted_certificate_is_limited_to_own_grants_and_leases(
    browser: Browser, cluster: Cluster, kv: Client
) -> None:
    issue(cluster.authority, cluster.directory / "certs", "team", "client")
    kv.access.grant("team", read=["shared/team/"], write=["team/"])
    for key in ("shared/team/k", "shared/rival/k", "hidden"):
        kv.put(key, "v")
    leased_revision = kv.put("team/k", "v", ttl=600).mod_revision
    with (
        Dashboard(cluster, "--allow-writes", principal="team") as dashboard,
        new_page(browser) as page,
    ):
        log_in(page, dashboard.link)
        show_view(page, "#keys")
        expect_tree(page, "shared/", "team/")
        expect(page.locator("#tree-status")).to_contain_text("Showing only keys")
        show_view(page, "#keys?key=hidden")
        expect(page.locator("#key-error")).to_contain_text('"hidden"')
        show_view(page, "#keys?key=shared/team/k")
        open_form(page, "edit")
        submit_form(page, '"shared/team/k"')
        show_view(page, f"#keys?key=team/k&revision={leased_revision}")
        expect(page.locator("#key-name")).to_contain_text("team/k")
        kv.delete("team/k")
        open_form(page, "revert")
        submit_form(page, "another user")


# Accessibility and scale


def test_every_view_is_accessible_in_both_themes_and_fits_a_phone(
    browser: Browser, dashboard: Dashboard, kv: Client
) -> None:
    long_key = "seen/" + "long" * 100
    first_revision = kv.put(long_key, '{"a": 1, "b": "x"}', ttl=600).mod_revision
    kv.put(long_key, '{"a": 2, "b": "x"}', ignore_lease=True)
    kv.put("seen/folder/k", bytes(100))
    kv.access.grant("app", write=[long_key])
    kv.access.assign("app", "writer")
    kv.access.revoke("attacker", serial=1_700_000_000_000, until=2**40)
    with (
        kv.lock(long_key + "lock", ttl=600),
        new_page(browser) as page,
        new_page(browser, 360, 780) as phone,
    ):
        log_in(page, dashboard.link)
        log_in(phone, dashboard.link)
        for view, ready_selector in (
            ("#cluster?prefix=seen/", "#row-container .put"),
            ("#keys?prefix=seen/", "#tree-rows .folder"),
            (f"#keys?key={long_key}", "#key-value .field"),
            (
                f"#keys?key={long_key}&revision={first_revision}&against={first_revision + 1}",
                "#key-value ins",
            ),
            ("#leases", "#locks a"),
            ("#access", "#revoked td"),
        ):
            for device in (page, phone):
                show_view(device, view)
                expect(device.locator(ready_selector).first).to_be_visible()
            assert find_violations(page) == [], view
            expect(phone.locator("html")).to_have_js_property("scrollWidth", 360)
        show_view(page, "#cluster")
        page.locator("#row-container .put:not([hidden])").first.click()
        expect(page.locator("#entry-nodes table")).to_be_visible()
        assert find_violations(page) == []
        page.goto(f"http://127.0.0.1:{dashboard.port}/enter#wrong")
        assert find_violations(page) == []


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("key_template", "fanout"),
    [
        pytest.param("{}/{}", 1_000, id="a thousand folders"),
        pytest.param("{}:{}", 100, id="one folder"),
        pytest.param("{}:{}/k", 100, id="a folder per key"),
    ],
)
def test_tree_works_with_many_keys(
    browser: Browser, tmp_path: Path, key_template: str, fanout: int
) -> None:
    """`test_tree.py` asserts that the work does not grow with the number of keys."""
    with Cluster(tmp_path / "cluster", 1) as cluster, new_page(browser) as page:
        cluster.start()
        cluster.wait_serving()
        with cluster.client(timeout=60) as kv, Dashboard(cluster, "--allow-writes") as dashboard:
            with kv.pipeline() as pipeline:
                for i in range(fanout):
                    pipeline.put(key_template.format("000", f"{i:03}"), "v")
            prefix_template = key_template[:3]
            source_prefix = prefix_template.format("000").encode()
            for i in range(1, fanout):
                kv.execute(ops.Copy(source_prefix, prefix_template.format(f"{i:03}").encode()))
            assert kv.count() == fanout * fanout
            log_in(page, dashboard.link)
            names = page.locator(TREE_NAMES)
            page.locator("#views [href='#keys']").first.click()
            expect(names.nth(39)).to_be_attached()
            kv.put("!", "first")
            expect(names.first).to_have_text("!")
            show_view(page, "#keys?prefix=039")
            expect(names.first).to_have_text(re.compile("^039"))
            page.reload()
            expect(names.first).to_have_text(re.compile("^039"))
            show_view(page, "#keys?key=!")
            open_form(page, "edit")
            kv.put("!", "by another")
            submit_form(page, "Another client modified this key", "mine")
