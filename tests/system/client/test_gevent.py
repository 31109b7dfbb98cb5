"""`Client` in programs that gevent has patched, before or after they import dkv."""

import pytest

from tests.support.processes.programs import Programs

PATCH = "import gevent.monkey; gevent.monkey.patch_all()\n"
USE = """
import gevent
def has_loop():
    try: return bool(asyncio.get_running_loop())
    except RuntimeError: return False
def in_main_thread(): return threading.get_native_id() == os.getpid()
def others_run(wait, end):
    "Another greenlet must run while this one waits."
    gevent.spawn_later(0.02, end)
    return bool(wait())

first, second = kv.lock("job", ttl=600), kv.lock("job", ttl=600)
first.acquire()
print("loop", has_loop(), asyncio.run(asyncio.sleep(0, "own")))
print("lock", others_run(second.acquire, first.release))
second.release()
with kv.watch("k") as watch: print("watch", others_run(watch.next, lambda: kv.put("k", "v")))
poll = {"start": b"p", "revision": kv.put("k", "v").revision + 1, "wait_ms": 5000}
print("call", others_run(lambda: kv.execute("watch", **poll)[0], lambda: kv.put("p", "v")))

def count():
    with kv.lock("count"): kv.put("n", str(int(kv.get("n").value) + 1))
kv.put("n", "0")
gevent.joinall([gevent.spawn(count) for _ in range(10)], raise_error=True)
print("counted", kv.get("n").value.decode())

lock.acquire()
print("lost", others_run(lock.lost.wait, lambda: kv.delete_prefix("lost/")))
while not told: gevent.sleep(0.01)
print("told", *told)

with kv.lock("job", ttl=600):
    with gevent.Timeout(0.05, False): kv.lock("job", ttl=600).acquire()
    print("timed out", kv.count("job/"))
kv.close()
"""
MAKE = """
kv, told = Client(ENDPOINT.replace("127.0.0.1", "localhost"), insecure=True, timeout=30), []
lock = kv.lock("lost", on_lost=lambda _: told.extend((in_main_thread(), kv.count("job/"))))
kv.get("k")
"""


@pytest.mark.parametrize("is_patched_first", [True, False])
def test_greenlets_run_beside_the_client_and_never_see_its_loop(
    programs: Programs, is_patched_first: bool
) -> None:
    if is_patched_first:
        said = programs.run(MAKE + USE, before_imports=PATCH)
    else:  # gevent warns that `ssl` was imported before
        said = programs.run(MAKE + PATCH + USE, "-W", "ignore")
    assert said == [
        "loop False own",
        "lock True",
        "watch True",
        "call True",
        "counted 10",
        "lost True",
        "told True 0",
        "timed out 1",
    ]


def test_a_lease_is_renewed_while_no_greenlet_yields(programs: Programs) -> None:
    """Signal handlers run in gevent's hub, which cannot yield either."""
    said = programs.run(
        """
import gevent
from dkv.testing import MemoryCluster
with client() as kv, kv.lease(2) as lease:
    least = lease.remaining
    while 0 < (left := lease.remaining) <= least: least = left
    print(left > least)
    lock = kv.lock("handler", ttl=600)
    lock.acquire()
    signal.signal(signal.SIGALRM, lambda *_: (print(kv.count("handler/")), lock.release()))
    signal.setitimer(signal.ITIMER_REAL, 0.1)
    while lock.token: gevent.sleep(0.2)
    print(kv.count("handler/"))
with MemoryCluster() as cluster, cluster.client().lock("job") as token: print(token)
""",
        before_imports=PATCH,
    )
    assert said == ["True", "1", "0", "1"]


def test_a_program_may_wait_for_nothing_but_its_on_lost(programs: Programs) -> None:
    """gevent raises `LoopExit` if it knows of nothing that could wake a greenlet."""
    said = programs.run(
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
    assert said == ["True", "True"]


def test_closed_clients_leave_nothing_and_a_child_holds_nothing(programs: Programs) -> None:
    said = programs.run(
        """
import gevent
gevent.sleep(0.01)
before = resource_counts()
for _ in range(3):
    with client() as kv, kv.lock("job"): pass
print(resources_return_to(before), flush=True)
with client() as kv, kv.lease() as lease:
    if not (child := os.fork()):
        with kv.lock("job") as token: print(token > 0, lease.remaining, flush=True)
        os._exit(0)
    print(os.waitpid(child, 0)[1], lease.remaining > 0)
""",
        before_imports=PATCH,
    )
    assert said == ["True", "True 0.0", "0 True"]
