"""A forked child resumes its parent's caches, and holds nothing that its parent holds.

`tests.support.processes.programs` describes the names that the scripts can use.
"""

import pytest

from tests.support.processes.programs import Programs
from tests.system.client.forking import FORK_HELPER, Run

pytestmark = [pytest.mark.ci, pytest.mark.posix("needs fork")]

SETUP = """
import logging, queue
from dkv.recipes import *

logs = []
# Whether a worker has to wait for a job that is just finishing depends on the timing.
logging.getLogger("dkv.recipes").addFilter(lambda record: "is closing" not in record.msg)
logging.getLogger("dkv.recipes").addFilter(lambda record: logs.append(record.getMessage()))
kv = client()
kv.delete_range("", "")
kv.put("flags/a", "old")
"""


@pytest.fixture
def run(run_forking: Run) -> Run:
    return lambda source: run_forking(FORK_HELPER + SETUP + source)


def test_any_first_use_resumes_a_cache(run: Run) -> None:
    output = run("""
changes = queue.SimpleQueue()
cache = Cache(kv, "flags/", on_change=lambda _: changes.put(cache["a"]), stale_after=600)
cache.start()

def child():
    global changes
    changes = queue.SimpleQueue()
    kv.put("flags/a", use)
    eval(use)
    print(changes.get_nowait() == use.encode())

for use in "cache['a']", "cache.running", "cache.stale", "cache.sync()", "cache.start()":
    cache.sync()
    in_child(child)
""")
    assert output == ["True"] * 5


def test_cache_with_a_callback_warns_at_the_first_fork(programs: Programs) -> None:
    source = """
cache = Cache(kv, "flags/", on_change=id, stale_after=600).start()
for _ in range(2):
    in_child(cache.sync)
print(len(logs), "in a forked child" in logs[0])
"""
    assert programs.run(FORK_HELPER + SETUP + source) == ["1 True"]


def test_late_first_reads_are_current_in_all_threads_and_in_a_grandchild(run: Run) -> None:
    output = run("""
from concurrent.futures import ThreadPoolExecutor
cache = Cache(kv, "flags/", decode=bytes.decode, on_stale=print, stale_after=600).start()

def read(value):
    kv._background.kv._driver.skip_time(3600)
    kv.put("flags/a", value)
    with ThreadPoolExecutor(8) as pool:
        print(*set(pool.map(cache.get, "a" * 8)), logs)

def child():
    read("child")
    in_child(lambda: read("grandchild"))

in_child(child)
""")
    assert output == ["child []", "grandchild []"]


def test_cache_that_resumes_in_an_outage_reports_it_and_recovers(run: Run) -> None:
    output = run("""
cache = Cache(kv, "flags/", on_stale=lambda is_stale: is_stale and stale.set(), stale_after=1)
stale = kv._background.create_event()
cache.start()

def child():
    kv.put("flags/a", "new")
    pause_node()
    try:
        print(cache["a"], stale.wait(30))
    finally:
        os.kill(NODE, signal.SIGCONT)
    print(cache.sync(), cache["a"])

in_child(child)
""")
    assert output == ["b'old' True", "True b'new'"]


def test_cache_stays_closed_in_a_child(run: Run) -> None:
    output = run("""
cache = Cache(kv, "flags/", stale_after=600).start()
for close in cache.close, kv.close:
    in_child(lambda: print(close(), cache["a"], cache.running, "is stale" in logs[0]))
""")
    assert output == ["None b'old' False True"] * 2


def test_async_cache_resumes_in_an_event_loop(run: Run) -> None:
    output = run("""
async def follow():
    kv.put("flags/a", "new")
    async with asyncio.timeout(30):
        while cache["a"] != b"new":
            await asyncio.sleep(0.01)
    return cache.stale

async def main():
    async with async_kv, cache:
        in_child(lambda: print(outcome(cache.snapshot), asyncio.run(follow())))

async_kv = async_client()
cache = AsyncCache(async_kv, "flags/", stale_after=600)
asyncio.run(main())
""")
    assert output == ["Invalid False"]


def test_child_holds_and_releases_nothing(run: Run) -> None:
    """The child leaves the parent's `with` blocks and exits normally."""
    output = run("""
from contextlib import ExitStack

def lead(leadership):
    leaderships.put(leadership)
    leadership.stopping.wait()

leaderships = queue.SimpleQueue()
jobs = WorkQueue(kv, "jobs", ttl=600)
jobs.put("a")
locks = [
    kv.lock("lock", ttl=600, on_lost=print),
    kv.election("election", ttl=600).lead("a"),
    Semaphore(kv, "semaphore", limit=2, ttl=600),
    ReadWriteLock(kv, "index", ttl=600).read(),
    jobs.claim(),
]
recipes = [
    Registration(kv, "web", "a", ttl=600),
    LeaderTask(kv, "leader", lead, ttl=600),
    WorkQueue(kv, "idle").worker(print),
]
with kv, kv.lease(600) as lease, Cache(kv, "flags/"), ExitStack() as stack:
    holders = [stack.enter_context(lock) for lock in locks]
    for recipe in recipes:
        stack.enter_context(recipe)
    leadership = leaderships.get()
    events = [lease.lost, leadership.stopping, *(holder.lost for holder in holders)]
    holders.append(leadership)
    if not os.fork():
        print({event.wait(0) for event in events}, {holder.remaining for holder in holders})
        print({outcome(getattr, holder, "held") for holder in holders}, outcome(locks[-1].ack))
        print({(recipe.running, outcome(recipe.wait_closed)) for recipe in recipes})
        sys.exit()
    print(os.wait()[1], {event.is_set() for event in events})
    print(bool(kv.txn([holder.held for holder in holders])), kv.get(recipes[0].key).version)
""")
    assert output[:3] == ["{True} {0.0}", "{'LeaseLost'} LeaseLost", "{(False, 'Invalid')}"]
    assert output[3:] == ["0 {False}", "True 1"]


def test_async_holders_are_lost_in_a_child(run: Run) -> None:
    output = run("""
async def child(*holders):
    print([await asyncio.wait_for(holder.lost.wait(), 30) for holder in holders])

async def main():
    async with async_client() as kv, kv.lease(600) as lease, kv.lock("lock", ttl=600) as permit:
        jobs = AsyncWorkQueue(kv, "jobs", ttl=600)
        await jobs.put("a")
        async with AsyncSemaphore(kv, "s", limit=1, ttl=600) as shared, await jobs.claim() as job:
            in_child(lambda: asyncio.run(child(lease, permit, shared, job)))

asyncio.run(main())
""")
    assert output == ["[True, True, True, True]"]


def test_busy_worker_starts_again_in_a_child_without_the_parents_job(run: Run) -> None:
    output = run("""
def handle(job):
    started.put(job.text)
    if job.text == "parent":
        finish.wait()

def child():
    jobs.put("child")
    with worker:
        print(started.get(timeout=30))
    print(jobs.count(), logs)

started, finish = queue.SimpleQueue(), threading.Event()
jobs = WorkQueue(kv, "jobs", ttl=600)
jobs.put("parent")
with jobs.worker(handle) as worker:
    started.get()
    in_child(child)
    finish.set()
print(jobs.count(), logs)
""")
    assert output == ["child", "1 []", "0 []"]


def test_async_cache_reports_old_contents_until_it_has_caught_up(run: Run) -> None:
    output = run("""
async def child():
    kv.put("flags/a", "new")
    async_kv._driver.skip_time(600)
    print(cache["a"], "is stale" in logs[0], cache.stale)
    await cache.sync()
    print(cache["a"], cache.stale)

async def main():
    async with async_kv, cache:
        in_child(lambda: asyncio.run(child()))

async_kv = async_client()
cache = AsyncCache(async_kv, "flags/", stale_after=600)
asyncio.run(main())
""")
    assert output == ["b'old' True True", "b'new' False"]


def test_child_with_the_pid_of_an_ancestor_detects_the_fork(programs: Programs) -> None:
    """A pid can be reused after its process has exited, or in another pid namespace."""
    output = programs.run(
        FORK_HELPER
        + SETUP
        + """
def child():
    print(permit.lost.is_set(), permit.remaining, outcome(lambda: permit.held))
    kv.put("flags/a", "new")
    permit.release()
    with semaphore:
        print(cache["a"])

pid = os.getpid()
os.getpid = lambda: pid
semaphore = Semaphore(kv, "semaphore", limit=2, ttl=600)
with Cache(kv, "flags/", stale_after=600) as cache, semaphore as permit:
    in_child(child)
"""
    )
    assert output == ["True 0.0 LeaseLost", "b'new'"]


def test_leaving_the_parents_block_releases_no_permit_of_the_child(run: Run) -> None:
    output = run("""
def work():
    with semaphore as permit:
        barrier.wait()
        barrier.wait()
        print(outcome(permit.check))
    print(outcome(permit.check))

barrier = threading.Barrier(2)
semaphore = Semaphore(kv, "semaphore", limit=2, ttl=600)
with semaphore:
    if os.fork():
        sys.exit(os.wait()[1])
    thread = threading.Thread(target=work)
    thread.start()
    barrier.wait()
barrier.wait()
thread.join()
""")
    assert output == ["done", "LeaseLost"]


def test_child_that_leaves_async_blocks_keeps_its_exit_code(programs: Programs) -> None:
    output = programs.run("""
from dkv.recipes import AsyncWorkQueue

async def fork_in_blocks():
    async with async_client() as kv, kv.lease(600), kv.lock("forked-exit"), kv.watch("a") as watch:
        await watch.next(timeout=0.01)  # This leaves a poll in flight.
        queue = AsyncWorkQueue(kv, "forked-exit-jobs", ttl=600)
        for error in SystemExit(3), LookupError(4):
            await queue.put("a")
            try:
                async with await queue.claim():
                    if not os.fork():
                        raise error
                    print(os.waitstatus_to_exitcode(os.wait()[1]), flush=True)
            except LookupError:
                sys.exit(4)
        print(await queue.count())

async def main():
    try:
        await fork_in_blocks()
    except SystemExit as error:
        os._exit(error.code)  # asyncio cannot end a task in a forked child.
    except Exception:
        os._exit(1)

asyncio.run(main())
""")
    assert output == ["3", "4", "0"]


def test_fork_does_not_disturb_the_parents_waiters(run: Run) -> None:
    output = run("""
semaphore = Semaphore(kv, "s", limit=1, ttl=600)
threads = [threading.Thread(target=lambda: semaphore.acquire().release()) for _ in range(2)]
with semaphore, kv.watch(prefix="s/") as watch:
    for thread in threads:
        thread.start()
        watch.next()
    print(semaphore.acquire(0.05), flush=True)
    if not os.fork():
        gc.collect()
        sys.exit(semaphore.acquire(0.05))
    print(os.wait()[1], kv.count("s/"))
for thread in threads:
    thread.join()
print(kv.count("s/"))
""")
    assert output == ["None", "0 3", "0"]


def test_cache_that_has_not_loaded_does_so_in_the_child_without_blocking(run: Run) -> None:
    output = run("""
kv.timeout = 600
pause_node()

def child():
    try:
        print(cache.get("a", "default"), cache.stale)
    finally:
        os.kill(NODE, signal.SIGCONT)
    print(next(cache.snapshots())["a"])

with Cache(kv, "flags/", stale_after=600).start(wait=False) as cache:
    in_child(child)
""")
    assert output == ["default True", "b'old'"]


def test_loading_imports_nothing_that_a_fork_could_cut_short(programs: Programs) -> None:
    output = programs.run("""
from dkv.recipes import Cache

cache = Cache(Client(ENDPOINT.replace("127.0.0.1", "localhost"), insecure=True), "flags/")
modules = set(sys.modules)
cache.start(wait=False).sync()
print(sorted(set(sys.modules) - modules))
""")
    assert output == ["[]"]


def test_fork_waits_for_a_lookup_whose_locks_the_child_would_inherit(programs: Programs) -> None:
    source = """
import _socket, time
from dkv._host import resolver
from dkv.recipes import Cache

libc_lock, started = threading.Lock(), threading.Event()

def getaddrinfo(*_args):
    with libc_lock:
        started.set()
        time.sleep(0.1)
        raise OSError("no such host")

_socket.getaddrinfo = getaddrinfo
resolver._MAX_FORK_DELAY_S = 60
Cache(Client("dkv.test:3000", insecure=True), "flags/").start(wait=False)
started.wait()
in_child(lambda: print(libc_lock.locked()))
"""
    assert programs.run(FORK_HELPER + source) == ["False"]


def test_childs_copy_of_a_call_logs_no_failure(run: Run) -> None:
    output = run("""
class LastWords:
    def __del__(self):
        print("child", logs, flush=True)
        os._exit(0)

def handle(job):
    if pid := os.fork():
        os.waitpid(pid, 0)
        is_done.set()
    else:
        freed_with_the_error = LastWords()
        sys.exit()

is_done = threading.Event()
jobs = WorkQueue(kv, "jobs")
jobs.put("job")
with jobs.worker(handle):
    is_done.wait()
print("parent", logs)
""")
    assert output == ["child []", "parent []"]
