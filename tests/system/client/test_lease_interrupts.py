"""Leases, locks and watches under Ctrl-C, and in signal handlers and `on_lost`."""

import pytest

from tests.support.processes.programs import Programs
from tests.support.sizes import IS_LONG

STEP = 1 if IS_LONG else 5
CLOSED = "Rejected: the client is closed: make a new one"
SIGNALS = """
def when_queued(name, number):
    '''Send this process a signal when a second client waits for the lock.'''
    def send():
        with client() as own:
            while own.count(name + "/") < 2: pass
        os.kill(os.getpid(), number)
    threading.Thread(target=send).start()
def soon(number): threading.Timer(0.1, os.kill, (os.getpid(), number)).start()
"""


def test_lock_and_watch_work_after_ctrl_c(programs: Programs) -> None:
    said = programs.run(
        SIGNALS
        + """
with client() as kv, kv.watch("k") as watch:
    lock = kv.lock("again", ttl=600)
    with kv.lock("again", ttl=600):
        try: when_queued("again", signal.SIGINT), lock.acquire()
        except KeyboardInterrupt: print(lock.acquire(timeout=0))
    with lock: print(kv.count("again/"))
    try: soon(signal.SIGINT), watch.next()
    except KeyboardInterrupt: print(kv.put("k", "v").revision == watch.next().revision)
"""
    )
    assert said == ["0", "1", "True"]


def test_async_lock_and_watch_work_after_ctrl_c(programs: Programs) -> None:
    said = programs.run(
        SIGNALS
        + """
kv = async_client()
lock, watch = kv.lock("async", ttl=600), kv.watch("k")
async def wait():
    await watch
    when_queued("async", signal.SIGINT)
    async with asyncio.TaskGroup() as group:
        group.create_task(watch.next())
        await lock.acquire()
async def go_on():
    async with kv, watch, lock:
        print((await kv.put("k", "v")).revision == (await watch.next()).revision)
with client() as other, other.lock("async", ttl=600):
    try: asyncio.run(wait())
    except KeyboardInterrupt: print("interrupted")
asyncio.run(go_on())
"""
    )
    assert said == ["interrupted", "True"]


def test_a_signal_handler_can_release_and_close(programs: Programs) -> None:
    said = programs.run(
        SIGNALS
        + """
before, kv = resource_counts(), client()
first, second, watch = kv.lock("handler", ttl=600), kv.lock("handler", ttl=600), kv.watch("k")
first.acquire()
signal.signal(signal.SIGTERM, lambda *_: first.release())
when_queued("handler", signal.SIGTERM)
print(second.acquire() > 0)
signal.signal(signal.SIGTERM, lambda *_: watch.close())
soon(signal.SIGTERM)
print(list(watch))
signal.signal(signal.SIGTERM, lambda *_: kv.close())
when_queued("handler", signal.SIGTERM)
print(outcome(first.acquire))
print(second.lost.is_set(), second.token, outcome(second.release), resources_return_to(before))
"""
    )
    assert said == ["True", "[]", CLOSED, "True 0 done True"]


@pytest.mark.scalable
def test_a_signal_handler_can_run_at_any_place(programs: Programs) -> None:
    """It runs after each call that `acquire` and `release` make, and raises, uses the client or
    closes it."""
    said = programs.run(
        f"STEP = {STEP}"
        """
def fail(): raise TimeoutError
def use(): kv.lease(600).revoke()
def close(): kv.close()
def is_reached(handler, at):
    def profile(frame, event, arg):
        nonlocal at
        if event in ("return", "c_return") and not (at := at - 1): handler()
    lock = kv.lock(f"{handler.__name__}{at}", ttl=600)
    use()
    try:
        sys.setprofile(profile)
        lock.acquire()
        lock.release()
        sys.setprofile(None)
    except TimeoutError: lock.release()
    except Rejected: assert handler is close
    else: assert handler is not fail or at > 0, "the exception was swallowed"
    finally: sys.setprofile(None)
    assert not lock.token
    return at <= 0
gc.disable()  # Python prints and drops an exception in a finaliser
before, kv = resource_counts(), client()
for handler in fail, use, close:
    at = 1
    while is_reached(handler, at):
        at += STEP
        if handler is close: kv = client()
    print(at > 20)
kv.close()
print(resources_return_to(before))
"""
    )
    assert said == ["True"] * 4


def test_on_lost_can_release_acquire_and_close(programs: Programs) -> None:
    said = programs.run("""
before, kv = resource_counts(), client()
def on_lost(lock):
    lock.release()
    with lock as again: print(again > token)
    kv.close()
watch = kv.watch("k")
token = kv.lock("lost", ttl=600, on_lost=on_lost).acquire()
with client() as operator: operator.delete_prefix("lost/")
print(outcome(watch.next))

async def main():
    kv, tasks = async_client(), []
    async def end(lock):
        await lock.release()
        await kv.close()
    watch = await kv.watch("k")
    def on_lost(lock): tasks.append(asyncio.create_task(end(lock)))
    async with kv.lock("lost", ttl=600, on_lost=on_lost):
        with client() as operator: operator.delete_prefix("lost/")
        try: await watch.next()
        except Rejected: print(await asyncio.gather(*tasks))
asyncio.run(main())
print(resources_return_to(before))
""")
    assert said == ["True", CLOSED, "[None]", "True"]


def test_a_cancelled_scope_of_anyio_leaves_no_lock(programs: Programs) -> None:
    """It cancels every `await` in it. In the second run the event loop then ends at once.
    The node is stopped meanwhile: it would drop the revokes of a connection that has ended."""
    said = programs.run("""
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
    for each in False, True:
        anyio.run(main, each)
        print(other.count("anyio/"))
""")
    assert said == ["0", "0"]


def test_a_close_that_begins_in_the_last_turn_of_a_loop_leaves_no_lock(programs: Programs) -> None:
    """`main` cancels its tasks and returns, so the end of the loop cancels the task of `close`
    before its first step."""
    said = programs.run("""
async def own(kv):
    async with kv: await asyncio.Event().wait()
async def hold(kv, held):
    async with kv.lock("last", ttl=600):
        held.set()
        await asyncio.Event().wait()
async def main():
    kv, held = async_client(), asyncio.Event()
    tasks = asyncio.create_task(hold(kv, held)), asyncio.create_task(own(kv))
    await held.wait()
    os.kill(NODE, signal.SIGSTOP)
    threading.Timer(0.1, os.kill, (NODE, signal.SIGCONT)).start()
    for task in tasks: task.cancel()
asyncio.run(main())
with client() as other: print(other.count("last/"))
""")
    assert said == ["0"]


def test_a_release_that_ctrl_c_interrupts_is_finished(programs: Programs) -> None:
    """Ctrl-C comes after each call that it makes. Nobody repeats the release."""
    said = programs.run(
        """
def is_interrupted(call, at):
    def profile(frame, event, arg):
        nonlocal at
        if event in ("return", "c_return") and not (at := at - 1): raise KeyboardInterrupt
    try:
        sys.setprofile(profile)
        call()
    except KeyboardInterrupt: return True
    finally: sys.setprofile(None)
gc.disable()  # Python prints and drops an exception in a finaliser
with client() as kv:
    at, lock = 0, kv.lock("released", ttl=600)
    while lock.acquire(timeout=20) and is_interrupted(lock.release, at := at + 1):
        with kv.lock("released"): pass
print(at > 10)
"""
    )
    assert said == ["True"]
