"""Clients that are never closed still release their threads and file descriptors."""

from tests.support.processes.programs import Programs


def test_dropped_clients_release_their_resources(programs: Programs) -> None:
    """Reference counting must suffice: the collector may run much later, or in another thread."""
    output = programs.run("""
gc.disable()

def use():
    client().put("k", "v")

async def use_async():
    await async_client().put("k", "v")

async def use_many():
    before = resource_counts()
    for _ in range(15):
        await use_async()
    deadline = time.monotonic() + 30
    while resource_counts() != before and time.monotonic() < deadline:
        await asyncio.sleep(0.01)  # Pending callbacks may still refer to a client.
    print(resource_counts() == before)

before = resource_counts()
for _ in range(15):
    use()
print(resource_counts() == before)
asyncio.run(use_async())
print(resource_counts() == before)
asyncio.run(use_many())
""")
    assert output == ["True"] * 3


def test_garbage_collector_frees_dropped_clients(programs: Programs) -> None:
    """This works even if a client is part of a reference cycle or has calls in flight."""
    output = programs.run("""
def cycle():
    kv = client()
    kv.put("k", "v")
    holder = [kv]
    holder.append(holder)

def abandon():
    kv = client()
    with kv.pipeline() as pipeline:
        pipeline.put("k", "v")
        pipeline.results()
        pipeline.put("k", "v")
        raise KeyError

async def cancel():
    kv = async_client()
    holder = [kv, asyncio.create_task(kv.execute(LONG_POLL))]
    holder.append(holder)
    await asyncio.sleep(0.01)

before = resource_counts()
for _ in range(5):
    cycle()
    try:
        abandon()
    except KeyError:
        pass
    asyncio.run(cancel())
gc.collect()
print(resource_counts() == before)
""")
    assert output == ["True"]


def test_dropped_client_causes_a_resource_warning(programs: Programs) -> None:
    output = programs.run(
        """
import warnings

with warnings.catch_warnings(record=True) as caught:
    client().put("k", "v")
    client()  # An unused client has no sockets, so it does not warn.
print(*[warning.message for warning in caught])
""",
        "-W",
        "always::ResourceWarning",
    )
    assert output == ["unclosed dkv client; use a `with` block or call close()"]


def test_program_can_exit_while_its_clients_are_in_use(programs: Programs) -> None:
    """This includes daemon threads that are in the middle of a call."""
    output = programs.run("""
kv = client()

def watch():
    while True:
        kv.execute(LONG_POLL)

def read():
    while True:
        kv.get("k")

for target in (watch, read, read):
    threading.Thread(target=target, daemon=True).start()
async_kv = async_client()
asyncio.run(async_kv.put("k", "v"))
time.sleep(0.1)
print("end")
""")
    assert output == ["end"]
