"""Clients that are never closed: dropped in a function, left by an error, alive at the end."""

from tests.support.processes.programs import Programs


def test_dropped_clients_leave_nothing_behind(programs: Programs) -> None:
    """Without the garbage collector, which may run much later, or in another thread."""
    said = programs.run("""
gc.disable()
def use(): client().put("k", "v")
async def use_async(): await async_client().put("k", "v")
async def use_many():
    before = resource_counts()
    for _ in range(15): await use_async()
    give_up = time.monotonic() + 10
    while resource_counts() != before and time.monotonic() < give_up:
        await asyncio.sleep(0.01)  # the loop may still have something to call
    print(resource_counts() == before)

before = resource_counts()
for _ in range(15): use()
print(resource_counts() == before)
asyncio.run(use_async())
print(resource_counts() == before)
asyncio.run(use_many())
""")
    assert said == ["True"] * 3


def test_the_garbage_collector_frees_dropped_clients(programs: Programs) -> None:
    """Even if a client is part of a cycle or has calls under way."""
    said = programs.run("""
def cycle():
    kv = client()
    kv.put("k", "v")
    holder = [kv]
    holder.append(holder)

def abandon():
    kv = client()
    with kv.pipeline() as many:
        many.put("k", "v")
        many.results()
        many.put("k", "v")
        raise KeyError

async def cancel():
    kv = async_client()
    holder = [kv, asyncio.create_task(kv.tail(wait_ms=1000))]
    holder.append(holder)
    await asyncio.sleep(0.01)

before = resource_counts()
for _ in range(5):
    cycle()
    try: abandon()
    except KeyError: pass
    asyncio.run(cancel())
gc.collect()
print(resource_counts() == before)
""")
    assert said == ["True"]


def test_a_dropped_client_causes_a_resource_warning(programs: Programs) -> None:
    said = programs.run(
        """
import warnings
with warnings.catch_warnings(record=True) as caught:
    client().put("k", "v")
    client()  # it has opened nothing
print([str(each.message) for each in caught])
""",
        "-W",
        "always::ResourceWarning",
    )
    assert said == ["['a client of dkv was not closed: use `with`, or close()']"]


def test_a_program_can_end_while_its_clients_are_in_use(programs: Programs) -> None:
    """Its own clients, and those of daemon threads in the middle of a call."""
    said = programs.run("""
kv = client()
def watch():
    for page in kv.tails(): pass
def ask():
    while True: kv.get("k")
for each in (watch, ask, ask): threading.Thread(target=each, daemon=True).start()
kept = async_client()
asyncio.run(kept.put("k", "v"))
time.sleep(0.1)
print("end")
""")
    assert said == ["end"]
