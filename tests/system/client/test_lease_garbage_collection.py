"""Leases, locks and watches that outlast their client, their event loop or their program."""

from tests.support.processes.programs import Programs


def test_dropped_clients_leave_no_thread_and_no_descriptor(programs: Programs) -> None:
    said = programs.run("""
def use():
    kv = client()
    with kv.lease(), kv.lock("dropped"): kv.watch("k").next(0.01)
    next(kv.election("dropped").observe())
async def use_async():
    kv = async_client()
    async with kv.lease(), kv.lock("dropped"): await kv.watch("k").next(0.01)
    await anext(kv.election("dropped").observe())
before = resource_counts()
for _ in range(3): use(), asyncio.run(use_async())
print(resources_return_to(before), threading.active_count())
""")
    assert said == ["True 1"]


def test_a_lock_stays_held_although_nothing_refers_to_it(programs: Programs) -> None:
    """A program that must run only once may take a lock in one line, and never release it."""
    said = programs.run("""
import weakref
lock = client().lock("once", ttl=600, on_lost=print)
token, lock = lock.acquire(), weakref.ref(lock)
gc.collect()
print(client().lock("once").acquire(timeout=0.05), lock().token == token)
""")
    assert said == ["0 True"]


def test_a_program_can_end_while_it_holds_waits_and_watches(programs: Programs) -> None:
    said = programs.run("""
kv, kept = client(), async_client()
lease, lock, released = kv.lease(600), kv.lock("end", ttl=600), kv.lock("atexit", ttl=600)
lock.acquire(), released.acquire()
atexit.register(lambda: (released.release(), print(kv.count("atexit/"))))
for each in kv.watch("k").next, kv.lock("end").acquire:
    threading.Thread(target=each, daemon=True).start()
async def main():
    await kept.lease()
    await kept.watch("k").next(0.01)
    waiting = asyncio.create_task(kept.lock("end").acquire())
    while await kept.count("end/") < 3: pass
asyncio.run(main())
""")
    assert said == ["0"]


def test_a_program_can_end_inside_the_with_blocks_of_a_generator(programs: Programs) -> None:
    """Python leaves these blocks when it has already stopped the client's thread."""
    said = programs.run("""
def jobs():
    with client() as kv, kv.lease(), kv.lock("generator"), kv.watch("k"):
        yield kv.put("k", "v").node
unfinished = jobs()
print(next(unfinished))
""")
    assert said == ["n1"]


def test_the_garbage_collector_can_release_on_the_thread_of_the_client(programs: Programs) -> None:
    """It runs on any thread that allocates memory."""
    said = programs.run("""
gc.disable()
kv = client()
def jobs():
    with kv.lock("collected", ttl=600), kv.watch("k"): yield
cycle = [jobs()]
cycle += [next(cycle[0]), cycle]
del cycle
kv._background._thread.loop.call_soon_threadsafe(gc.collect)
with kv, kv.lock("collected"): print("free")
""")
    assert said == ["free"]


def test_lock_and_watch_work_in_a_second_event_loop(programs: Programs) -> None:
    """The lock is lost with its loop, because nothing renews it. The watch misses nothing."""
    said = programs.run("""
before, kv = resource_counts(), async_client()
lock, watch = kv.lock("loops", ttl=600, on_lost=lambda _: print("lost")), kv.watch("loops key")
async def main(value):
    await watch
    await lock.acquire()
    try: await asyncio.wait_for(lock.lost.wait(), 0.01)
    except TimeoutError: await kv.put("loops key", value)
    print((await watch.next()).value, await watch.next(0.01))
for value in "12":
    asyncio.run(main(value))
    print(lock.token, lock.lost.is_set())
asyncio.run(kv.close())
print(resources_return_to(before))
""")
    assert said == ["b'1' None", "lost", "0 True", "b'2' None", "lost", "0 True", "True"]
