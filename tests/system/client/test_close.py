"""Closing a client: twice, from another thread or task, during calls, and using it afterwards."""

from tests.support.processes.programs import Programs

CLOSED = "the client is closed: make a new one"


def test_a_second_close_does_nothing(programs: Programs) -> None:
    said = programs.run("""
with client() as kv:
    kv.put("k", "v")
    kv.close()
kv = client()
kv.get("k")
closers = [threading.Thread(target=kv.close) for _ in range(4)]
for each in closers: each.start()
for each in closers: each.join()
client().close()  # never used

async def main():
    async with async_client() as kv:
        await kv.put("k", "v")
        await kv.close()
    kv = async_client()
    await kv.get("k")
    await asyncio.gather(*[kv.close() for _ in range(4)])
    await async_client().close()
asyncio.run(main())
print(resource_counts()[1])
""")
    assert said == ["1"]


def test_a_call_of_a_closed_client_fails_at_once(programs: Programs) -> None:
    said = programs.run("""
kv = client()
kv.put("k", "v")
many = kv.pipeline()
begun = many.get("k")
kv.close()
for call in (kv.get, kv.delete, kv.delete_prefix): print(outcome(call, "k"))
print(outcome(kv.put, "k", "v"))
print(outcome(kv.members))
print(outcome(lambda: list(kv.list())))
print(outcome(lambda: next(kv.tails())))
print(outcome(begun.result))
print(outcome(kv.pipeline().get("k").result))

async def main():
    kv = async_client()
    await kv.get("k")
    await kv.close()
    for call in (kv.get("k"), kv.put("k", "v"), kv.status()):
        try: print(await call)
        except Rejected as error: print(f"Rejected: {error}")
asyncio.run(main())
""")
    assert said == [f"Rejected: {CLOSED}"] * 12


def test_calls_under_way_end_when_the_client_is_closed(programs: Programs) -> None:
    """The node is silent: without the close the calls would wait for their timeout, which is
    longer than the program may take."""
    said = programs.run("""
from dkv.client.grouping import CallGroup
kv, outcomes = client(timeout=600), []
kv.put("k", "v")

def are_sent():
    groups = [each for each in gc.get_objects() if type(each) is CallGroup and each.location >= 0]
    return {call.name for each in groups for call in each.pending_calls()} >= {"get", "put"}

async def main():
    kv = async_client(timeout=600)
    await kv.put("k", "v")
    pause_node()
    calls = [asyncio.create_task(call) for call in (kv.get("k"), kv.put("k", "v"))]
    while not are_sent(): await asyncio.sleep(0.01)
    await kv.close()
    return await asyncio.gather(*calls, return_exceptions=True)

try:
    for error in asyncio.run(main()): print(f"{type(error).__name__}: {error}")
    threads = [
        threading.Thread(target=lambda call=call: outcomes.append(outcome(*call)))
        for call in ((kv.get, "k"), (kv.put, "k", "v"))
    ]
    for each in threads: each.start()
    while not are_sent(): time.sleep(0.01)
    kv.close()
    for each in threads: each.join()
finally:
    os.kill(NODE, signal.SIGCONT)
for each in sorted(outcomes): print(each)
""")
    unknown = f"Uncertain: {CLOSED}; it may or may not have been applied"
    assert said == [f"Rejected: {CLOSED}", unknown] * 2


def test_a_client_can_be_closed_by_a_finaliser_or_at_the_end_of_the_program(
    programs: Programs,
) -> None:
    said = programs.run("""
class Owner:
    def __init__(self, name):
        self.name, self.kv = name, client()
        self.kv.put(name, "v")
    def __del__(self):
        self.kv.close()
        print(self.name)

class Writer(Owner):
    def __del__(self):  # the collector has closed the sockets before
        self.kv.put(self.name, "w")
        Owner.__del__(self)

kept, cyclic, writer = Owner("kept"), Owner("cyclic"), Writer("writer")
cyclic.itself = cyclic
writer.itself = writer
del cyclic; gc.collect()
del writer; gc.collect()
late = client()
atexit.register(lambda: (late.put("late", "v"), late.close(), print("late")))
""")
    assert said == ["cyclic", "writer", "late", "kept"]
