"""An import's batches treat every key as if it had been imported by itself, and add a job once."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from random import Random
from typing import Any

import pytest

from dkv._errors import Code
from dkv._host.files import FileError
from dkv._limits import (
    DEFAULT_VALUE_BYTES,
    KIB,
    MAX_KEY_BYTES,
    MAX_MESSAGE_BYTES,
    MS,
    SECOND,
    RequestLimits,
)
from dkv._release import CURRENT_RELEASE, Release
from dkv.client import AsyncClient, Do
from dkv.recipes._work_queue.keys import QueueKeys, hash_name
from dkv_actors.core.kv.retention import StorageLimits
from dkv_services.admin.import_export.importer import Importer
from dkv_services.admin.import_export.source_items import KeyValue, SkippedItem
from tests.simulation.scenarios.recreated_cluster import create_world, restart_all
from tests.support.client.memory_cluster import with_memory_cluster
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.progress.cluster import MBIT, Cluster, Conditions
from tests.support.simulator.world import World

MAX_UNCERTAIN_KEYS = 512  # As documented.
QUEUE = QueueKeys("app/q")


class Progress:
    is_shown = True

    def __init__(self) -> None:
        self.done = 0.0
        self.notes: list[str] = []

    def show(self, message: str, done: float, total: float | None) -> None:
        self.done = done

    def note(self, message: str) -> None:
        self.notes.append(message)


@pytest.fixture
def world() -> World:
    world = World(1, traced=False)
    world.serve()
    return world


@pytest.fixture
def app(world: World) -> Iterator[ClientProcess]:
    with ClientProcess(world, "app") as process:
        yield process


def make_items(count: int, value: bytes = b"new", key_bytes: int = 4) -> list[KeyValue]:
    return [KeyValue(b"app/%0*d" % (key_bytes, number), value) for number in range(count)]


async def as_source(items: list[KeyValue], stalls: bool = False) -> AsyncIterator[list[KeyValue]]:
    yield items
    if stalls:
        await asyncio.Event().wait()


async def run_import(kv: AsyncClient, items: list[KeyValue], **options: Any) -> Importer:
    importer = Importer(Progress(), **options)
    await importer.put_all(kv, as_source(items))
    return importer


async def read_all(kv: AsyncClient) -> dict[bytes, bytes | None]:
    return {item.key: item.value async for item in kv.list("app/")}


@pytest.mark.parametrize("dry_run", [False, True])
@pytest.mark.parametrize("if_absent", [False, True])
def test_result_equals_that_of_importing_one_key_at_a_time(
    app: ClientProcess, if_absent: bool, dry_run: bool
) -> None:
    rng = Random(1)
    keys = [item.key for item in make_items(300)]
    values = (b"", b"a", b"b")
    store = {key: rng.choice(values) for key in rng.sample(keys, 100)}
    leased = rng.sample(sorted(store), 10)
    puts = [Do.put(key, value, lease=7 if key in leased else 0) for key, value in store.items()]
    app.run(app.kv.txn(then=[Do.lease_grant(7, 600), *puts]))
    items = [KeyValue(key, rng.choice(values)) for key in keys + rng.choices(keys, k=100)]
    progress = Progress()
    importer = Importer(progress, if_absent=if_absent, dry_run=dry_run)
    app.run(importer.put_all(app.kv, as_source(items)))

    outcomes = []
    for key, value in items:
        if key in leased:
            outcomes.append("leased")
        elif if_absent and key in store:
            outcomes.append("unchanged" if store[key] == value else "conflict")
        else:
            outcomes.append("written")
            store |= {} if dry_run else {key: value}
    assert app.run(read_all(app.kv)) == store
    assert importer.written_count == outcomes.count("written")
    assert importer.unchanged_count == outcomes.count("unchanged")
    assert importer.conflict_count == outcomes.count("conflict")
    assert sum("lease" in note for note in progress.notes) == outcomes.count("leased")
    assert progress.done == importer.put_count + importer.skipped_count == len(items)


@pytest.mark.parametrize("change", [{}, {"value": b"other"}, {"ttl": 600}])
def test_repeated_import_notices_one_key_that_differs(
    app: ClientProcess, change: dict[str, Any]
) -> None:
    items = make_items(10)
    app.run(run_import(app.kv, items))
    app.run(app.kv.put(**(items[5]._asdict() | change)))
    importer = app.run(run_import(app.kv, items, if_absent=True))
    assert (importer.unchanged_count, importer.skipped_count) == (10 - len(change), len(change))


def test_new_and_existing_keys_take_one_write_per_batch(app: ClientProcess) -> None:
    app.run(app.kv.put("app/0200", "leased", ttl=600))
    for _ in range(2):
        before = app.run(app.kv.page()).store_revision
        assert app.run(run_import(app.kv, make_items(500))).put_count == 499
        assert app.run(app.kv.page()).store_revision - before == 4


def test_last_value_wins_although_an_earlier_batch_is_sent_again(app: ClientProcess) -> None:
    app.run(app.kv.put("leased", "", ttl=600))
    items = [KeyValue(b"leased", b""), KeyValue(b"app/k", b"first"), KeyValue(b"app/k", b"last")]
    app.run(run_import(app.kv, items))
    assert app.run(read_all(app.kv)) == {b"app/k": b"last"}


@pytest.mark.parametrize("if_absent", [False, True])
def test_key_that_exists_only_during_each_write_is_given_up(
    app: ClientProcess, if_absent: bool
) -> None:
    txn = app.kv.txn

    async def interfere(when: Any = (), then: Any = (), **options: Any) -> Any:
        await (app.kv.put("app/0003", "", ttl=600) if when else app.kv.delete("app/0003"))
        return await txn(when, then, **options)

    app.kv.txn = interfere
    importer = app.run(run_import(app.kv, make_items(10), if_absent=if_absent))
    assert (importer.put_count, importer.skipped_count, importer.error) == (9, 1, None)


@with_memory_cluster
async def test_denied_key_stops_the_import_but_not_its_batch(kv: AsyncClient) -> None:
    items = make_items(2_000)
    importer = await run_import(kv, [*items[:50], KeyValue(b"secret", b""), *items[50:]])
    assert importer.error
    assert importer.error.code == Code.DENIED
    assert "--write secret" in str(importer.error)
    stored = await read_all(kv)
    assert stored.items() >= set(items[:100])
    assert importer.put_count == len(stored) < len(items)


def test_at_the_quota_only_keys_that_need_room_are_rejected() -> None:
    with Cluster(Conditions(1, bytes_per_s=1_000 * MBIT), StorageLimits(quota=KIB)) as cluster:
        kv = cluster.client.kv
        cluster.run(run_import(kv, make_items(10, b"old")))
        importer = cluster.run(run_import(kv, make_items(11)))
        assert importer.error
        assert (importer.error.code, importer.put_count) == (Code.QUOTA_EXCEEDED, 10)
        assert cluster.run(read_all(kv)) == dict(make_items(10))


def test_value_above_the_limit_of_a_member_is_skipped() -> None:
    world = World(1, request_limits=RequestLimits(value_bytes_max=MAX_MESSAGE_BYTES), traced=False)
    world.serve()
    items = make_items(10)
    large = KeyValue(b"app/large", bytes(MAX_MESSAGE_BYTES + 1))
    with ClientProcess(world, "app") as app:
        importer = app.run(run_import(app.kv, [*items[:5], large, *items[5:]]))
        assert (importer.skipped_count, importer.error) == (1, None)
        assert app.run(read_all(app.kv)) == dict(items)


@pytest.mark.ci
def test_largest_keys_and_values_are_compared_without_being_fetched(app: ClientProcess) -> None:
    large = make_items(3, bytes(DEFAULT_VALUE_BYTES), MAX_KEY_BYTES - len("app/"))
    assert app.run(run_import(app.kv, large)).written_count == 3
    assert app.run(run_import(app.kv, large, if_absent=True)).unchanged_count == 3
    # Together, the existing values exceed what one transaction may compare.
    small = [KeyValue(item.key, b"") for item in large]
    assert app.run(run_import(app.kv, small, if_absent=True)).conflict_count == 3
    assert app.engine.received_bytes < 64 * KIB


@pytest.mark.ci
@pytest.mark.parametrize("value_bytes", [4 * KIB, 100 * KIB])
def test_default_timeout_suffices_on_a_slow_link(value_bytes: int) -> None:
    items = make_items(4_000 * KIB // value_bytes, bytes(value_bytes))
    with Cluster(Conditions(1, 5, 10 * MBIT, 150 * MS)) as cluster:
        cluster.client.kv.timeout = 5.0
        importer = cluster.run(run_import(cluster.client.kv, items))
        assert (importer.put_count, importer.error) == (len(items), None)


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_stopped_import_accounts_for_every_written_key_and_can_be_finished(
    world: World, app: ClientProcess, is_interrupted: bool
) -> None:
    items = make_items(1_500)
    importer = Importer(Progress())
    task = app.start(importer.put_all(app.kv, as_source(items)))
    world.run_until(lambda: importer.put_count > 0)
    app.engine.can_receive = False
    world.run(100 * MS)
    if is_interrupted:
        app.loop.call_soon(task.cancel)
    world.run_until(task.done)
    assert task.cancelled() if is_interrupted else importer.error
    app.heal()
    stored = app.run(read_all(app.kv))
    assert 0 < len(importer.uncertain_keys) <= MAX_UNCERTAIN_KEYS
    assert len(stored.keys() - importer.uncertain_keys) == importer.put_count < len(stored)

    assert app.run(run_import(app.kv, items)).put_count == len(items)
    assert app.run(read_all(app.kv)) == dict(items)


def test_unavailable_cluster_ends_the_import_after_one_timeout_while_its_source_is_stalled(
    world: World, app: ClientProcess
) -> None:
    for name in world.names:
        world.crash(name)
    importer = Importer(Progress())
    app.run(importer.put_all(app.kv, as_source(make_items(10), stalls=True)), 6 * SECOND)
    assert importer.error
    assert (importer.put_count, importer.uncertain_keys) == (0, [])


def test_import_can_be_interrupted_while_it_only_skips(world: World, app: ClientProcess) -> None:
    async def read_wrong_file() -> AsyncIterator[list[SkippedItem]]:
        app.loop.call_soon(task.cancel)
        yield [SkippedItem("line", "not JSON")] * 100

    importer = Importer(Progress())
    task = app.start(importer.put_all(app.kv, read_wrong_file()))
    world.run_until(task.done)
    assert task.cancelled()
    assert importer.skipped_count < 10


# Work queues
def make_jobs(count: int) -> list[KeyValue]:
    key = QUEUE.jobs + b"%016x-000-0123456789ab"
    return [KeyValue(key % number, b"%d" % number) for number in range(count)]


async def finish_all(kv: AsyncClient) -> list[int]:
    numbers = [int(item.value) async for item in kv.list(QUEUE.jobs)]
    await kv.delete_prefix(QUEUE.jobs)
    return numbers


@pytest.mark.parametrize("later_count", [400, 450])
def test_killed_import_resumes_even_from_a_later_export(
    app: ClientProcess, later_count: int
) -> None:
    async def import_a_part() -> None:
        importer = Importer(Progress())
        task = asyncio.create_task(importer.put_all(app.kv, as_source(make_jobs(400))))
        while importer.jobs.added < 200:
            await asyncio.sleep(0.001)
        task.cancel()
        await asyncio.wait([task])
        assert importer.uncertain_keys
        await asyncio.sleep(1)

    app.run(import_a_part())
    finished = app.run(finish_all(app.kv))
    assert 200 < len(finished) < 400
    importer = app.run(run_import(app.kv, make_jobs(later_count)))
    assert importer.jobs.known == len(finished)
    assert finished + app.run(finish_all(app.kv)) == list(range(later_count))


@pytest.mark.parametrize("other_count", [300, 350])
def test_two_imports_at_once_add_each_job_once(app: ClientProcess, other_count: int) -> None:
    async def import_twice() -> list[Importer]:
        counts = (300, other_count)
        return await asyncio.gather(*(run_import(app.kv, make_jobs(count)) for count in counts))

    importers = app.run(import_twice())
    assert [each.jobs.added + each.jobs.known for each in importers] == [300, other_count]
    assert app.run(finish_all(app.kv)) == list(range(other_count))


def test_two_imports_at_once_add_each_refused_job_once(app: ClientProcess) -> None:
    def make_unique_jobs(first: int) -> list[KeyValue]:
        key = QUEUE.queued + b"%016x-001-u%b"
        return [KeyValue(key % (first + n, hash_name(str(n))), b"") for n in range(300)]

    async def import_twice() -> list[tuple[int, int, int]]:
        imports = (run_import(app.kv, make_unique_jobs(1_000)) for _ in range(2))
        importers = await asyncio.gather(*imports)
        return [(each.jobs.added, each.jobs.known, each.skipped_count) for each in importers]

    app.run(run_import(app.kv, make_unique_jobs(0)))
    for _ in range(2):
        assert app.run(import_twice()) == [(0, 0, 300)] * 2
    for prefix in (QUEUE.queued, QUEUE.names):
        app.run(app.kv.delete_prefix(prefix))
    counts = app.run(import_twice())
    assert [(added + known, skipped) for added, known, skipped in counts] == [(300, 0)] * 2
    assert sum(added for added, _known, _skipped in counts) == 300
    assert app.run(app.kv.count(QUEUE.queued)) == 300


def test_source_that_breaks_off_adds_no_jobs(app: ClientProcess) -> None:
    async def break_off() -> AsyncIterator[list[KeyValue]]:
        yield make_jobs(3)
        raise FileError("truncated")

    progress = Progress()
    app.run(Importer(progress).put_all(app.kv, break_off()))
    assert "left out all jobs" in progress.notes[0]
    assert app.run(app.kv.count("app/")) == 0


def test_level_6_gets_plain_jobs_and_the_others_after_the_upgrade() -> None:
    world = create_world(1, *[Release(6, "2.0.0")] * 3)
    world.serve()
    others = [
        KeyValue(QUEUE.delayed + b"19999999999-0000000000000001-001-0123456789ab", b""),
        KeyValue(QUEUE.queued + b"0000000000000001-003-u" + b"a" * 16, b""),
    ]
    items = make_jobs(300) + others
    with ClientProcess(world, "app") as app:
        progress = Progress()
        importer = Importer(progress)
        app.run(importer.put_all(app.kv, as_source(items)))
        assert (importer.jobs.added, importer.skipped_count) == (300, 2)
        assert "needs feature level 7" in progress.notes[0]
        assert app.run(finish_all(app.kv)) == list(range(300))
        assert app.run(app.kv.count("app/")) == 1
        restart_all(world, CURRENT_RELEASE)
        importer = app.run(run_import(app.kv, items))
        assert (importer.jobs.added, importer.jobs.known, importer.skipped_count) == (2, 300, 0)
        assert app.run(finish_all(app.kv)) == []
