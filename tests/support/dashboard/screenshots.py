"""Take screenshots of the dashboard.

    python -m tests.support.dashboard.screenshots [--warmup SECONDS] [DIRECTORY]

The script runs a three-node cluster under load and forces one failover. By default it updates the
images in docs/pictures. Given a directory, it captures every view in every size and theme.
`make screenshots` runs it with the defaults. Use an idle machine: the images show latencies.
Install the Inter and JetBrains Mono fonts first (on Debian, fonts-inter and fonts-jetbrains-mono).
"""

import argparse
import json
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
from tests.support.dashboard.sample_jobs import create_sample_jobs
from tests.support.host.isolation import isolated
from tests.support.processes.cluster import Cluster, issue


class Screen(NamedTuple):
    width: int
    height: int
    dark: bool = False


class View(NamedTuple):
    fragment: str
    ready_selector: str
    click_selector: str = ""
    new_value: str = ""  # Text to submit in the editor.


_WARMUP_S = 300.0  # Long enough to fill the plots.
_CERTIFICATE_DAYS = 365
_SCREENS = {
    "light": Screen(1440, 960),
    "dark": Screen(1440, 960, dark=True),
    "narrow": Screen(375, 780),
    "narrow-dark": Screen(375, 780, dark=True),
}
_JSON_KEY = "#keys?key=config/web/server.json"
_LOG_ROW = "#row-container .put:not([hidden])"
_VIEWS = {
    "cluster": View("#cluster", _LOG_ROW),
    "entry": View("#cluster", _LOG_ROW, click_selector=_LOG_ROW),
    "tree": View("#keys?prefix=config/web/", "#tree-rows .leaf"),
    "key": View(_JSON_KEY, "#key-value .field"),
    "changes": View(_JSON_KEY, "#key-value .field", click_selector="#key-versions td a"),
    "edit": View(
        _JSON_KEY, "#key-value .field", click_selector="#edit", new_value='{"workers": 4,, }'
    ),
    "binary": View(
        "#keys?key=config/web/session.key", "#key-value .binary", click_selector="#delete"
    ),
    "jobs": View("#jobs", "#failures td"),
    "leases": View("#leases", "#locks a"),
    "access": View("#access", "#users td"),
}
# The names of the documentation's images, by view and screen.
_DOCUMENTATION_IMAGES = {
    ("cluster", "light"): "light",
    ("key", "light"): "key",
    ("changes", "dark"): "dark",
    ("leases", "light"): "leases",
    ("cluster", "narrow"): "narrow",
    ("key", "narrow-dark"): "key-narrow",
}
_SERVICES = ("web", "api", "billing")


def generate_load(cluster: Cluster, stop_event: Event) -> None:
    """Update service records, jobs and feature flags until `stop_event` is set."""
    rng = Random(7)
    with ExitStack() as stack:
        clients = {
            name: stack.enter_context(cluster.client(principal=name))
            for name in (*_SERVICES, "deploy", "scheduler")
        }
        job_id = 4_000
        while not stop_event.wait(rng.uniform(0.02, 0.1)):
            service = rng.choice(_SERVICES)
            host = rng.randint(1, 12)
            record = json.dumps({"address": f"10.0.1.{host}:8443", "load": rng.randint(1, 100)})
            try:
                clients[service].put(f"services/{service}/host-{host}", record)
                if rng.random() < 0.2:
                    job_id += 1
                    clients["scheduler"].put(f"jobs/running/{job_id}", f"host-{host}")
                    clients["scheduler"].delete(f"jobs/running/{job_id - 1}")
                if rng.random() < 0.3:
                    flag = json.dumps({"percent": rng.randint(1, 100)})
                    clients["deploy"].put(f"config/{service}/flags/canary", flag)
            except RequestError:
                pass  # Writes may fail during the failover.


def acquire_locks(cluster: Cluster, stack: ExitStack) -> None:
    """Hold a lock, run an election with three candidates, and register a service."""
    scheduler, deploy, web = (
        stack.enter_context(cluster.client(principal=principal))
        for principal in ("scheduler", "deploy", "web")
    )
    stack.enter_context(deploy.lock("locks/db-migration", ttl=60, value="ci-2 (pid 4182)"))
    stack.enter_context(scheduler.election("elections/scheduler", ttl=30).lead("host-1:9000"))
    for address in ("host-2:9000", "host-3:9000"):
        lease = scheduler.lease(30)
        scheduler.put(f"elections/scheduler/{lease.id:x}", address, lease=lease)
    web.put("services/web/canary", "10.0.1.20:8443", lease=web.lease(15))


def create_sample_data(cluster: Cluster) -> None:
    """Create keys with several versions, and some access control rules."""
    settings = {"listen": ":8443", "workers": 4, "timeouts": {"read": "5s", "write": "10s"}}
    with cluster.client() as kv, cluster.client(principal="deploy") as deploy:
        for name in ("db/host", "db/port", "web/flags/beta", "web/routes/api", "web/banner"):
            kv.put(f"config/{name}", "on")
        kv.put("config/web/session.key", Random(1).randbytes(96))
        for author, change in (
            (kv, {}),
            (deploy, {"workers": 8}),
            (kv, {"workers": 16, "tls": True}),
        ):
            author.put("config/web/server.json", json.dumps(settings | change))
        kv.access.grant("search", read=["config/search/"], write=["services/search/"])
        kv.access.grant("reports", read=["jobs/"])
        kv.access.user_add("patroni", "$argon2id$")
        kv.access.role_add("postgres")
        kv.access.role_grant("postgres", "/service/", "/service0", write=True)
        kv.access.assign("patroni", "postgres")
        # Serial numbers are issue times in milliseconds, so this revokes all earlier certificates.
        kv.access.revoke(
            "laptop", serial=time.time_ns() // 10**6, until=2**40, public_key=b"k" * 32
        )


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
    if view.new_value:
        page.locator("textarea").fill(view.new_value)
        page.keyboard.press("Control+Enter")
    page.wait_for_timeout(1_000)  # Let animations finish.
    # Crop the empty space below a short view.
    clip = page.evaluate(
        """() => ({
          x: 0, y: 0, width: innerWidth, height: Math.min(innerHeight, document.body.offsetHeight)
        })"""
    )
    page.screenshot(path=path, clip=clip)
    if view.new_value:
        page.get_by_role("button", name="Discard edit").click()


@isolated()
def main() -> None:
    parser = argparse.ArgumentParser(description="Take screenshots of the dashboard.")
    parser.add_argument(
        "directory", nargs="?", type=Path, help="Capture every view into this directory."
    )
    parser.add_argument("--warmup", type=float, default=_WARMUP_S, help="Seconds of load.")
    arguments = parser.parse_args()
    output_directory = arguments.directory or Path("docs/pictures")
    output_directory.mkdir(parents=True, exist_ok=True)
    with (
        tempfile.TemporaryDirectory(prefix="dkv-pictures-") as directory,
        Cluster(
            Path(directory),
            options=["--initial-cluster-token=production"],
            certificate_days=_CERTIFICATE_DAYS,
        ) as cluster,
    ):
        for name in (*_SERVICES, "deploy", "scheduler"):
            issue(cluster.authority, cluster.directory / "certs", name, "writer")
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
                create_sample_jobs(stack.enter_context(cluster.client()))
                time.sleep(arguments.warmup * 0.6)
                leader = cluster.leader()
                cluster.kill(leader)
                cluster.leader()
                time.sleep(2)
                cluster.start(leader)
                cluster.wait_serving(leader)
                time.sleep(arguments.warmup * 0.4)
                take_screenshots(
                    browser, dashboard, output_directory, all_views=bool(arguments.directory)
                )
        finally:
            stop_event.set()
            worker.join()


if __name__ == "__main__":
    main()
