"""Closing a client: twice, from another thread or task, during calls, and using it afterwards."""

from tests.support.processes.programs import Programs


def test_close_is_idempotent(programs: Programs) -> None:
    output = programs.run("""
with client() as kv:
    kv.put("k", "v")
    kv.close()
kv = client()
kv.get("k")
closers = [threading.Thread(target=kv.close) for _ in range(4)]
for thread in closers:
    thread.start()
for thread in closers:
    thread.join()
client().close()  # This client was never used.

async def main():
    async with async_client() as kv:
        await kv.put("k", "v")
        await kv.close()
    kv = async_client()
    await kv.get("k")
    await asyncio.gather(*[kv.close() for _ in range(4)])
    await async_client().close()

asyncio.run(main())
_, thread_count = resource_counts()
print(thread_count)
""")
    assert output == ["1"]


def test_calls_on_a_closed_client_fail_immediately(programs: Programs) -> None:
    output = programs.run("""
kv = client()
kv.put("k", "v")
pipeline = kv.pipeline()
pending = pipeline.get("k")
kv.close()
for call in (kv.get, kv.delete, kv.delete_prefix):
    print(outcome(call, "k"))
print(outcome(kv.put, "k", "v"))
print(outcome(kv.members))
print(outcome(lambda: list(kv.list())))
print(outcome(lambda: kv.execute(LONG_POLL)))
print(outcome(pending.result))
print(outcome(kv.pipeline().get("k").result))

async def main():
    kv = async_client()
    await kv.get("k")
    await kv.close()
    for call in (kv.get("k"), kv.put("k", "v"), kv.status()):
        try:
            print(await call)
        except Rejected:
            print("Rejected")

asyncio.run(main())
""")
    assert output == ["Rejected"] * 12


def test_close_fails_calls_in_flight(programs: Programs) -> None:
    """The node is paused and the timeout is very long, so only `close` can finish the calls."""
    output = programs.run("""
from dkv.client._engine.grouping import CallGroup

kv = client(timeout=600)
outcomes = []
kv.put("k", "v")

def calls_in_flight():
    # A `CallGroup` is a batch of calls. Its `location` is not negative while it is in flight.
    groups = [obj for obj in gc.get_objects() if type(obj) is CallGroup and obj.location >= 0]
    return {call.name for group in groups for call in group.pending_calls()} >= {"get", "put"}

async def main():
    kv = async_client(timeout=600)
    await kv.put("k", "v")
    pause_node()
    calls = [asyncio.create_task(call) for call in (kv.get("k"), kv.put("k", "v"))]
    while not calls_in_flight():
        await asyncio.sleep(0.01)
    await kv.close()
    return await asyncio.gather(*calls, return_exceptions=True)

try:
    for error in asyncio.run(main()):
        print(type(error).__name__)
    threads = [
        threading.Thread(target=lambda call=call: outcomes.append(outcome(*call)))
        for call in ((kv.get, "k"), (kv.put, "k", "v"))
    ]
    for thread in threads:
        thread.start()
    while not calls_in_flight():
        time.sleep(0.01)
    kv.close()
    for thread in threads:
        thread.join()
finally:
    os.kill(NODE, signal.SIGCONT)
for line in sorted(outcomes):
    print(line)
""")
    assert output == ["Rejected", "Uncertain"] * 2


def test_client_can_be_closed_in_a_finalizer_or_at_exit(
    programs: Programs,
) -> None:
    output = programs.run("""
class Owner:
    def __init__(self, name):
        self.name = name
        self.kv = client()
        self.kv.put(name, "v")

    def __del__(self):
        self.kv.close()
        print(self.name)

class Writer(Owner):
    def __del__(self):  # The garbage collector has already closed the client's sockets.
        self.kv.put(self.name, "w")
        Owner.__del__(self)

survivor = Owner("kept")
cyclic = Owner("cyclic")
writer = Writer("writer")
cyclic.itself = cyclic
writer.itself = writer
del cyclic
gc.collect()
del writer
gc.collect()
late = client()
atexit.register(lambda: (late.put("late", "v"), late.close(), print("late")))
""")
    assert output == ["cyclic", "writer", "late", "kept"]
