"""Take screenshots of the dashboard.

    python -m tests.support.dashboard.screenshots [DIRECTORY]

The script runs a three-node cluster under load and forces one failover. By default it updates the
images in docs/pictures. Given a directory, it captures every view in every size and theme.
"""

import json
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from random import Random
from threading import Event, Thread
from typing import NamedTuple

from playwright.sync_api import Browser, Page

from dkv.client import RequestError
from tests.support.dashboard.browser import launch_browser, log_in, new_page, show_view
from tests.support.dashboard.process import Dashboard
from tests.support.processes.cluster import Cluster


class Screen(NamedTuple):
    width: int
    height: int
    dark: bool = False


class View(NamedTuple):
    fragment: str
    ready_selector: str
    click_selector: str = ""


_WARMUP_S = 45.0  # Long enough to give the plots some history.
_SCREENS = {
    "light": Screen(1440, 920),
    "dark": Screen(1440, 920, dark=True),
    "narrow": Screen(360, 780),
    "narrow-dark": Screen(360, 780, dark=True),
}
_JSON_KEY = "#keys?key=config/web/server.json"
_LOG_ROW = "#row-container .put:not([hidden])"
_VIEWS = {
    "cluster": View("#cluster", _LOG_ROW),
    "entry": View("#cluster", _LOG_ROW, click_selector=_LOG_ROW),
    "tree": View("#keys?prefix=orders/2026/", "#tree-pages a"),
    "key": View(_JSON_KEY, "#key-value .field"),
    "changes": View(_JSON_KEY, "#key-value .field", click_selector="#key-versions td a"),
    "edit": View(_JSON_KEY, "#key-value .field", click_selector="#edit"),
    "binary": View(
        "#keys?key=config/web/session.key", "#key-value .binary", click_selector="#delete"
    ),
    "leases": View("#leases", "#locks a"),
    "access": View("#access", "#users td"),
}
# The names of the documentation's images, by view and screen.
_DOCUMENTATION_IMAGES = {
    ("cluster", "light"): "light",
    ("key", "light"): "key",
    ("changes", "dark"): "dark",
    ("tree", "narrow"): "narrow",
    ("key", "narrow-dark"): "key-narrow",
}
_CITIES = ("zürich", "lyon", "porto", "graz", "oslo")


def generate_load(cluster: Cluster, stop_event: Event) -> None:
    """Write orders, stock levels and settings until `stop_event` is set."""
    rng = Random(7)
    with cluster.client(principal="writer") as kv, cluster.client(principal="admin") as operator:
        while not stop_event.wait(rng.uniform(0.01, 0.12)):
            try:
                order = f"orders/2026/{rng.randint(1000, 9999)}"
                kv.put(order, rng.randbytes(rng.randint(40, 2_000)))
                if rng.random() < 0.3:
                    kv.put(f"stock/{rng.choice(_CITIES)}", str(rng.randint(0, 500)))
                if rng.random() < 0.1:
                    kv.delete(order)
                if rng.random() < 0.05:
                    operator.put("config/web/timeout", '{"seconds": 30, "retries": 3}')
            except RequestError:
                pass  # Writes may fail during the failover.


def acquire_locks(cluster: Cluster, stack: ExitStack) -> None:
    """Hold a lock with two waiters, lead an election, and register a service."""
    kv, operator = (
        stack.enter_context(cluster.client(principal=principal))
        for principal in ("writer", "admin")
    )
    stack.enter_context(operator.lock("backup", ttl=30))
    stack.enter_context(kv.election("scheduler").lead("10.0.0.7:80"))
    for waiter in (kv, operator):
        lease = waiter.lease(30)
        waiter.put(f"backup/{lease.id:x}", "", lease=lease)
    kv.put("services/web/1", "10.0.0.8:80", lease=kv.lease(15))


def create_sample_data(cluster: Cluster) -> None:
    """Create keys with several versions, and some access control rules."""
    settings = {"listen": ":8443", "workers": 4, "timeouts": {"read": "5s", "write": "10s"}}
    with cluster.client() as kv, cluster.client(principal="writer") as deploy:
        for name in ("db/host", "db/port", "web/flags/beta", "web/routes/api", "web/banner"):
            kv.put(f"config/{name}", "on")
        kv.put("config/web/session.key", Random(1).randbytes(96))
        for author, change in (
            (kv, {}),
            (deploy, {"workers": 8}),
            (kv, {"workers": 16, "tls": True}),
        ):
            author.put("config/web/server.json", json.dumps(settings | change))
        kv.access_grant("web", read=["config/web/"], write=["services/web/", "locks/web/"])
        kv.access_grant("reports", read=["orders/"])
        kv.access_user("patroni", "writer", "$argon2id$")
        # Serial numbers are issue times in milliseconds, so this revokes all earlier certificates.
        kv.access_revoke("laptop", serial=time.time_ns() // 10**6, until=2**40, key=b"k" * 32)


def take_screenshots(
    browser: Browser, dashboard: Dashboard, directory: Path, all_views: bool
) -> None:
    for screen_name, screen in _SCREENS.items():
        with new_page(browser, screen.width, screen.height, dark=screen.dark) as page:
            log_in(page, dashboard.link)
            for view_name, view in _VIEWS.items():
                if all_views:
                    capture(page, view, directory / f"dashboard-{view_name}-{screen_name}.png")
                elif name := _DOCUMENTATION_IMAGES.get((view_name, screen_name)):
                    capture(page, view, directory / f"dashboard-{name}.png")


def capture(page: Page, view: View, path: Path) -> None:
    show_view(page, "#keys")  # Close the previous view's dialog or form.
    show_view(page, view.fragment)
    page.locator(view.ready_selector).first.wait_for()
    if view.click_selector:
        # A real click would scroll the page and leave hover effects in the image.
        page.locator(view.click_selector).first.dispatch_event("click")
    page.wait_for_timeout(1_000)  # Let animations finish.
    page.screenshot(path=path)


def main() -> None:
    output_directory = Path(sys.argv[1] if len(sys.argv) > 1 else "docs/pictures")
    output_directory.mkdir(parents=True, exist_ok=True)
    with (
        tempfile.TemporaryDirectory(prefix="dkv-pictures-") as directory,
        Cluster(Path(directory) / "c") as cluster,
    ):
        cluster.start()
        cluster.wait_serving()
        stop_event = Event()
        worker = Thread(target=generate_load, args=(cluster, stop_event))
        worker.start()
        try:
            with (
                Dashboard(cluster, "--allow-writes") as dashboard,
                launch_browser() as browser,
                ExitStack() as stack,
            ):
                create_sample_data(cluster)
                acquire_locks(cluster, stack)
                time.sleep(_WARMUP_S)
                leader = cluster.leader()
                cluster.kill(leader)
                cluster.leader()
                time.sleep(2)
                cluster.start(leader)
                cluster.wait_serving(leader)
                time.sleep(_WARMUP_S / 2)
                take_screenshots(browser, dashboard, output_directory, all_views=len(sys.argv) > 1)
        finally:
            stop_event.set()
            worker.join()


if __name__ == "__main__":
    main()
