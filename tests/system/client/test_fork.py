"""Clients inherited across `fork`, as in pre-forking servers and worker pools.

Tailing the Raft log serves as a call that blocks.
"""

from tests.support.processes.programs import Programs
from tests.system.client.forking import FORK_HELPER, Run


def test_child_can_use_the_client_that_it_inherits(run_forking: Run) -> None:
    """The child has its own session, and the parent is not disturbed.

    This holds even if the child only closes the client.
    """
    output = run_forking(
        FORK_HELPER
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
    assert output == ["child", "Rejected", "n1 parent"]


def test_fork_is_safe_while_other_threads_use_the_client(run_forking: Run) -> None:
    output = run_forking(
        FORK_HELPER
        + """
kv = client()
stop = False

def work():
    while not stop:
        kv.put("k", "v")
        with kv.pipeline() as pipeline:
            for _ in range(20):
                pipeline.get("k")

threads = [threading.Thread(target=work) for _ in range(4)]
for thread in threads:
    thread.start()
for number in range(10):
    in_child(lambda: kv.put(f"child{number}", "v"))
stop = True
for thread in threads:
    thread.join()
print(kv.count("child"))
kv.close()
"""
    )
    assert output == ["10"]


def test_only_the_parent_gets_the_result_of_a_pending_call(run_forking: Run) -> None:
    output = run_forking(
        FORK_HELPER
        + """
kv = client()
with kv.pipeline() as pipeline:
    finished_put = pipeline.put("k", "v")
    finished_put.result()
    sent_put = pipeline.put("k", "w")
    pipeline.wait()
    unsent_put = pipeline.put("once", "v", expected=0)
    in_child(lambda: (print(finished_put.result().node), unsent_put.result()))
print(unsent_put.result().node)
kv.close()
"""
    )
    assert output == ["n1", "Uncertain", "n1"]


def test_worker_pool_can_share_a_global_client(run_forking: Run) -> None:
    output = run_forking("""
from multiprocessing import get_context

kv = client()
kv.put("k", "v")

def work(number):
    return kv.put(f"pool{number}", "v").node

with get_context("fork").Pool(3) as pool:
    print(*pool.map(work, range(6)))
print(kv.count("pool"))
kv.close()
""")
    assert output == ["n1 n1 n1 n1 n1 n1", "6"]


def test_child_can_use_an_async_client_in_its_own_event_loop(run_forking: Run) -> None:
    """Parent and child share the descriptors of the parent's event loop.

    The child must not touch them.
    """
    output = run_forking(
        FORK_HELPER
        + """
kv = async_client()

async def main():
    await kv.put("k", "parent")

    def use():
        asyncio.run(kv.put("k", "child"))
        asyncio.run(kv.close())

    pending_task = asyncio.create_task(kv.execute(LONG_POLL))
    await asyncio.sleep(0)
    in_child(use)
    await pending_task
    print((await kv.get("k")).value.decode())
    await kv.close()

asyncio.run(main())
"""
    )
    assert output == ["child"]


def test_child_can_use_but_not_control_a_memory_cluster(run_forking: Run) -> None:
    output = run_forking(
        FORK_HELPER
        + """
from dkv.testing import MemoryCluster

def child():
    kv.put("k", "child")
    print(outcome(cluster.advance, 1), outcome(cluster.client), outcome(cluster.close))

with MemoryCluster() as cluster:
    kv = cluster.client(timeout=30)
    kv.put("k", "parent")
    in_child(child)
    print(kv.get("k").text)
"""
    )
    assert output == ["Misconfigured Misconfigured done", "child"]


def test_earlier_fork_handler_keeps_what_it_acquires(programs: Programs) -> None:
    """A handler that was registered before dkv's runs first, and its call causes the only reset."""
    output = programs.run(
        FORK_HELPER
        + """
kv = client()
kv.get("k")
in_child(lambda: print(leases[0].lost.is_set(), outcome(leases[0].check)))
kv.close()
""",
        before_imports="""
import os
leases = []
os.register_at_fork(after_in_child=lambda: leases.append(kv.lease(60)))
""",
    )
    assert output == ["False done"]
