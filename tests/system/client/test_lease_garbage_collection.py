"""Leases, locks and watches that outlast their client, their event loop or their program."""

from tests.support.processes.programs import Programs


def test_dropped_clients_leak_no_threads_or_descriptors(programs: Programs) -> None:
    output = programs.run("""
def use():
    kv = client()
    with kv.lease(), kv.lock("dropped"):
        kv.watch("k").next(0.01)
    next(kv.election("dropped").observe())

async def use_async():
    kv = async_client()
    async with kv.lease(), kv.lock("dropped"):
        await kv.watch("k").next(0.01)
    await anext(kv.election("dropped").observe())

before = resource_counts()
for _ in range(3):
    use()
    asyncio.run(use_async())
print(resources_return_to(before), threading.active_count())
""")
    assert output == ["True 1"]


def test_unreferenced_lock_stays_held(programs: Programs) -> None:
    """A single-instance program may acquire a lock in one line, and never release it."""
    output = programs.run("""
import weakref

permit = weakref.ref(client().lock("once", ttl=600).acquire())
gc.collect()
print(client().lock("once").acquire(timeout=0.05), permit().remaining > 0)
""")
    assert output == ["None True"]


def test_program_can_exit_with_active_locks_and_watches(programs: Programs) -> None:
    output = programs.run("""
kv = client()
async_kv = async_client()
lease = kv.lease(600)
kv.lock("end", ttl=600).acquire()
permit = kv.lock("atexit", ttl=600).acquire()
atexit.register(lambda: (permit.release(), print(kv.count("atexit/"))))
for target in kv.watch("k").next, kv.lock("end").acquire:
    threading.Thread(target=target, daemon=True).start()

async def main():
    await async_kv.lease()
    await async_kv.watch("k").next(0.01)
    waiter = asyncio.create_task(async_kv.lock("end").acquire())
    while await async_kv.count("end/") < 3:
        pass

asyncio.run(main())
""")
    assert output == ["0"]


def test_program_can_exit_inside_a_suspended_generator(programs: Programs) -> None:
    """Python exits these blocks after it has already stopped the client's background thread."""
    output = programs.run("""
def jobs():
    with client() as kv, kv.lease(), kv.lock("generator"), kv.watch("k"):
        yield kv.put("k", "v").node

generator = jobs()
print(next(generator))
""")
    assert output == ["n1"]


def test_garbage_collector_can_release_a_lock_on_the_client_thread(programs: Programs) -> None:
    """The garbage collector may run on any thread that allocates memory."""
    output = programs.run("""
gc.disable()
kv = client()

def jobs():
    with kv.lock("collected", ttl=600), kv.watch("k"):
        yield

cycle = [jobs()]
cycle += [next(cycle[0]), cycle]
del cycle
kv._background._thread.loop.call_soon_threadsafe(gc.collect)
with kv, kv.lock("collected"):
    print("free")
""")
    assert output == ["free"]


def test_lock_and_watch_work_in_a_second_event_loop(programs: Programs) -> None:
    """The lock is lost with its loop, because nothing renews it. The watch misses nothing."""
    output = programs.run("""
before = resource_counts()
kv = async_client()
lock = kv.lock("loops", ttl=600, on_lost=lambda _: print("lost"))
watch = kv.watch("loops key")

async def main(value):
    await watch
    permit = await lock.acquire()
    try:
        await asyncio.wait_for(permit.lost.wait(), 0.01)
    except TimeoutError:
        await kv.put("loops key", value)
    print((await watch.next()).value, await watch.next(0.01))
    return permit

for value in "12":
    permit = asyncio.run(main(value))
    print(permit.remaining, permit.lost.is_set())
    asyncio.run(permit.release())
asyncio.run(kv.close())
print(resources_return_to(before))
""")
    assert output == ["b'1' None", "lost", "0.0 True", "b'2' None", "lost", "0.0 True", "True"]
