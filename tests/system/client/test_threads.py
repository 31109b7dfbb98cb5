"""Threads that share a client."""

from tests.support.processes.programs import Programs


def test_threads_time_out_independently(programs: Programs) -> None:
    """No node responds. Each call gets its deadline at once, rather than after other calls."""
    output = programs.run("""
from concurrent.futures import ThreadPoolExecutor
from dkv.client._engine.grouping import Call

def count_calls():
    return sum(type(obj) is Call and obj.name == "get" for obj in gc.get_objects())

kv = Client("127.0.0.1:1", insecure=True, timeout=600)
with ThreadPoolExecutor(9) as pool:
    slow_call = pool.submit(outcome, kv.get, "k")
    while not count_calls():
        time.sleep(0.01)
    # These calls must time out although the slow call is still waiting.
    kv.timeout = 1
    futures = [pool.submit(outcome, kv.get, "k") for _ in range(8)]
    print(*{future.result() for future in futures}, slow_call.done())
    kv.close()
""")
    assert output == ["Unavailable False"]


def test_call_does_not_wait_for_a_long_poll_in_another_thread(programs: Programs) -> None:
    """If calls were serialized, the poll would time out empty before the put could be sent."""
    output = programs.run("""
from concurrent.futures import ThreadPoolExecutor

with client(timeout=30) as kv, ThreadPoolExecutor(1) as pool:
    revision = kv.put("k", "v").mod_revision
    poll = pool.submit(kv.execute, ops.Watch(start=b"k", revision=revision + 1, wait_ms=20_000))
    while not kv.status().state_machine.watches:
        time.sleep(0.01)
    for _ in range(20):
        kv.get("k")
    kv.put("k", "w")
    events, *_ = poll.result().result
    print(bool(events))
""")
    assert output == ["True"]


def test_each_thread_receives_its_own_responses(programs: Programs) -> None:
    output = programs.run("""
kv = client()
mismatches = []

def work(number):
    for count in range(30):
        value = f"{number}/{count}".encode()
        kv.put(f"thread{number}", value)
        if kv.get(f"thread{number}").value != value:
            mismatches.append(value)
        with kv.pipeline() as pipeline:
            for index in range(5):
                pipeline.put(f"thread{number}/{index}", value)
        if [r for r in pipeline.results() if not isinstance(r, Written)]:
            mismatches.append(value)

threads = [threading.Thread(target=work, args=(number,)) for number in range(8)]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()
print(mismatches, kv.count("thread"))
kv.close()
""")
    assert output == ["[] 48"]
