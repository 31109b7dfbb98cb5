"""The recipes make progress with names, values and counts at the documented limits."""

import asyncio
from collections.abc import Callable, Iterator

import pytest

from dkv._limits import DEFAULT_VALUE_BYTES, MAX_KEY_BYTES, MAX_TXN_LIST_LENGTH, SECOND
from dkv.client import Do, Invalid
from dkv.recipes import (
    AsyncCache,
    AsyncDiscovery,
    AsyncLeadership,
    AsyncLeaderTask,
    AsyncReadWriteLock,
    AsyncRegistration,
    AsyncSemaphore,
    AsyncWorkQueue,
)
from dkv_actors.core.limits import MAX_TXN_READ_BYTES
from tests.simulation.recipes.faults import kill_clients, kill_leaders, pause_clients
from tests.simulation.recipes.work_queue import LONGEST_NAME, WorkQueueAtLimitsWorkload
from tests.simulation.recipes.workload import Workload
from tests.support.seeds import seeds
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.world import World

pytestmark = pytest.mark.ci

LARGEST_VALUE = b"v" * DEFAULT_VALUE_BYTES
# A lease id, which ends the key of a contender or an instance, has up to 16 hexadecimal digits.
LONGEST_LOCK_NAME = "n" * (MAX_KEY_BYTES - len("/") - 16)


@pytest.fixture
def world() -> World:
    world = World(seed=1, names=["n1"], traced=False)
    world.serve()
    return world


@pytest.fixture
def app(world: World) -> Iterator[ClientProcess]:
    with ClientProcess(world, "app") as app:
        yield app


@pytest.mark.parametrize("seed", seeds(1))
@pytest.mark.parametrize("fault", [kill_clients, kill_leaders, pause_clients])
def test_every_accepted_job_is_finished(
    fault: Callable[[type[Workload], int], None], seed: int
) -> None:
    fault(WorkQueueAtLimitsWorkload, seed)


async def go_through_every_stage(queue: AsyncWorkQueue, value: bytes) -> None:
    """Interrupt, release and retry the queue's only job, and submit it again as a dead letter."""
    await (await queue.claim())._claim.revoke()
    await (await queue.claim()).release()
    for source, attempt in ((queue, 1), (queue, 2), (queue.dead_letters, 1)):
        job = await source.claim()
        assert (job.attempt, job.value == value) == (attempt, True)
        await job.retry()
    job = await queue.dead_letters.claim()
    await job.ack(queue.put_operation(job.value))
    async with await queue.claim() as job:
        assert job.value == value


@pytest.mark.parametrize("size", [0, MAX_TXN_READ_BYTES, DEFAULT_VALUE_BYTES])
def test_job_of_any_size_goes_through_every_stage(app: ClientProcess, size: int) -> None:
    queue = AsyncWorkQueue(app.kv, LONGEST_NAME, max_attempts=2, retry_delay=2)
    app.run(queue.put(bytes(size)))
    app.run(go_through_every_stage(queue, bytes(size)))
    assert app.run(app.kv.count(LONGEST_NAME)) == 0


@pytest.mark.parametrize("long_name", ["name", "dead_letter_queue"])
def test_queue_refuses_a_name_or_serves_its_jobs(app: ClientProcess, long_name: str) -> None:
    for length in range(len(LONGEST_NAME), MAX_KEY_BYTES + 1, 13):
        names = {"name": "q", "dead_letter_queue": None} | {long_name: "n" * length}
        try:
            queue = AsyncWorkQueue(app.kv, **names, max_attempts=2, retry_delay=0)
            app.run(queue.put("job"))
        except Invalid:
            assert length > len(LONGEST_NAME)
        else:
            app.run(go_through_every_stage(queue, b"job"))


def test_acknowledgement_commits_as_many_writes_as_documented(app: ClientProcess) -> None:
    queue = AsyncWorkQueue(app.kv, LONGEST_NAME)
    app.run(queue.put(LARGEST_VALUE))
    writes = [Do.put(f"results/{number}", "") for number in range(MAX_TXN_LIST_LENGTH - 3)]
    writes[0] = Do.put("results/".ljust(MAX_KEY_BYTES), LARGEST_VALUE)
    app.run(app.run(queue.claim()).ack(*writes))
    assert (app.run(queue.count()), app.run(app.kv.count("results/"))) == (0, len(writes))


def test_job_is_found_behind_several_pages_of_delayed_jobs(app: ClientProcess) -> None:
    queue = AsyncWorkQueue(app.kv, LONGEST_NAME)
    for _ in range(3):
        app.run(app.kv.txn(then=[queue.put_operation("")] * MAX_TXN_LIST_LENGTH))

    async def delay_all() -> None:
        async for job in app.kv.list(f"{LONGEST_NAME}/.jobs/"):
            await app.kv.put(job.key.replace(b"/.jobs/", b"/.claims/"), "", ttl=600)

    app.run(delay_all())
    app.run(queue.put("last"))
    assert app.run(queue.claim(timeout=0)).text == "last"


def test_cache_follows_the_largest_keys_and_revisions(app: ClientProcess) -> None:
    prefix = "c" * (MAX_KEY_BYTES - 4) + "/"
    for key in ("big", "fat"):
        app.run(app.kv.put(prefix + key, LARGEST_VALUE))
    cache = app.run(AsyncCache(app.kv, prefix).start())
    puts = [Do.put(f"{prefix}{number:03}", bytes(10_000)) for number in range(MAX_TXN_LIST_LENGTH)]
    app.run(app.kv.txn(then=puts))
    app.run(app.kv.put(prefix + "new", LARGEST_VALUE))
    app.run(cache.sync())
    assert (len(cache), cache["new"] == LARGEST_VALUE) == (3 + len(puts), True)
    app.run(app.kv.delete_prefix(prefix))
    app.run(cache.sync())
    assert not cache


def test_watch_delivers_the_largest_key_with_two_largest_values(app: ClientProcess) -> None:
    key = "k" * MAX_KEY_BYTES
    app.run(app.kv.put(key, LARGEST_VALUE))
    watch = app.run(app.kv.watch(key, initial=True, prev_kv=True))
    app.run(app.kv.put(key, LARGEST_VALUE))
    _initial, change = app.run(watch.next()), app.run(watch.next())
    assert len(change.value) == len(change.prev_kv.value) == DEFAULT_VALUE_BYTES


def test_largest_instance_is_discovered_and_registers_again(
    world: World, app: ClientProcess
) -> None:
    registration = app.run(AsyncRegistration(app.kv, LONGEST_LOCK_NAME, LARGEST_VALUE).start())
    discovery = app.run(AsyncDiscovery(app.kv, LONGEST_LOCK_NAME, decode=len).start())
    app.run(app.kv.delete(registration.key))
    world.run(SECOND)
    assert discovery.instances == [DEFAULT_VALUE_BYTES]


def test_leaders_with_the_largest_values_take_turns(world: World, app: ClientProcess) -> None:
    tokens = []

    async def lead(leadership: AsyncLeadership) -> None:
        await asyncio.sleep(1.5)  # The other candidate reads the queue again meanwhile.
        await leadership.proclaim(LARGEST_VALUE)
        leader = await app.kv.election(LONGEST_LOCK_NAME).leader()
        tokens.append(leader.create_revision)

    for _ in range(2):
        app.run(AsyncLeaderTask(app.kv, LONGEST_LOCK_NAME, lead, value=LARGEST_VALUE).start())
    world.run_until(lambda: len(set(tokens)) == 3)


@pytest.mark.parametrize("kind", ["lock", "semaphore", "write lock"])
def test_lock_refuses_a_name_or_is_handed_over(world: World, app: ClientProcess, kind: str) -> None:
    create = {
        "lock": lambda name: app.kv.lock(name, value=LARGEST_VALUE),
        "semaphore": lambda name: AsyncSemaphore(app.kv, name, limit=1),
        "write lock": lambda name: AsyncReadWriteLock(app.kv, name).write(),
    }[kind]
    for length in range(len(LONGEST_LOCK_NAME) - 40, MAX_KEY_BYTES + 1, 8):
        try:
            permit = app.run(create("n" * length).acquire())
        except Invalid:
            assert length > 4_040
            continue
        waiter = app.start(create("n" * length).acquire())
        world.run(2 * SECOND)
        permit.check()
        app.run(permit.release())
        app.run(app.run(waiter).release())
