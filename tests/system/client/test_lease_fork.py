"""Leases, locks and watches of a process that forks."""

from tests.system.client.forking import FORK_HELPER, Run


def test_forked_child_does_not_inherit_locks_or_leases(run_forking: Run) -> None:
    """The child leaves the parent's `with` blocks and exits normally."""
    output = run_forking("""
with client() as kv, kv.lease(60) as lease, kv.watch("forked") as watch:
    lock = kv.lock("parent", ttl=60, on_lost=print)
    with lock as permit:
        watch.next(0.01)
        if not os.fork():
            print(outcome(lambda: permit.held), end=" ")
            print(permit.remaining, lease.remaining, outcome(permit.check))
            print(lock.acquire(timeout=0.05))
            with kv.lock("child") as child:
                print(child.token > permit.token)
            kv.put("forked", "v")
            print(watch.next().value)
            gc.collect()
            sys.exit()
        print(os.wait()[1], bool(kv.txn([permit.held])), kv.lease_renew(lease))
        print(watch.next().value)
    print(kv.count("parent/"))
""")
    assert output[:4] == ["LeaseLost 0.0 0.0 LeaseLost", "None", "True", "b'v'"]
    assert output[4:] == ["0 True 60.0", "b'v'", "0"]


def test_forked_child_does_not_inherit_async_locks_or_leases(run_forking: Run) -> None:
    output = run_forking(
        FORK_HELPER
        + """
kv = async_client()
lock = kv.lock("async", ttl=60, on_lost=print)
lease = kv.lease(60)
watch = kv.watch("async key")

async def child(permit):
    print(permit.remaining, lease.remaining, await lock.acquire(timeout=0.05))
    await permit.release()
    await lease.revoke()
    async with kv.lock("async child"):
        await kv.put("async key", "v")
    print((await watch.next()).value)
    await kv.close()

async def main():
    async with kv, lease, watch, lock as permit:
        await watch.next(0.01)
        in_child(lambda: asyncio.run(child(permit)))
        print(bool(await kv.txn([permit.held])), await kv.lease_renew(lease))
        print((await watch.next()).value)

asyncio.run(main())
"""
    )
    assert output == ["0.0 0.0 None", "b'v'", "True 60.0", "b'v'"]


def test_child_does_not_renew_the_lock_of_its_dead_parent(run_forking: Run) -> None:
    output = run_forking("""
kv = client()
lock = kv.lock("orphan", ttl=2)
token = lock.acquire().token
if os.fork():
    os._exit(0)
print(lock.acquire(timeout=50).token > token)
""")
    assert output == ["True"]


def test_fork_is_safe_while_other_threads_take_locks(run_forking: Run) -> None:
    output = run_forking(
        FORK_HELPER
        + """
kv = client()
stop = False

def increment(key):
    with kv.lock("busy"):
        kv.add(key)

def work():
    while not stop:
        increment("threads")

increment("first")  # Trigger lazy imports now: Python cannot fork safely during an import.
threads = [threading.Thread(target=work) for _ in range(3)]
for thread in threads:
    thread.start()
for _ in range(4):
    in_child(lambda: increment("children"))
stop = True
for thread in threads:
    thread.join()
print(kv.get("children").value)
kv.close()
"""
    )
    assert output == ["b'4'"]
