"""Takes the pictures of the dashboard for the documentation.

    python -m tests.support.dashboard.pictures [FOLDER]

It starts a cluster of three with some load, and kills its leader once. Without FOLDER it writes
those of the documents to docs/pictures. With it, it takes every view in every look.
"""

import json
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from random import Random
from threading import Event, Thread

from dkv.client import RequestError
from tests.support.dashboard.browser import Browser
from tests.support.dashboard.running import Dashboard
from tests.support.processes.cluster import Cluster

_WORK_S = 45.0
_LOOKS = {
    "light": (1440, 920, False),
    "dark": (1440, 920, True),
    "narrow": (360, 780, False),
    "narrow-dark": (360, 780, True),
}
_IN_DOCUMENTS = {
    ("cluster", "light"): "light",
    ("key", "light"): "key",
    ("changes", "dark"): "dark",
    ("tree", "narrow"): "narrow",
    ("key", "narrow-dark"): "key-narrow",
}
_CITIES = ("zürich", "lyon", "porto", "graz", "oslo")


def work(cluster: Cluster, ended: Event) -> None:
    """Write like an application: orders, stock, settings."""
    dice = Random(7)
    with cluster.client(principal="writer") as kv, cluster.client(principal="admin") as operator:
        while not ended.wait(dice.uniform(0.01, 0.12)):
            try:
                order = f"orders/2026/{dice.randint(1000, 9999)}"
                kv.put(order, dice.randbytes(dice.randint(40, 2_000)))
                if dice.random() < 0.3:
                    kv.put(f"stock/{dice.choice(_CITIES)}", str(dice.randint(0, 500)))
                if dice.random() < 0.1:
                    kv.delete(order)
                if dice.random() < 0.05:
                    operator.put("config/web/timeout", '{"seconds": 30, "retries": 3}')
            except RequestError:
                pass  # while there is no leader


def hold(cluster: Cluster, stack: ExitStack) -> None:
    """Hold a lock with two waiters, lead an election, and register a service."""
    kv, operator = (
        stack.enter_context(cluster.client(principal=who)) for who in ("writer", "admin")
    )
    stack.enter_context(operator.lock("backup", ttl=30))
    stack.enter_context(kv.election("scheduler").lead("10.0.0.7:80"))
    for waiter in (kv, operator):
        lease = waiter.lease(30)
        waiter.put(f"backup/{lease.id:x}", "", lease=lease)
    kv.put("services/web/1", "10.0.0.8:80", lease=kv.lease(15))


def furnish(cluster: Cluster) -> None:
    """Write settings with a history, and give out rights."""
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
        kv.access_revoke("laptop", serial=time.time_ns() // 10**6, until=2**40, key=b"k" * 32)


def take(browser: Browser, dashboard: Dashboard, directory: Path, is_all: bool) -> None:
    key = "#keys?key=config/web/server.json"
    row = "#window .put:not([hidden])"
    views = {  # the URL, what to wait for, and what to click on
        "cluster": ("#cluster", row, ""),
        "entry": ("#cluster", row, row),
        "tree": ("#keys?prefix=orders/2026/", "#tree-pages a", ""),
        "key": (key, "#key-value .field", ""),
        "changes": (key, "#key-value .field", "#key-versions td a"),
        "edit": (key, "#key-value .field", "#edit"),
        "binary": ("#keys?key=config/web/session.key", "#key-value .binary", "#delete"),
        "leases": ("#leases", "#locks a", ""),
        "access": ("#access", "#users td", ""),
    }
    for look, (width, height, dark) in _LOOKS.items():
        page = browser.open(dashboard.link, width, height, dark=dark)
        page.wait_for_text("#health-words", "well")
        for view, (fragment, drawn, clicked) in views.items():
            name = f"{view}-{look}" if is_all else _IN_DOCUMENTS.get((view, look))
            if not name:
                continue
            page.visit("#keys")
            page.visit(fragment)
            page.wait(f"document.querySelector({drawn!r})")
            if clicked:
                page.click(clicked)
            page.run("new Promise(done => setTimeout(done, 1000))")
            page.picture(directory / f"dashboard-{name}.png")
        browser.close(page)


def main() -> None:
    pictures = Path(sys.argv[1] if len(sys.argv) > 1 else "docs/pictures")
    pictures.mkdir(parents=True, exist_ok=True)
    with (
        tempfile.TemporaryDirectory(prefix="dkv-pictures-") as directory,
        Cluster(Path(directory) / "c") as cluster,
    ):
        cluster.start()
        cluster.wait_serving()
        ended = Event()
        worker = Thread(target=work, args=(cluster, ended))
        worker.start()
        try:
            with (
                Dashboard(cluster, "--allow-writes") as dashboard,
                Browser() as browser,
                ExitStack() as held,
            ):
                furnish(cluster)
                hold(cluster, held)
                time.sleep(_WORK_S)
                leader = cluster.leader()
                cluster.kill(leader)
                cluster.leader()
                time.sleep(2)
                cluster.start(leader)
                cluster.wait_serving(leader)
                time.sleep(_WORK_S / 2)
                take(browser, dashboard, pictures, is_all=len(sys.argv) > 1)
        finally:
            ended.set()
            worker.join()


if __name__ == "__main__":
    main()
