"""`Client` under gevent's monkey patching, applied before or after dkv is imported."""

import pytest

from tests.support.processes.programs import Programs
from tests.system.client.forking import WITHOUT_HANDLERS

PATCH = "import gevent.monkey; gevent.monkey.patch_all()\n"
SCENARIO = """
import gevent

def has_loop():
    try:
        return bool(asyncio.get_running_loop())
    except RuntimeError:
        return False

def in_main_thread():
    return threading.get_native_id() == os.getpid()

def yields_while_waiting(wait, unblock):
    "Another greenlet must run while this one waits."
    gevent.spawn_later(0.02, unblock)
    return bool(wait())

def take_turn():
    with kv.lock("job", ttl=600) as permit:
        return permit

first = kv.lock("job", ttl=600).acquire()
print("loop", has_loop(), asyncio.run(asyncio.sleep(0, "own")))
print("lock", yields_while_waiting(take_turn, first.release))
with kv.watch("k") as watch:
    print("watch", yields_while_waiting(watch.next, lambda: kv.put("k", "v")))
poll = {"start": b"p", "revision": kv.put("k", "v").mod_revision + 1, "wait_ms": 20_000}
def poll_events():
    return kv.execute(ops.Watch(**poll)).result[0]
print("call", yields_while_waiting(poll_events, lambda: kv.put("p", "v")))

def increment():
    with kv.lock("count"):
        kv.put("n", str(int(kv.get("n").value) + 1))

kv.put("n", "0")
gevent.joinall([gevent.spawn(increment) for _ in range(10)], raise_error=True)
print("counted", kv.get("n").value.decode())

permit = lock.acquire()
print("lost", yields_while_waiting(permit.lost.wait, lambda: kv.delete_prefix("lost/")))
while not callback_results:
    gevent.sleep(0.01)
print("callback", *callback_results)

with kv.lock("job", ttl=600):
    with gevent.Timeout(0.05, False):
        kv.lock("job", ttl=600).acquire()
    print("timed out", kv.count("job/"))
kv.close()
"""
# The script's `lock` is later lost on purpose: the scenario deletes its key.
SETUP = """
kv = Client(ENDPOINT.replace("127.0.0.1", "localhost"), insecure=True, timeout=30)
callback_results = []
lock = kv.lock(
    "lost", on_lost=lambda _: callback_results.extend((in_main_thread(), kv.count("job/")))
)
kv.get("k")
"""


@pytest.mark.parametrize("is_patched_first", [True, False])
def test_blocking_calls_yield_to_greenlets_and_hide_the_event_loop(
    programs: Programs, is_patched_first: bool
) -> None:
    if is_patched_first:
        output = programs.run(SETUP + SCENARIO, before_imports=PATCH)
    else:  # gevent warns that `ssl` was imported before patching.
        output = programs.run(SETUP + PATCH + SCENARIO, "-W", "ignore")
    assert output == [
        "loop False own",
        "lock True",
        "watch True",
        "call True",
        "counted 10",
        "lost True",
        "callback True 0",
        "timed out 1",
    ]


@pytest.mark.alone
def test_lease_is_renewed_while_no_greenlet_yields(programs: Programs) -> None:
    """Signal handlers run in gevent's hub, which cannot yield either."""
    output = programs.run(
        """
import gevent
from dkv.testing import MemoryCluster

with client() as kv, kv.lease(2) as lease:
    min_remaining = lease.remaining
    while 0 < (remaining := lease.remaining) <= min_remaining:
        min_remaining = remaining
    print(remaining > min_remaining)
    lock = kv.lock("handler", ttl=600)
    permit = lock.acquire()
    signal.signal(signal.SIGALRM, lambda *_: (print(kv.count("handler/")), permit.release()))
    signal.setitimer(signal.ITIMER_REAL, 0.1)
    while permit.remaining:
        gevent.sleep(0.2)
    print(kv.count("handler/"))
with MemoryCluster() as cluster, cluster.client().lock("job") as permit:
    print(permit.token)
""",
        before_imports=PATCH,
    )
    assert output == ["True", "1", "0", "2"]


def test_waiting_only_for_on_lost_does_not_raise_loop_exit(programs: Programs) -> None:
    """If gevent knows of nothing that could wake a greenlet, it raises `LoopExit`."""
    output = programs.run(
        """
import gevent

with client() as kv:
    stop = threading.Event()
    kv.lock("job", on_lost=lambda _: stop.set()).acquire()
    kv.delete_prefix("job/")
    print(stop.wait())
print(gevent.wait())
""",
        before_imports=PATCH,
    )
    assert output == ["True", "True"]


@pytest.mark.parametrize("prelude", ["", WITHOUT_HANDLERS], ids=["python-fork", "c-fork"])
def test_close_releases_resources_and_a_forked_child_holds_no_lease(
    programs: Programs, prelude: str
) -> None:
    output = programs.run(
        """
import gevent

gevent.sleep(0.01)
before = resource_counts()
for _ in range(3):
    with client() as kv, kv.lock("job"):
        pass
print(resources_return_to(before), flush=True)
with client() as kv, kv.lease() as lease:
    if not (child := os.fork()):
        with kv.lock("job") as permit:
            print(permit.token > 0, lease.remaining, flush=True)
        os._exit(0)
    print(os.waitpid(child, 0)[1], lease.remaining > 0)
""",
        before_imports=prelude + PATCH,
    )
    assert output == ["True", "True 0.0", "0 True"]


def test_cache_uses_greenlets_if_patched_after_a_fork_whatever_its_first_use(
    programs: Programs,
) -> None:
    output = programs.run(
        """
import threading
from dkv.recipes import Cache

def decode(value):
    return threading.get_native_id()

kv = client()
cache = Cache(kv, "patched-late/", decode=decode).start()
for first_use in (cache.snapshot, cache.sync, lambda: cache.wait_for_revision(1), cache.start):
    if not (child := os.fork()):
        from gevent import monkey
        monkey.patch_all(ssl=False)
        first_use()
        kv.put("patched-late/thread", str(os.getpid()))
        cache.sync()
        print(cache["thread"] == threading.get_native_id(), flush=True)
        os._exit(0)
    os.waitpid(child, 0)
"""
    )
    assert output == ["True"] * 4
