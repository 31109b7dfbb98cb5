"""Leases, locks and watches under Ctrl-C, and in signal handlers and `on_lost`."""

import pytest

from tests.support.processes.programs import Programs

SIGNAL_HELPERS = """
def signal_when_queued(name, signum):
    '''Send this process a signal when a second client waits for the lock.'''

    def send():
        with client() as own_client:
            while own_client.count(name + "/") < 2:
                pass
        os.kill(os.getpid(), signum)

    threading.Thread(target=send).start()
"""


def test_lock_and_watch_work_after_ctrl_c(programs: Programs) -> None:
    output = programs.run(
        SIGNAL_HELPERS
        + """
with client() as kv, kv.watch("k") as watch:
    lock = kv.lock("again", ttl=600)
    with kv.lock("again", ttl=600):
        try:
            signal_when_queued("again", signal.SIGINT)
            lock.acquire()
        except KeyboardInterrupt:
            print(lock.acquire(timeout=0))
    with lock:
        print(kv.count("again/"))
    try:
        signal_when_blocked(signal.SIGINT)
        watch.next()
    except KeyboardInterrupt:
        print(kv.put("k", "v").mod_revision == watch.next().mod_revision)
"""
    )
    assert output == ["None", "1", "True"]


def test_async_lock_and_watch_work_after_ctrl_c(programs: Programs) -> None:
    output = programs.run(
        SIGNAL_HELPERS
        + """
kv = async_client()
lock = kv.lock("async", ttl=600)
watch = kv.watch("k")

async def wait():
    await watch
    signal_when_queued("async", signal.SIGINT)
    async with asyncio.TaskGroup() as group:
        group.create_task(watch.next())
        await lock.acquire()

async def resume():
    async with kv, watch, lock:
        print((await kv.put("k", "v")).mod_revision == (await watch.next()).mod_revision)

with client() as other, other.lock("async", ttl=600):
    try:
        asyncio.run(wait())
    except KeyboardInterrupt:
        print("interrupted")
asyncio.run(resume())
"""
    )
    assert output == ["interrupted", "True"]


def test_signal_handler_can_release_and_close(programs: Programs) -> None:
    output = programs.run(
        SIGNAL_HELPERS
        + """
before = resource_counts()
kv = client()
lock = kv.lock("handler", ttl=600)
watch = kv.watch("k")
first = lock.acquire()
signal.signal(signal.SIGTERM, lambda *_: first.release())
signal_when_queued("handler", signal.SIGTERM)
second = lock.acquire()
print(second.token > first.token)
signal.signal(signal.SIGTERM, lambda *_: watch.close())
signal_when_blocked(signal.SIGTERM)
print(list(watch))
signal.signal(signal.SIGTERM, lambda *_: kv.close())
signal_when_queued("handler", signal.SIGTERM)
print(outcome(lock.acquire))
print(second.lost.is_set(), second.remaining, outcome(second.release), resources_return_to(before))
"""
    )
    assert output == ["True", "[]", "Rejected", "True 0.0 done True"]


@pytest.mark.parametrize("stride", [5, pytest.param(1, marks=pytest.mark.nightly)])
def test_signal_handler_can_run_at_any_point(programs: Programs, stride: int) -> None:
    """After every `stride`th call in `acquire` and `release`, a simulated signal handler runs.

    The handler raises an exception, uses the client, or closes the client.
    """
    output = programs.run(
        f"POSITION_STRIDE = {stride}"
        """
from dkv import Permit

def fail():
    raise TimeoutError

def use():
    kv.lease(600).revoke()

def close():
    kv.close()

def run_handler_at(handler, position):
    '''Run `handler` at the given function return, and return whether that point was reached.'''

    def profile(frame, event, arg):
        nonlocal position
        # The permit is only passed up from here on, and Python runs no handler between returns.
        if isinstance(arg, Permit):
            return
        if event in ("return", "c_return") and not (position := position - 1):
            handler()

    lock = kv.lock(f"{handler.__name__}{position}", ttl=600)
    use()
    permit = None
    try:
        sys.setprofile(profile)
        permit = lock.acquire()
        permit.release()
        sys.setprofile(None)
    except TimeoutError:
        if permit:
            permit.release()
    except Rejected:
        assert handler is close
    else:
        assert handler is not fail or position > 0, "the exception was swallowed"
    finally:
        sys.setprofile(None)
    assert not lock._background.kv._driver.leases
    return position <= 0

gc.disable()  # Python would print and discard an exception raised in a finalizer.
before = resource_counts()
kv = client()
for handler in fail, use, close:
    position = 1
    while run_handler_at(handler, position):
        position += POSITION_STRIDE
        if handler is close:
            kv = client()
    print(position > 20)
kv.close()
print(resources_return_to(before))
"""
    )
    assert output == ["True"] * 4


def test_on_lost_can_release_acquire_and_close(programs: Programs) -> None:
    output = programs.run("""
before = resource_counts()
kv = client()

def on_lost(permit):
    permit.release()
    with kv.lock("lost") as second:
        print(second.token > permit.token)
    kv.close()

watch = kv.watch("k")
kv.lock("lost", ttl=600, on_lost=on_lost).acquire()
with client() as operator:
    operator.delete_prefix("lost/")
print(outcome(watch.next))

async def main():
    kv = async_client()
    tasks = []

    async def shut_down(permit):
        await permit.release()
        await kv.close()

    watch = await kv.watch("k")

    def on_lost(permit):
        tasks.append(asyncio.create_task(shut_down(permit)))

    async with kv.lock("lost", ttl=600, on_lost=on_lost):
        with client() as operator:
            operator.delete_prefix("lost/")
        try:
            await watch.next()
        except Rejected:
            print(await asyncio.gather(*tasks))

asyncio.run(main())
print(resources_return_to(before))
""")
    assert output == ["True", "Rejected", "[None]", "True"]


def test_cancelled_anyio_scope_releases_its_locks(programs: Programs) -> None:
    """A cancelled scope cancels every `await` inside it, including those that release locks.

    In the second run, the event loop exits right afterwards. The node is paused meanwhile, so it
    would drop the revoke requests if the client closed its connection without waiting.
    """
    output = programs.run("""
import anyio

async def hold(kv):
    async with kv.lock("anyio", ttl=600), kv.election("anyio/lead", ttl=600).lead("me"):
        os.kill(NODE, signal.SIGSTOP)
        threading.Timer(0.1, os.kill, (NODE, signal.SIGCONT)).start()
        scope.cancel()
        await anyio.sleep_forever()

async def main(is_all_cancelled):
    global scope
    with anyio.CancelScope() as outer:
        async with async_client() as kv:
            with anyio.CancelScope() as inner:
                scope = outer if is_all_cancelled else inner
                await hold(kv)

with client() as other:
    for cancel_all in False, True:
        anyio.run(main, cancel_all)
        print(other.count("anyio/"))
""")
    assert output == ["0", "0"]


def test_close_during_event_loop_shutdown_releases_locks(programs: Programs) -> None:
    """`main` cancels its tasks and returns, so asyncio cancels the close task before it starts."""
    output = programs.run("""
async def own_client(kv):
    async with kv:
        await asyncio.Event().wait()

async def hold(kv, lock_acquired):
    async with kv.lock("last", ttl=600):
        lock_acquired.set()
        await asyncio.Event().wait()

async def main():
    kv = async_client()
    lock_acquired = asyncio.Event()
    tasks = asyncio.create_task(hold(kv, lock_acquired)), asyncio.create_task(own_client(kv))
    await lock_acquired.wait()
    os.kill(NODE, signal.SIGSTOP)
    threading.Timer(0.1, os.kill, (NODE, signal.SIGCONT)).start()
    for task in tasks:
        task.cancel()

asyncio.run(main())
with client() as other:
    print(other.count("last/"))
""")
    assert output == ["0"]


def test_interrupted_release_still_completes(programs: Programs) -> None:
    """Ctrl-C arrives after each function call in `release`, and the caller does not retry."""
    output = programs.run(
        """
def is_interrupted(call, position):
    def profile(frame, event, arg):
        nonlocal position
        if event in ("return", "c_return") and not (position := position - 1):
            raise KeyboardInterrupt

    try:
        sys.setprofile(profile)
        call()
    except KeyboardInterrupt:
        return True
    finally:
        sys.setprofile(None)

gc.disable()  # Python would print and discard an exception raised in a finalizer.
with client() as kv:
    position = 0
    lock = kv.lock("released", ttl=600)
    while is_interrupted(lock.acquire(timeout=20).release, position := position + 1):
        with kv.lock("released"):
            pass
print(position > 10)
"""
    )
    assert output == ["True"]


def test_endless_iterators_continue_after_ctrl_c(programs: Programs) -> None:
    output = programs.run("""
from dkv.recipes import Cache

with client() as kv, Cache(kv, "followed/") as cache:
    leaders = kv.election("followed").observe()
    snapshots = cache.snapshots()
    for changes in leaders, snapshots:
        next(changes)
        try:
            signal_when_blocked(signal.SIGINT)
            next(changes)
        except KeyboardInterrupt:
            print("interrupted")
    with kv.election("followed").lead("anna"):
        print(next(leaders).value, *next(snapshots).values())
    leaders.close()
    snapshots.close()
    print([*leaders, *snapshots])
""")
    assert output == ["interrupted", "interrupted", "b'anna' b'anna'", "[]"]
