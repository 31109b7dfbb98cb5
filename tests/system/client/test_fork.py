"""Clients in forked processes: pre-forking servers, pools of workers, tests."""

from tests.support.processes.programs import Programs

FORK = """
def in_child(call):
    sys.stdout.flush()
    if child := os.fork():
        return os.waitpid(child, 0)[1]
    try:
        call()
    except BaseException as error:
        print(f"{type(error).__name__}: {error}")
    gc.collect()
    sys.stdout.flush()
    os._exit(0)
"""


def test_a_child_can_use_the_client_that_it_inherits(programs: Programs) -> None:
    """The child has its own session, and the parent is not disturbed.

    This holds even if the child only closes the client.
    """
    said = programs.run(
        FORK
        + """
kv = client()
kv.put("k", "parent")
def use():
    kv.put("k", "child")
    print(kv.get("k").value.decode())
    kv.close()
    print(outcome(kv.get, "k"))
in_child(use)
in_child(kv.close)
in_child(lambda: None)
print(kv.put("k", "parent").node, kv.get("k").value.decode())
kv.close()
"""
    )
    assert said == ["child", "Rejected: the client is closed: make a new one", "n1 parent"]


def test_a_fork_is_safe_while_other_threads_use_the_client(programs: Programs) -> None:
    said = programs.run(
        FORK
        + """
kv, stop = client(), False
def work():
    while not stop:
        kv.put("k", "v")
        with kv.pipeline() as many:
            for _ in range(20): many.get("k")
threads = [threading.Thread(target=work) for _ in range(4)]
for each in threads: each.start()
for number in range(10):
    in_child(lambda: kv.put(f"child{number}", "v"))
stop = True
for each in threads: each.join()
print(kv.count("child"))
kv.close()
"""
    )
    assert said == ["10"]


def test_a_call_from_before_the_fork_gets_its_outcome_in_the_parent(programs: Programs) -> None:
    said = programs.run(
        FORK
        + """
kv = client()
with kv.pipeline() as many:
    known = many.put("k", "v")
    known.result()
    sent = many.put("k", "w")
    many.wait()
    held = many.put("once", "v", expected=0)
    in_child(lambda: (print(known.result().node), held.result()))
print(held.result().node)
kv.close()
"""
    )
    told = "Uncertain: the parent process began this call, and only it gets the result"
    assert said == ["n1", told, "n1"]


def test_a_pool_of_workers_can_share_a_client_of_the_module(programs: Programs) -> None:
    said = programs.run("""
from multiprocessing import get_context
kv = client()
kv.put("k", "v")
def work(number): return kv.put(f"pool{number}", "v").node
with get_context("fork").Pool(3) as pool:
    print(*pool.map(work, range(6)))
print(kv.count("pool"))
kv.close()
""")
    assert said == ["n1 n1 n1 n1 n1 n1", "6"]


def test_a_child_can_use_an_async_client_in_its_own_event_loop(programs: Programs) -> None:
    """Parent and child share the descriptors of the parent's event loop.

    The child must not touch them.
    """
    said = programs.run(
        FORK
        + """
kv = async_client()
async def main():
    await kv.put("k", "parent")
    def use():
        asyncio.run(kv.put("k", "child"))
        asyncio.run(kv.close())
    waiting = asyncio.create_task(kv.tail(wait_ms=1000))
    await asyncio.sleep(0)
    in_child(use)
    await waiting
    print((await kv.get("k")).value.decode())
    await kv.close()
asyncio.run(main())
"""
    )
    assert said == ["child"]
