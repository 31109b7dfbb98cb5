"""The ways into the dashboard, in a real browser: its link and its form, each directly and below a
path of nginx with TLS."""

import shutil
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread
from urllib.parse import quote, urlsplit

import pytest

pytest.importorskip("aiohttp", reason="aiohttp is not installed")

from tests.support.dashboard.browser import Browser, Page, chromium
from tests.support.dashboard.nginx import nginx, proxy
from tests.support.dashboard.running import Dashboard
from tests.support.processes.cluster import Cluster

pytestmark = pytest.mark.skipif(chromium() is None, reason="chromium is not installed")

SECRET = "sésame + 100% & #more"
IS_IN = "document.getElementById('health-words').textContent.includes('well')"
IS_FORM = "document.readyState === 'complete' && document.querySelector('[name=secret]')"
IS_WRONG = f"{IS_FORM} && document.getElementById('wrong').checkVisibility()"


class Neighbour(ThreadingHTTPServer):
    """Another program of the dashboard's host. It notes all that it is sent."""

    def __init__(self) -> None:
        heard = self.heard = list[str]()

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                heard.append(f"{self.requestline}\n{self.headers}")
                self.send_response_only(200)
                self.end_headers()
                self.wfile.write(b"<html>next door")

        super().__init__(("127.0.0.1", 0), Handler)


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
def dashboard(served: Cluster) -> Iterator[Dashboard]:
    with Dashboard(served, "--allow-writes", secret=SECRET) as started:
        yield started
        assert "Traceback" not in started.lines


@pytest.fixture(scope="module")
def neighbour() -> Iterator[Neighbour]:
    with Neighbour() as server:
        Thread(target=server.serve_forever).start()
        yield server
        server.shutdown()


@pytest.fixture(scope="module", params=["directly", "nginx"])
def url(
    request: pytest.FixtureRequest,
    tmp_path_factory: pytest.TempPathFactory,
    dashboard: Dashboard,
    neighbour: Neighbour,
) -> Iterator[str]:
    """Where the browser finds the dashboard."""
    if request.param == "directly":
        yield f"http://127.0.0.1:{dashboard.port}/"
        return
    for name, path in (("nginx", nginx()), ("openssl", shutil.which("openssl"))):
        if path is None:
            pytest.skip(f"{name} is not installed")
    directory = tmp_path_factory.mktemp("nginx")
    with proxy(directory, dashboard.port, neighbour.server_port) as root:
        yield f"{root}/dkv/"
    assert "secret" not in (directory / "access.log").read_text()


@pytest.fixture
def page(browser: Browser) -> Iterator[Page]:
    opened = browser.open("about:blank")
    yield opened
    browser.close(opened)


def submit(page: Page, secret: str) -> None:
    page.wait(IS_FORM)
    page.type("[name=secret]", secret)
    page.click("button")


def test_the_form_refuses_a_wrong_secret_and_lets_the_right_one_in(page: Page, url: str) -> None:
    page.go(url.removesuffix("/"))
    page.wait(f"{IS_FORM} && !({IS_WRONG})")
    submit(page, "wrong")
    page.wait(IS_WRONG)
    submit(page, SECRET)
    page.wait(IS_IN)
    assert page.run("location.href") == url
    page.reload()
    page.wait(IS_IN)
    assert page.complaints == []


def test_the_url_of_a_view_survives_the_form(page: Page, url: str) -> None:
    page.go(f"{url}#keys?prefix=a/")
    submit(page, SECRET)
    page.wait(IS_IN)
    assert page.run("location.href") == f"{url}#keys?prefix=a/"


def test_the_link_opens_a_live_page_whose_save_keeps_the_leader_of_an_election(
    page: Page, url: str, dashboard: Dashboard, served: Cluster
) -> None:
    page.go(f"{url.removesuffix('/')}?{urlsplit(dashboard.link).query}")
    page.wait(IS_IN)
    assert page.run("location.href") == url
    page.reload()
    page.wait(IS_IN)
    with served.client() as kv:
        election = kv.election(f"web{len(url)}", ttl=600)
        with election.lead("the address"):
            before = election.leader()
            key = repr(before.key.decode())
            page.wait(f"document.getElementById('window').textContent.includes({key})")
            page.visit(f"#keys?key={before.key.decode()}")
            page.wait_for_text("#key-value", "the address")
            page.click("#edit")
            page.run("document.querySelector('textarea').value = '\"'.repeat(900_000); 0")
            page.click("#key-form button")  # more than nginx takes by default
            page.wait_for_text("#key-value", '"""')
            after = election.leader()
            assert (after.value, after.lease) == (b'"' * 900_000, before.lease)
    assert page.complaints == []


def test_neighbours_get_nothing_and_their_links_lock_nobody_out(
    page: Page, url: str, neighbour: Neighbour
) -> None:
    page.go(f"{url}?secret={quote(SECRET)}")
    page.wait(IS_IN)
    own = urlsplit(url)
    places = [f"http://{own.hostname}:{neighbour.server_port}{own.path}api/stream"]
    if own.path != "/":
        places.append(f"https://{own.netloc}/other/")
    for place in places:
        page.run(f"location.href = {place!r}")
        page.wait("document.body.textContent === 'next door'")
        page.go(f"{url}#secret=planted")
        page.wait(IS_FORM)
        page.go(f"{url}?secret=planted")
        page.wait(IS_WRONG)
        page.go(url)
        page.wait(IS_IN)
    assert len(neighbour.heard) >= len(places)
    for words in ("cookie", "secret", "more"):
        assert words not in "".join(neighbour.heard).lower()
