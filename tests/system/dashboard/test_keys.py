"""The dashboard's view of keys, in a real browser."""

import json
import time
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path

import pytest

pytest.importorskip("aiohttp", reason="aiohttp is not installed")

from dkv.client import Client
from tests.support.dashboard.accessibility import obstacles
from tests.support.dashboard.browser import Browser, Page, chromium
from tests.support.dashboard.running import Dashboard
from tests.support.processes.cluster import Cluster, issue
from tests.support.sizes import IS_LONG

pytestmark = pytest.mark.skipif(chromium() is None, reason="chromium is not installed")

NAMES = "[...document.querySelectorAll('#tree-rows .name')].map(name => name.textContent)"


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with Browser() as started:
        yield started


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("dashboard") / "cluster", 1) as started:
        started.start()
        started.wait_serving()
        yield started


@pytest.fixture(scope="module")
def kv(served: Cluster) -> Iterator[Client]:
    with served.client() as client:
        yield client


@pytest.fixture(scope="module")
def dashboard(served: Cluster) -> Iterator[Dashboard]:
    with Dashboard(served, "--allow-writes") as started:
        yield started
        assert "Traceback" not in started.lines


@pytest.fixture(scope="module")
def tab(browser: Browser, dashboard: Dashboard) -> Page:
    opened = browser.open(dashboard.link)
    opened.wait("document.body.classList.contains('writable')")
    return opened


@pytest.fixture
def page(tab: Page) -> Iterator[Page]:
    yield tab
    complaints = tab.complaints
    tab.complaints = []
    assert [each for each in complaints if "409" not in each] == []


def lists(page: Page, *names: str) -> None:
    page.wait(f"JSON.stringify({NAMES}) === JSON.stringify({json.dumps(names)})")


def shows(page: Page, value: str) -> None:
    page.wait(f"document.querySelector('#key-value pre').textContent === {json.dumps(value)}")


def follow(page: Page, within: str, words: str) -> None:
    """Click on the link whose text begins with these words."""
    links = f"[...document.querySelectorAll('{within} a')]"
    page.wait(f"!{links}.find(a => a.textContent.startsWith({json.dumps(words)})).click()")


def begin(page: Page, write: str) -> None:
    page.wait(f"document.getElementById({write!r}).checkVisibility()")
    page.click(f"#{write}")


def submit(page: Page, outcome: str, text: str | None = None) -> None:
    if text is not None:
        page.run(f"document.querySelector('textarea').value = {json.dumps(text)}; 0")
    page.click("#key-form button")
    page.wait_for_text("#key-outcome", outcome)


# -- the tree --------------------------------------------------------------------------------------
def test_any_name_is_shown_as_text_and_has_a_url(page: Page, kv: Client) -> None:
    hostile = "<img src=x onerror=alert(1)>&#?%+ é"
    keys = {
        b"odd/": "(the folder's own key)",
        f"odd/{hostile}".encode(): hostile,
        "odd/\ufeff\u202e".encode(): "\\u{feff}\\u{202e}",
        b"odd/\xff\n\\" + b"\xff" * 4_089: "\\xff\\n\\\\" + "\\xff" * 4_089,
    }
    for number, key in enumerate([*keys, b"odd//twice"]):
        kv.put(key, f"<b>{number}")
    page.visit("#keys?prefix=odd/")
    own, *others = keys.values()
    lists(page, own, "/", *others)
    for number, name in enumerate(keys.values()):
        follow(page, "#tree-rows", name)
        shows(page, f"<b>{number}")
    page.reload()
    shows(page, "<b>3")
    follow(page, "#tree-rows", "/")
    lists(page, "twice")
    assert page.run("location.hash") == "#keys?prefix=odd//"
    assert page.run("document.querySelector('main img, main b')") is None
    page.run("history.back()")
    shows(page, "<b>3")


def test_pages_turn_and_a_link_finds_a_key_on_a_later_one(page: Page, kv: Client) -> None:
    with kv.pipeline() as many:
        for i in range(250):
            many.put(f"paged/{i:03}", str(i))
    page.visit("#keys?prefix=paged/")
    lists(page, *(f"{i:03}" for i in range(100)))
    for link, first in (("Next", 100), ("Next", 200), ("Previous", 100), ("First", 0)):
        follow(page, "#tree-pages", link)
        lists(page, *(f"{i:03}" for i in range(first, min(first + 100, 250))))
    page.type("#tree-prefix", "24")
    lists(page, *(str(i) for i in range(240, 250)))
    page.visit("#keys?key=paged/170")
    shows(page, "170")
    kv.put("paged/170", "followed")
    shows(page, "followed")
    kv.delete("paged/170")
    page.wait_for_text("#key-facts", "This key was deleted.")


def test_the_keyboard_walks_the_tree_and_edits(page: Page, kv: Client) -> None:
    for key in ("walk/a/1", "walk/b/1", "walk/b/2"):
        kv.put(key, key)
    page.visit("#keys?prefix=walk/")
    lists(page, "a/", "b/")
    page.run("document.getElementById('tree-prefix').focus()")
    for key in ("Enter", "ArrowDown", "ArrowRight"):
        page.press(key)
    lists(page, "1", "2")
    page.press("ArrowLeft")
    lists(page, "a/", "b/")
    page.press("Enter")
    lists(page, "1")
    page.press("Enter")
    shows(page, "walk/a/1")
    kv.put("walk/a/0", "")
    lists(page, "0", "1")
    assert page.run("document.activeElement.title") == "walk/a/1"
    for key in ("Tab", "Enter", "Tab", "Enter"):  # Edit, and from the text to Save
        page.press(key)
    page.wait_for_text("#key-outcome", "Saved as revision")


# -- a key -----------------------------------------------------------------------------------------
def test_json_is_indented_without_another_change_and_binary_is_hex(page: Page, kv: Client) -> None:
    kv.put("json", '{"n":12345678901234567890,"n":[1.0,{ }],"s":"a,\\"{"}')
    kv.put("binary", b"\0\xffA")
    page.visit("#keys?key=json")
    shows(
        page,
        '{\n  "n": 12345678901234567890,\n  "n": [\n    1.0,\n    { }\n  ],\n  "s": "a,\\"{"\n}',
    )
    page.visit("#keys?key=binary")
    shows(page, f"000000  {'00 ff 41':48} ··A")


def test_a_long_string_that_is_cut_off_is_still_one_string(page: Page, kv: Client) -> None:
    """Else each of its quotes would begin a search to the end of the text."""
    kv.put("quotes", json.dumps(['"' * 30_000]))
    page.visit("#keys?key=quotes")
    page.wait_for_text("#key-value button", "Show all 60.0 kB")
    assert page.run("document.querySelectorAll('#key-value pre .string').length") == 1


def test_any_two_versions_are_compared(page: Page, kv: Client) -> None:
    lines = [f"line {i}" for i in range(12)]
    first = kv.put("past", "\n".join(lines)).key_revision
    for i in range(21):
        kv.put("past", "\n".join([*lines[:6], f"<b>{i}", *lines[7:9], *lines[10:]]))
    page.visit("#keys?key=past")
    follow(page, "#key-versions", "Changes")
    page.wait_for_text("#key-value", "  line 5\n- <b>19\n+ <b>20\n  line 7\n")
    page.click("#key-older button")
    page.wait("document.getElementById('key-versions').rows.length === 1 + 22")
    page.run(
        f"(s => {{ s.value = {first}; s.dispatchEvent(new Event('change')) }})"
        "(document.getElementById('key-against'))"
    )
    shows(
        page,
        "… \n  line 3\n  line 4\n  line 5\n- line 6\n+ <b>20\n"
        "  line 7\n  line 8\n- line 9\n  line 10\n  line 11\n",
    )
    kv.compact()
    page.reload()
    page.wait_for_text("#key-trouble", "History begins at revision")
    page.wait_for_text("#key-value", "<b>20")


def test_the_largest_value_is_shown_in_part_and_compared_and_edited_whole(
    page: Page, kv: Client
) -> None:
    value = "".join(f"{i:063}\n" for i in range(3 * 2**13))
    before = kv.put("large", value[:-2] + "x\n").key_revision
    kv.put("large", value)
    page.visit(f"#keys?key=large&against={before}")
    page.wait_for_text("#key-value", f"+ {value[-64:]}")
    kv.put("large", "".join(f"{i:06}\n" for i in range(2_500)))
    page.wait_for_text("#key-value button", "Show all 27,077 lines")
    kv.put("large", value)
    page.visit("#keys?key=large")
    page.wait_for_text("#key-value button", "Show all 1.6 MB")
    # In one step, so that the browser need not lay out the text.
    page.run("['#edit', '#key-form button'].forEach(each => document.querySelector(each).click())")
    page.wait_for_text("#key-outcome", "Saved")
    assert (kv.get("large").value, kv.get("large").version) == (value.encode(), 5)


# -- writes ----------------------------------------------------------------------------------------
@pytest.mark.parametrize(
    ("before", "typed", "after"),
    [
        (b"a\r\nb", "a\nc", b"a\r\nc"),
        (b"a\r\nb\n", "61 0d 0A", b"a\r\n"),
        (b"\xff\0", "ff\n01", b"\xff\1"),
        ("\ufeffé".encode(), None, "\ufeffé".encode()),
    ],
)
def test_an_edit_changes_only_the_bytes_that_were_typed_and_keeps_the_lease(
    page: Page, kv: Client, before: bytes, typed: str | None, after: bytes
) -> None:
    key = f"bytes/{before.hex()}"
    lease = kv.grant(600)
    kv.put(key, before, lease=lease)
    page.visit(f"#keys?key={key}")
    page.wait_for_text("#key-facts", f"{lease:x} of admin, for 10 min")
    begin(page, "edit")
    submit(page, "Saved", typed)
    assert (kv.get(key).value, kv.get(key).lease) == (after, lease)


@pytest.mark.parametrize("write", ["edit", "delete", "revert"])
def test_a_write_that_has_lost_a_race_is_refused_in_words(
    page: Page, kv: Client, write: str
) -> None:
    key = f"race/{write}"
    first = kv.put(key, "first").key_revision
    kv.put(key, "second")
    page.visit(f"#keys?key={key}" + (f"&revision={first}" if write == "revert" else ""))
    page.wait_for_text("#key-name", key)
    begin(page, write)
    kv.put(key, "by another")
    page.wait("document.getElementById('key-versions').rows.length === 1 + 3")
    submit(page, "Somebody has changed this key meanwhile", "mine" if write == "edit" else None)
    assert kv.get(key).value == b"by another"
    if write == "edit":
        assert page.run("document.querySelector('textarea').value") == "mine"
        assert page.run("document.querySelector('#key-value pre').checkVisibility()")
        assert obstacles(page) == []


def test_a_failed_read_is_repeated_and_a_write_without_an_answer_is_uncertain(
    browser: Browser, dashboard: Dashboard, kv: Client
) -> None:
    kv.put("outage", "before")
    page = browser.open(dashboard.link)
    page.wait("document.body.classList.contains('writable')")
    page.visit("#keys")
    page.wait(f"{NAMES}.includes('outage')")
    page.block("*/api/key*")
    page.visit("#keys?key=outage")
    page.wait_for_text("#key-trouble", "does not answer")
    page.block("*/api/put")
    shows(page, "before")
    begin(page, "edit")
    submit(page, "It is not known whether the key was changed", "after")
    page.block()
    submit(page, "Saved")
    assert kv.get("outage").value == b"after"
    browser.close(page)


def test_a_write_tells_its_outcome_even_if_its_form_was_cancelled(page: Page, kv: Client) -> None:
    kv.put("too/late", "v")
    page.visit("#keys?key=too/late")
    page.wait_for_text("#key-name", "too/late")
    begin(page, "delete")
    page.run("document.querySelectorAll('#key-form button').forEach(each => each.click())")
    page.wait_for_text("#key-outcome", "Deleted.")


def test_a_key_is_created_deleted_and_brought_back(page: Page, kv: Client) -> None:
    page.visit("#keys?prefix=new/")
    page.wait_for_text("#tree-words", "No key begins with this.")
    page.type("#new-name", "k")
    page.press("Enter")
    page.wait("document.querySelector('textarea')")
    submit(page, "Saved", "one")
    lists(page, "k")
    begin(page, "delete")
    submit(page, "Deleted.")
    page.wait_for_text("#key-facts", "This key was deleted.")
    assert kv.get("new/k") is None
    page.click("#key-versions a")
    begin(page, "revert")
    submit(page, "Saved")
    lists(page, "k")
    assert kv.get("new/k").value == b"one"


def test_a_restricted_certificate_browses_its_grants_and_cannot_take_a_foreign_lease(
    browser: Browser, served: Cluster, kv: Client
) -> None:
    issue(served.authority, served.directory / "certs", "team", "writer")
    kv.access_grant("team", read=["shared/team/"], write=["team/"])
    for key in ("shared/team/k", "shared/rival/k", "hidden"):
        kv.put(key, "v")
    leased = kv.put("team/k", "v", ttl=600).key_revision
    with Dashboard(served, "--allow-writes", who="team") as dashboard:
        page = browser.open(dashboard.link)
        page.wait("document.body.classList.contains('writable')")
        page.visit("#keys")
        lists(page, "shared/", "team/")
        page.wait_for_text("#tree-words", "Only keys within the grants")
        page.visit("#keys?key=hidden")
        page.wait_for_text("#key-trouble", "has no grant to read")
        page.visit("#keys?key=shared/team/k")
        begin(page, "edit")
        submit(page, "has no grant to write")
        page.visit(f"#keys?key=team/k&revision={leased}")
        page.wait_for_text("#key-name", "team/k")
        kv.delete("team/k")
        begin(page, "revert")
        submit(page, "a lease that belongs to another name")
        browser.close(page)


# -- appearance ------------------------------------------------------------------------------------
def test_every_view_is_accessible_in_both_themes_and_fits_a_phone(
    browser: Browser, dashboard: Dashboard, kv: Client
) -> None:
    long = "seen/" + "long" * 100
    first = kv.put(long, '{"a": 1, "b": "x"}', ttl=600).key_revision
    kv.put(long, '{"a": 2, "b": "x"}', keep_lease=True)
    kv.put("seen/folder/k", bytes(100))
    kv.access_grant("app", write=[long])
    kv.access_user("app", "writer")
    kv.access_revoke("thief", serial=1_700_000_000_000, until=2**40)
    page = browser.open(dashboard.link)
    page.wait("document.body.classList.contains('writable')")
    with kv.lock(long + "lock", ttl=600):
        for view, drawn in (
            ("#cluster?prefix=seen/", "#window .put"),
            ("#keys?prefix=seen/", "#tree-rows .folder"),
            (f"#keys?key={long}", "#key-value .field"),
            (f"#keys?key={long}&revision={first}&against={first + 1}", "#key-value ins"),
            ("#leases", "#locks a"),
            ("#access", "#revoked td"),
        ):
            page.resize(1200, 800)
            page.visit(view)
            page.wait(f"document.querySelector({drawn!r}).checkVisibility()")
            assert obstacles(page) == [], view
            page.resize(360, 780)
            page.wait("document.documentElement.scrollWidth <= 360")
    page.visit("#cluster")
    page.wait("!document.querySelector('#window .put:not([hidden])').click()")
    page.wait("document.querySelector('#entry-nodes table')")
    assert obstacles(page) == []
    page.go(f"http://127.0.0.1:{dashboard.port}/enter#wrong")
    assert obstacles(page) == []
    browser.close(page)


# -- many keys -------------------------------------------------------------------------------------
SHAPES = {"a thousand folders": "{}/{}", "one folder": "{}:{}", "a folder each": "{}:{}/k"}


@pytest.mark.scalable
@pytest.mark.parametrize("shape", [*SHAPES][: None if IS_LONG else 1])
def test_among_many_keys_the_tree_opens_and_follows_and_refuses_a_lost_race(
    browser: Browser, tmp_path: Path, shape: str
) -> None:
    """At its larger size there are a million keys. It prints the times, which tell something only
    on an idle machine; `test_tree.py` asserts that the work does not grow with the keys."""
    side = 1_000 if IS_LONG else 40
    with Cluster(tmp_path / "cluster", 1) as cluster:
        cluster.start()
        cluster.wait_serving()
        with cluster.client(timeout=60) as kv, Dashboard(cluster, "--allow-writes") as dashboard:
            form = SHAPES[shape]
            with kv.pipeline() as many:
                for i in range(side):
                    many.put(form.format("000", f"{i:03}"), "v")
            for i in range(1, side):
                kv.execute(
                    "copy", form[:3].format("000").encode(), form[:3].format(f"{i:03}").encode()
                )
            assert kv.count() == side * side
            page = browser.open(dashboard.link)
            page.wait("document.body.classList.contains('writable')")
            times = [time.monotonic()]
            page.click("#views [href='#keys']")
            page.wait(f"{NAMES}.length >= 40")
            times.append(time.monotonic())
            kv.put("!", "first")
            page.wait(f"{NAMES}[0] === '!'")
            times.append(time.monotonic())
            page.visit("#keys?prefix=039")
            page.wait(f"{NAMES}[0].startsWith('039')")
            times.append(time.monotonic())
            page.reload()
            page.wait(f"{NAMES}[0].startsWith('039')")
            times.append(time.monotonic())
            page.visit("#keys?key=!")
            begin(page, "edit")
            kv.put("!", "by another")
            submit(page, "Somebody has changed this key meanwhile", "mine")
            browser.close(page)
    spans = [round(after - before, 2) for before, after in pairwise(times)]
    steps = dict(zip(("open", "put", "jump", "reload"), spans, strict=True))
    print(f"{side**2:,} keys, {shape}, seconds: {steps}")
