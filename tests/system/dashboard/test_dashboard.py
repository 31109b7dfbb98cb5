"""The dashboard as a person sees it: in a real browser, with three real nodes."""

import json
import signal
import statistics
import subprocess
import sys
import time
from base64 import b64encode
from collections.abc import Iterator
from pathlib import Path

import pytest

pytest.importorskip("aiohttp", reason="aiohttp is not installed")

from tests.support.dashboard.accessibility import obstacles
from tests.support.dashboard.browser import Browser, Page, chromium
from tests.support.dashboard.running import Dashboard
from tests.support.processes.cluster import Cluster, issue
from tests.support.sizes import IS_LONG

ROWS = "[...document.querySelectorAll('#window .row:not([hidden])')]"
pytestmark = pytest.mark.skipif(chromium() is None, reason="chromium is not installed")


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with Browser() as started:
        yield started


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("dashboard") / "cluster") as started:
        started.start()
        started.wait_serving()
        yield started


@pytest.fixture(scope="module")
def dashboard(served: Cluster) -> Iterator[Dashboard]:
    with Dashboard(served) as started:
        yield started


@pytest.fixture
def page(browser: Browser, dashboard: Dashboard) -> Iterator[Page]:
    opened = browser.open(dashboard.link)
    opened.wait("document.getElementById('health-words').textContent.includes('are well')")
    yield opened
    assert opened.complaints == []
    browser.close(opened)


def put(cluster: Cluster, key: str | bytes, value: str | bytes = "v", who: str = "admin") -> None:
    with cluster.client(principal=who) as kv:
        kv.put(key, value)


def row_of(key: str) -> str:
    """A JavaScript expression for the row that shows this key."""
    return f"{ROWS}.find(r => r.querySelector('.key').textContent === {key!r})"


# -- the log -------------------------------------------------------------------------------------
@pytest.mark.scalable
def test_an_entry_appears_soon_and_then_as_applied_on_every_node(
    page: Page, served: Cluster
) -> None:
    page.run(f"""(() => {{
        window.seen = {{}}
        const look = () => {{
          for (const row of {ROWS}) seen[row.querySelector('.key').textContent] ??= Date.now()
          requestAnimationFrame(look)
        }}
        look()
    }})()""")
    waits_ms = []
    with served.client() as kv:
        for i in range(7):
            began_ms = time.time() * 1_000
            kv.put(f"soon/{i}", "v")
            waits_ms.append(page.wait(f"seen['soon/{i}']") - began_ms)
    print("seen after (ms)", sorted(round(w) for w in waits_ms))
    assert not IS_LONG or statistics.median(waits_ms) < 500  # that needs an idle machine
    row = row_of("soon/6")
    page.wait(f"{row}.querySelectorAll('.mark.applied').length === 3")
    page.wait(f"{row}.querySelector('.ms').textContent.endsWith('ms')")
    page.wait(f"{row}.querySelector('.revision').textContent !== ''")
    assert page.run(f"{row}.querySelector('.author').textContent") == "admin"
    assert page.run(f"{row}.querySelector('.size').textContent") == "1 B"


def test_filters_select_by_key_prefix_and_by_author(page: Page, served: Cluster) -> None:
    put(served, "red/1")
    put(served, "blue/1")
    put(served, "red/2", who="writer")
    page.wait(row_of("red/2"))
    page.type("#filter [name=prefix]", "red/")
    page.wait(f"{ROWS}.length > 1 && !({row_of('blue/1')})")
    page.type("#filter [name=author]", "writer")
    page.wait(f"{ROWS}.length === 1 && {row_of('red/2')}")
    put(served, "red/3", who="writer")
    page.wait(row_of("red/3"))
    page.type("#filter [name=author]", "nobody")
    page.wait("document.getElementById('log-words').textContent === 'No command matches yet.'")


def test_a_paused_page_does_not_move_and_counts_newer_entries(page: Page, served: Cluster) -> None:
    put(served, "still/1")
    page.wait(row_of("still/1"))
    page.click("#pause")
    put(served, "still/2")
    page.wait("/[0-9] newer/.test(document.getElementById('log-words').textContent)")
    assert page.run(f"!({row_of('still/2')})")
    page.click("#pause")
    page.wait(row_of("still/2"))


def test_scrolling_down_pauses_and_loads_older_entries(page: Page, served: Cluster) -> None:
    with served.client() as kv, kv.pipeline() as many:
        for i in range(2_500):
            many.put(f"many/{i}", "v")
    put(served, "many/last")  # the puts of a pipeline may be applied in any order
    page.wait(row_of("many/last"))
    page.reload()
    page.wait(row_of("many/last"))
    page.run("document.getElementById('rows').scrollTop = 1e7")
    page.wait("document.getElementById('pause').textContent === 'Resume'")
    is_at_end = "document.getElementById('log-words').textContent.includes('no older entries')"
    page.wait(f"(document.getElementById('rows').scrollTop += 1e6, {is_at_end})")
    # The rows of earlier tests are below it.
    page.wait(f"(document.getElementById('rows').scrollTop -= 100, {row_of('many/3')})")
    assert page.run(f"{ROWS}.length") < 80


def test_the_log_shows_changes_of_keys_and_the_rest_by_a_switch(
    page: Page, served: Cluster
) -> None:
    session = f"{ROWS}.some(row => row.querySelector('.op').textContent === 'session end')"
    put(served, "switched/1")
    put(served, "switched/2")
    page.wait(row_of("switched/2"))
    assert not page.run(session)
    page.click("#filter [name=all]")
    page.wait(session)
    page.reload()
    page.wait(f"{session} && document.querySelector('#filter [name=all]').checked")


# -- an entry ------------------------------------------------------------------------------------
def test_a_row_leads_to_its_key_which_is_read_only_without_allow_writes(
    page: Page, served: Cluster
) -> None:
    put(served, b"<img src=x onerror=alert(1)>\xff", "the value")
    row = row_of("<img src=x onerror=alert(1)>\\xff")
    page.wait(f"!{row}.click()")
    page.wait("document.querySelectorAll('#entry-nodes tr').length === 4")
    page.click("#entry a")
    page.wait_for_text("#key-value", "the value")
    assert (
        page.run("[...document.querySelectorAll('#key button')].some(b => b.checkVisibility())")
        is False
    )
    assert not page.run("document.getElementById('entry').open")


def test_an_open_entry_shows_a_node_that_gets_it_later(page: Page, served: Cluster) -> None:
    leader = served.leader()
    late = next(each for name, each in served.processes.items() if name != leader)
    late.send_signal(signal.SIGSTOP)
    try:
        put(served, "comes/late")
        page.wait(row_of("comes/late"))
        page.run(f"{row_of('comes/late')}.click()")
        page.wait("document.querySelector('#entry-nodes table')")
    finally:
        late.send_signal(signal.SIGCONT)
    page.wait("document.querySelectorAll('#entry-nodes tr').length === 4")


# -- leases --------------------------------------------------------------------------------------
def test_a_lock_is_shown_with_its_holder_and_its_waiter(page: Page, served: Cluster) -> None:
    name = "<i>" + "long" * 100
    cells = "[...document.querySelectorAll('#locks td')].map(cell => cell.textContent).join('|')"
    with (
        served.client() as kv,
        served.client(principal="writer") as other,
        other.lease(600) as lease,
    ):
        with kv.election(name, ttl=600).lead("the address") as token:
            waiter = other.put(f"{name}/{lease.id:x}", "", lease=lease).key_revision
            page.wait(f"{cells} === '{name}|admin|{token:,}|writer'")
            page.wait(
                f"document.getElementById('leases').textContent.includes('{lease.id:x}writer')"
            )
            assert "the address" not in page.text("body")
            page.click("#locks a")
            page.wait_for_text("#key-value", "the address")
        page.wait(f"{cells} === '{name}|writer|{waiter:,}|\u2013'")
    page.wait("document.getElementById('leases-words').textContent === '0 in all'")


# -- grants and revocations ----------------------------------------------------------------------
def cells_of(table: str) -> str:
    """A JavaScript expression for the text of a table: a line per row, with | between cells."""
    rows = f"[...document.getElementById('{table}').rows]"
    return f"{rows}.map(row => [...row.cells].map(cell => cell.textContent).join('|')).join('\\n')"


def test_grants_and_revocations_are_shown_live_and_never_executed(
    page: Page, served: Cluster
) -> None:
    hostile = "<img src=x onerror=alert(1)>\u202e\n"
    long = "k" * 1_000
    shown = "<img src=x onerror=alert(1)>\\u{202e}\\n*"
    words = "document.getElementById('grants-words').textContent"
    page.visit("#cluster?all=1")
    with served.client() as kv:
        kv.access_grant("app", read=[hostile], write=[long, b"\xff"])
        kv.access_revoke("thief", serial=1_700_000_000_000, until=2**40, key=b"k" * 32)
        for line in (f"app|read|{shown}|admin, ", "app|write|\\xff*|admin, "):
            page.wait(f"{cells_of('grants')}.includes({line!r})")
        page.wait(f"/thief.certificates .* 2023.*, and a key.admin, /.test({cells_of('revoked')})")
        page.wait(f"{words}.startsWith('Grants are not required')")
        page.wait(row_of(f"grant app read {shown}"))
        page.run(f"{row_of('revoke thief')}.click()")
        assert "Changerevoke thief" in page.text("#entry-facts")
        assert page.run("document.querySelector('#entry a')") is None
        page.press("Escape")
        assert page.run("document.querySelector('main img')") is None
        kv.access_remove("app")
        kv.access_require(True)
        try:
            page.wait(f"{cells_of('grants')}.includes('app|nothing')")
            page.wait(f"{words}.startsWith('Grants are required')")
        finally:
            kv.access_require(False)


def test_a_restricted_dashboard_says_so_and_gives_a_visitor_no_more_than_its_grants(
    browser: Browser, served: Cluster
) -> None:
    issue(served.authority, served.directory / "certs", "team", "writer")
    with served.client() as kv, Dashboard(served, "--allow-writes", who="team") as dashboard:
        kv.access_grant("team", read=["team/"])
        kv.access_grant("rival", write=["hidden/"])
        kv.put("team/k", "ours")
        with kv.lock("hidden/lock", ttl=600):
            kv.put("hidden/k", "theirs")
            page = browser.open(dashboard.link)
            page.wait("document.getElementById('limited').checkVisibility()")
            page.wait("document.getElementById('health-words').textContent.includes('are well')")
            page.wait(f"/^team.read.team\\/\\*.admin, .*$/.test({cells_of('grants')})")
            page.wait(
                "import('./page/store.js').then(m => (window.store = m.store)) && store.leases.rows"
            )
            known = page.run("JSON.stringify(store)")
        assert ("hidden" in known, "rival" in known) == (False, False)
        assert page.text("#log-words") == "Only an admin may read the log."
        assert obstacles(page) == []
        assert page.complaints == []

        def status_of(url: str, **body: object) -> object:
            post = f"method: 'POST', body: {json.dumps(body)!r}, " if body else ""
            options = f"{{ {post}headers: {{ 'X-Dkv-Token': store.token }} }}"
            asked = f"import('./page/requests.js').then(m => m.ask({url!r}, {options}))"
            return page.run(f"{asked}.then(() => 200, error => error.status)")

        ours, theirs = (b64encode(key).decode() for key in (b"team/k", b"hidden/k"))
        for what in ("key", "history"):
            assert [status_of(f"api/{what}?key={key}") for key in (ours, theirs)] == [200, 403]
        assert status_of("api/put", key=ours, value="", expected=0) == 403
        assert status_of("api/delete", key=theirs, expected=1) == 403
        browser.close(page)


def test_a_readers_dashboard_shows_leases_without_their_keys(
    browser: Browser, served: Cluster
) -> None:
    with served.client() as kv, kv.lock("not/shown"), Dashboard(served, who="reader") as dashboard:
        page = browser.open(dashboard.link)
        page.wait("document.getElementById('limited').checkVisibility()")
        page.wait(f"{cells_of('leases')}.includes('|1, not shown')")
        assert page.text("#locks-words").startswith("Only those")
        assert page.complaints == []
        browser.close(page)


def test_a_revoked_dashboard_says_so_and_forgets_what_it_has_read(
    browser: Browser, served: Cluster
) -> None:
    made = issue(served.authority, served.directory / "certs", "stolen", "admin")
    with served.client() as kv, Dashboard(served, who="stolen") as dashboard:
        kv.put("read/before", "v")
        kv.access_grant("known", read=["read/"])
        page = browser.open(dashboard.link)
        page.wait(f"{row_of('read/before')} && {cells_of('grants')}.includes('known')")
        kv.access_revoke("stolen", serial=made.serial, until=made.not_after)
        for _visit in range(2):
            page.wait("/refuses .* revoked/.test(document.getElementById('health').textContent)")
            page.wait(f"{ROWS}.length === 0 && {cells_of('grants')} === ''")
            page.wait(
                "[...document.querySelectorAll('.role')].every(e => e.textContent === 'refuses')"
            )
            page.wait("!document.getElementById('terms').checkVisibility()")
            assert not page.run("document.getElementById('limited').checkVisibility()")
            page.reload()
        browser.close(page)


# -- appearance ------------------------------------------------------------------------------------
@pytest.mark.parametrize("width", [360, 768, 1200])
def test_the_page_never_scrolls_sideways(
    browser: Browser, dashboard: Dashboard, served: Cluster, width: int
) -> None:
    """The browser of a phone widens the window step by step if the page demands more width."""
    put(served, "long/" + "k" * 2_000)
    page = browser.open(dashboard.link, width, 780)
    page.wait(f"{ROWS}.length > 3 && document.querySelectorAll('.node').length === 3")
    page.wait("document.querySelector('#plot-lag path.a').getAttribute('d').split('L').length > 3")
    assert page.run("innerWidth") == width
    assert page.run("document.documentElement.scrollWidth") <= width
    rows = "document.getElementById('rows')"
    assert page.run(f"{rows}.scrollWidth <= {rows}.clientWidth")
    browser.close(page)


def test_the_keyboard_reaches_everything_in_order(page: Page, served: Cluster) -> None:
    put(served, "reached")
    page.wait(row_of("reached"))
    reached = []
    for _ in range(10):
        page.press("Tab")
        reached.append(
            page.run("(e => e.id || e.name || e.hash || e.className)(document.activeElement)")
        )
        assert page.run(
            "(s => s.outlineStyle !== 'none' && s.outlineWidth !== '0px')"
            "(getComputedStyle(document.activeElement))"
        ), reached
    assert " ".join(reached[:9]) == "#cluster #keys #leases #access theme prefix author all pause"
    assert reached[9].startswith("row")
    page.press("Tab", shift=True)
    page.press("Tab")
    page.press("ArrowDown")
    assert page.text("#pause") == "Resume"
    page.press("Enter")
    page.wait("document.getElementById('entry').open")


def test_the_chosen_theme_stays_after_a_reload(page: Page) -> None:
    before = page.run("getComputedStyle(document.body).backgroundColor")
    page.click("#theme")
    after = page.run("getComputedStyle(document.body).backgroundColor")
    page.reload()
    assert page.run("getComputedStyle(document.body).backgroundColor") == after != before
    page.click("#theme")


# -- faults ----------------------------------------------------------------------------------------
def test_a_dead_leader_and_the_next_election_are_shown(page: Page, served: Cluster) -> None:
    leader = served.leader()
    words = "document.getElementById('health-words').textContent"
    page.wait(f"{words}.startsWith({leader!r})")
    served.kill(leader)
    page.wait(f"{words}.includes('{leader} does not answer') && !{words}.startsWith({leader!r})")
    page.wait("/1 election seen/.test(document.getElementById('terms-words').textContent)")
    page.wait("document.querySelectorAll('#terms li').length >= 2")
    page.wait("document.querySelector('.node.silent .why').textContent.includes('nothing answers')")
    put(served, "after/the/election")
    page.wait(f"{row_of('after/the/election')}.querySelectorAll('.mark.applied').length === 2")
    served.start(leader)
    page.wait(f"{words}.includes('are well')")
    page.wait(f"{row_of('after/the/election')}.querySelectorAll('.mark.applied').length === 3")


def test_without_a_majority_the_page_says_that_there_is_no_leader(
    page: Page, served: Cluster
) -> None:
    words = "document.getElementById('health-words').textContent"
    gone = [n for n in served.names if n != served.leader()]
    for name in gone:
        served.kill(name)
    page.wait(f"{words}.startsWith('Nobody leads')")
    page.wait(f"{words}.includes('{gone[0]}, {gone[1]} do not answer')")
    served.start(*gone)
    page.wait(f"{words}.includes('are well')")


def test_a_page_says_that_its_dashboard_is_gone_and_reconnects(
    browser: Browser, served: Cluster
) -> None:
    secret = "the same after a restart"
    with Dashboard(served, secret=secret) as dashboard:
        page = browser.open(dashboard.link)
        page.wait("document.getElementById('health-words').textContent.includes('are well')")
    page.wait("/lost its connection/.test(document.getElementById('trouble').textContent)")
    with Dashboard(served, secret=secret, port=dashboard.port):
        page.wait("document.getElementById('trouble').hidden")
        page.wait("document.getElementById('health-words').textContent.includes('are well')")
    with Dashboard(served, port=dashboard.port):
        page.wait("/open the new link/.test(document.getElementById('trouble').textContent)")
    browser.close(page)


# -- the command ---------------------------------------------------------------------------------
def test_the_dashboard_stops_normally_while_a_page_is_open(
    browser: Browser, served: Cluster
) -> None:
    with Dashboard(served) as dashboard:
        page = browser.open(dashboard.link)
        page.wait("document.getElementById('health-words').textContent.includes('are well')")
        assert dashboard.stop() == 0
        assert "Traceback" not in dashboard.lines
        browser.close(page)


def run_ctl(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "dkv_cli.ctl.main", *arguments],
        capture_output=True,
        text=True,
        timeout=30,
    )


def test_a_port_in_use_is_reported_in_a_sentence(dashboard: Dashboard, served: Cluster) -> None:
    credentials = [f"--{name}={path}" for name, path in served.client_options().items()]
    listen = f"--listen=127.0.0.1:{dashboard.port}"
    done = run_ctl("--endpoint", served.endpoints()[0], *credentials, "dashboard", listen)
    assert done.returncode == 2
    assert "choose another" in done.stderr


def test_without_aiohttp_the_command_says_what_to_install(tmp_path: Path) -> None:
    (tmp_path / "aiohttp.py").write_text("raise ModuleNotFoundError(name='aiohttp')\n")
    done = subprocess.run(
        [
            sys.executable,
            "-m",
            "dkv_cli.ctl.main",
            "--insecure",
            "--endpoint=127.0.0.1:1",
            "dashboard",
        ],
        capture_output=True,
        text=True,
        timeout=30,
        env={"PYTHONPATH": str(tmp_path), "PATH": ""},
    )
    assert done.returncode == 2
    assert "pip install '.[dashboard]'" in done.stderr
