"""What operators do with a work queue: look, retry, cancel, pause and check."""

import asyncio
from collections.abc import Iterator

import pytest

from dkv._limits import DEFAULT_VALUE_BYTES, SECOND
from dkv.client import Code, Do, Invalid, Rejected, Uncertain
from dkv.recipes import AsyncWorkQueue, JobReport, QueueNotFound
from dkv.recipes._work_queue.admin import listing, locate
from dkv.recipes._work_queue.keys import WAITING_CLAIM
from dkv_actors.core.kv import quota
from tests.simulation.recipes.queue_scene import (
    QueueScene,
    count_requests,
    create_scene,
    fail,
    record_reads,
)
from tests.simulation.recipes.work_queue import LONGEST_NAME

pytestmark = pytest.mark.ci

OLD_LETTER = "0000000000000001.0-retry-old"


@pytest.fixture
def scene() -> Iterator[QueueScene]:
    with create_scene(1, max_attempts=1) as scene:
        yield scene


def counts(scene, queue=None):
    status = scene.run((queue or scene.queue).status())
    return status.waiting, status.running, status.delayed, status.dead


def ids(scene, state=None, queue=None, **options):
    return [job.id for job in scene.run((queue or scene.queue).list(state, **options))]


def problems(scene, **options):
    health = scene.run(scene.queue.check(**options))
    assert bool(health) == (not health.problems)
    return [problem.code for problem in health.problems]


def bury(scene, value="x", queue=None, **options):
    """Add a job to an empty queue, and let it become a dead letter."""
    queue = queue or scene.queue
    job_id = scene.run(queue.put(value, **options))
    scene.run(scene.run(queue.claim(timeout=0)).retry())
    return job_id


def put_all(scene, keys, value=""):
    for start in range(0, len(keys), 128):
        scene.run(scene.kv.txn(then=[Do.put(key, value) for key in keys[start : start + 128]]))


def store_letters(scene, count, value="", folder="q/dead-letters"):
    keys = [f"{folder}/.jobs/{number:016x}.1x-retry-{number}" for number in range(count)]
    put_all(scene, keys, value)


# -- looking -------------------------------------------------------------------------------------
def test_each_job_is_counted_and_listed_in_its_state(scene):
    dead = bury(scene, "dead")
    running, interrupted = scene.put("running"), scene.put("interrupted")
    scene.claim()
    scene.run(scene.kv.put(f"q/.claims/{interrupted}", ""))
    due = scene.put("due", delay=5)
    later = scene.put("later", delay=500)
    scene.world.run(10 * SECOND)
    unique = scene.put("unique", unique="name")
    lease = scene.kv.lease(60).id
    old_retry = [
        Do.lease_grant(lease, 60),
        Do.put("q/.jobs/0000000000000001.3-retry-old", "old"),
        Do.put("q/.claims/0000000000000001.3-retry-old", WAITING_CLAIM, lease=lease),
    ]
    scene.run(scene.kv.txn(then=old_retry))

    assert counts(scene) == (3, 1, 2, 1)
    jobs = scene.run(scene.queue.list(values=True))
    assert [(job.id, job.state, job.attempts, job.error, job.value) for job in jobs] == [
        (running, "running", 0, "", b"running"),
        (interrupted, "waiting", 0, "interrupted", b"interrupted"),
        (due, "waiting", 0, "", b"due"),
        (unique, "waiting", 0, "", b"unique"),
        ("old", "delayed", 3, "", b"old"),
        (later, "delayed", 0, "", b"later"),
    ]
    assert [bool(job.host) for job in jobs] == [True] + [False] * 5
    assert ids(scene, limit=3) == [running, interrupted, due]
    assert ids(scene, "dead") == [dead]


def test_age_is_that_of_a_waiting_job_and_counts_from_its_due_time(scene):
    scene.put("running")
    scene.claim()
    scene.put("delayed", delay=20)
    assert scene.run(scene.queue.status()).oldest_age is None
    scene.world.run(27 * SECOND)
    assert round(scene.run(scene.queue.status()).oldest_age) == 7


def test_job_that_a_fast_clock_has_started_early_is_not_delayed(scene):
    scene.put("early", delay=20)
    fast = scene.start_process("fast", clock_offset_s=30)
    assert fast.run(scene.open_queue(fast).claim(timeout=0))
    assert counts(scene) == (0, 1, 0, 0)


def test_looking_does_not_read_the_backlog_or_any_value(scene):
    scene.add_jobs(1_000)
    scene.add_jobs(1_000, delay=100)
    store_letters(scene, 1_000, "secret")
    items = record_reads(scene)
    requests = count_requests(scene.operator)
    assert counts(scene) == (1_000, 0, 1_000, 1_000)
    assert (requests["message"], len(items)) == (2, 1)
    assert [status.name for status in scene.run(AsyncWorkQueue.find(scene.kv))] == ["q"]
    assert len(ids(scene, limit=5)) == 5
    assert len(items) < 200
    assert len(ids(scene, "dead", limit=5)) == 5
    assert not any(item.value for item in items)


def test_large_values_are_listed(scene):
    values = [letter * DEFAULT_VALUE_BYTES for letter in "abc"]
    for value in values:
        scene.put(value)
    assert [job.value.decode() for job in scene.run(scene.queue.list(values=True))] == values


def test_dead_letter_tells_why_but_not_the_message(scene):
    scene.put("x")
    scene.start_worker(scene.start_process("worker"), handler=fail)
    scene.world.run(SECOND)
    (letter,) = scene.run(scene.queue.list("dead"))
    assert (letter.attempts, letter.error) == (1, "ValueError")
    assert letter.location.endswith(" in fail")
    assert letter.host
    assert abs(letter.time.timestamp() - scene.now) < 2
    assert "secret" not in repr(letter)


def test_missing_damaged_and_orphaned_reasons_do_no_harm(scene):
    damaged = bury(scene)
    put_all(scene, [f"q/dead-letters/.reasons/{damaged}"], '{"time_ms": 99999999999999999999}')
    put_all(scene, [f"q/dead-letters/.jobs/{OLD_LETTER}", "q/dead-letters/.reasons/orphan"])
    letters = scene.run(scene.queue.list("dead"))
    assert [(each.id, each.attempts, each.error) for each in letters] == [
        ("old", None, ""),
        (damaged, 1, ""),
    ]
    assert scene.run(scene.queue.retry(all=True)).count == 2


@pytest.mark.parametrize("limit", [1, 7, 40, 1_000])
def test_latest_letters_are_found_without_reading_all(scene, monkeypatch, limit):
    monkeypatch.setattr(listing, "_TAIL_KEYS", 5)
    for _ in range(20):
        scene.run(scene.kv.put("other", ""))
    for number in range(200):
        key = f"q/dead-letters/.jobs/{scene.revision:016x}.1x-retry-{number}"
        scene.run(scene.kv.put(key, ""))
    items = record_reads(scene)
    assert ids(scene, "dead", limit=limit) == [str(number) for number in range(200)][::-1][:limit]
    assert len(items) <= 2 * limit + 10


def test_failing_job_tells_its_last_error_until_it_succeeds():
    with create_scene(1, retry_delay=60) as scene:
        scene.put("scheduled", delay=10_000)
        job_id = scene.put("x")
        worker = scene.start_worker(process := scene.start_process("worker"), handler=fail)
        scene.world.run(SECOND)
        process.run(worker.close())
        put_all(scene, ["q/.reasons/0-orphan"])
        (failing,) = scene.run(scene.queue.list("failing", limit=1))
        scene.run(scene.kv.delete("q/.reasons/0-orphan"))
        assert failing == scene.run(scene.queue.get(job_id)) == scene.run(scene.queue.list())[0]
        assert (failing.state, failing.attempts, failing.error) == ("delayed", 1, "ValueError")
        assert failing.location.endswith(" in fail")
        assert failing.host
        assert scene.run(scene.queue.status()).failing == 1
        scene.world.run(90 * SECOND)
        job = scene.claim()
        assert scene.run(scene.queue.list("running"))[0].error == "ValueError"
        scene.run(job.ack())
        assert scene.run(scene.queue.status()).failing == 0


@pytest.mark.parametrize("job_id", ["", "1", "x" * 5_000, "1.1-retry-1", "\udcff"])
def test_part_of_an_id_or_a_malformed_one_finds_nothing(scene, job_id):
    put_all(scene, ["q/.queued/1.1-retry-11", "q/dead-letters/.jobs/1.1x-retry-21"])
    assert scene.run(scene.queue.get(job_id)) is None
    assert not scene.run(scene.queue.cancel(job_id, running=True))
    assert not scene.run(scene.queue.retry(job_id))


def test_lookup_leaves_out_the_letters_of_other_queues(scene):
    own, other = (
        AsyncWorkQueue(scene.kv, name, max_attempts=1, dead_letter_queue="failed") for name in "qr"
    )
    own_id, other_id = bury(scene, queue=own), bury(scene, queue=other)
    letter = scene.run(scene.queue.get(own_id))
    assert (letter.state, letter.value) == ("dead", None)
    assert scene.run(scene.queue.get(other_id)) is None


def test_queues_are_found_among_other_keys(scene):
    def open_queue(name):
        return AsyncWorkQueue(scene.kv, name, max_attempts=1)

    bury(scene, queue=open_queue("app/only-dead"))
    scene.run(open_queue("app/only-paused").pause(allow_missing=True))
    for name in ("app", "app/a", "app/a/nested", "app/a-b", b"app/\xff", "apple"):
        scene.run(open_queue(name).put(""))
    others = ["app/.x", "app/b/.git/.jobs/1", "app/b/.pauses/1", "/.jobs/1", "app/c/.reasons/1"]
    others += [f"app/{name}/.{part}/1" for name in "ac" for part in ("again", "results")]
    put_all(scene, [*others, "app/" + "x" * 4_080 + "/.jobs/1"])
    put_all(scene, [f"app/config/{number}" for number in range(500)])

    def find(prefix):
        return [status.name for status in scene.run(AsyncWorkQueue.find(scene.kv, prefix))]

    below = ["app/a", "app/a-b", "app/a/nested", "app/only-dead", "app/only-paused", "app/\udcff"]
    assert find("app") == find("app/") == ["app", *below]
    assert find("") == ["app", *below, "apple"]
    assert find("app/only-dead/dead-letters") == ["app/only-dead/dead-letters"]
    assert find("ap") == []


def test_all_but_pause_works_at_feature_level_6():
    with create_scene(1, level=6) as scene:
        waiting = scene.put("x")
        put_all(scene, [f"q/dead-letters/.jobs/{OLD_LETTER}"])
        scene.run(scene.kv.put("idle/.idle/1", "", ttl=600))
        found = scene.run(AsyncWorkQueue.find(scene.kv))
        assert [status.name for status in found] == ["idle", "q"]
        assert problems(scene) == ["dead"]
        assert scene.run(scene.queue.retry("old")).count == 1
        assert ids(scene) == [waiting, "old"]
        assert scene.count(".jobs/") == 2
        assert scene.run(scene.queue.cancel("old"))
        with pytest.raises(Invalid, match=r"cannot pause queue 'q'.*level 7"):
            scene.run(scene.queue.pause())


# -- retrying and cancelling ---------------------------------------------------------------------
def test_retry_appends_the_job_with_its_id_and_leaves_nothing_behind(scene):
    job_id = bury(scene, "again")
    scene.put("earlier")
    revision = scene.revision
    assert scene.run(scene.queue.retry(job_id, job_id, "typo")) == JobReport(
        1, {"typo": "not_found"}
    )
    assert scene.revision == revision + 1
    scene.put("later")
    jobs = [scene.claim() for _ in range(3)]
    assert [job.text for job in jobs] == ["earlier", "again", "later"]
    assert (jobs[1].id, jobs[1].attempt) == (job_id, 1)
    assert scene.count("dead-letters/") == 0


def test_unique_job_is_retried_only_while_its_name_is_free(scene):
    first, second = (bury(scene, unique="name") for _ in range(2))
    assert scene.run(scene.queue.retry(all=True)) == JobReport(1, {second: "name_taken"})
    assert scene.put("duplicate", unique="name") == first
    assert scene.run(scene.queue.list("dead"))[0].error
    assert scene.drain() == ["x"]
    assert scene.run(scene.queue.retry(second))
    assert scene.run(scene.queue.cancel(second))
    assert scene.count() == 0


def test_claimed_letter_stays(scene):
    job_id = bury(scene)
    letter = scene.run(scene.queue.dead_letters.claim(timeout=0))
    assert scene.run(scene.queue.retry(all=True)) == JobReport(0, {job_id: "running"})
    assert scene.run(scene.queue.cancel(job_id, dead=True)) is False
    scene.run(letter.retry(100))
    assert counts(scene) == (0, 0, 0, 1)
    assert scene.run(scene.queue.cancel(job_id, dead=True)) is True
    assert scene.count() == 0


def test_concurrent_retries_add_each_job_once(scene):
    store_letters(scene, 300)

    async def race():
        return await asyncio.gather(
            scene.queue.retry(all=True), scene.queue.retry(all=True), scene.queue.retry("0", "299")
        )

    assert sum(report.count for report in scene.run(race())) == 300
    assert counts(scene) == (300, 0, 0, 0)


def test_letters_of_other_queues_are_left_alone_unless_named(scene):
    ours, theirs = (
        AsyncWorkQueue(scene.kv, name, max_attempts=1, dead_letter_queue="failed") for name in "qr"
    )
    own, other = bury(scene, queue=ours), bury(scene, queue=theirs)
    put_all(scene, [f"failed/.jobs/{OLD_LETTER}"])
    # `scene.queue` was not told of the dead-letter queue.
    assert counts(scene) == (0, 0, 0, 2)
    letters = scene.run(scene.queue.list("dead"))
    assert [(each.id, each.is_unmarked) for each in letters] == [("old", True), (own, False)]
    assert scene.run(scene.queue.retry(all=True)) == JobReport(1, {"old": "unmarked"}, 1)
    report = scene.run(scene.queue.cancel_many(dead=True, all=True))
    assert report == JobReport(0, {"old": "unmarked"}, 1)
    assert scene.run(scene.queue.retry("old", other)).count == 2
    assert ids(scene) == [own, "old", other]


def test_default_dead_letter_queue_may_be_another_queues_custom_one(scene):
    guest = AsyncWorkQueue(scene.kv, "r", max_attempts=1, dead_letter_queue="q/dead-letters")
    own, other = bury(scene), bury(scene, queue=guest)
    assert (ids(scene, "dead"), ids(scene, "dead", guest)) == ([own], [other])
    assert scene.run(guest.retry(all=True)) == JobReport(1, {}, 1)
    assert ids(scene, "dead") == [own]


def test_retrying_all_is_batched_and_ends_although_the_jobs_fail_again(scene):
    store_letters(scene, 1_100)
    scene.start_worker(scene.start_process("worker"), 64, fail)
    requests = count_requests(scene.operator)
    txn = scene.kv.txn

    async def send_slowly(*args, **options):
        outcome = await txn(*args, **options)
        await asyncio.sleep(0.2)
        return outcome

    scene.kv.txn = send_slowly
    assert scene.run(scene.queue.retry(all=True)) == JobReport(1_100, {})
    assert requests["message"] < 25
    assert counts(scene)[3] > 1_000


@pytest.mark.parametrize(
    ("name", "count", "size"), [("q", 4, DEFAULT_VALUE_BYTES), (LONGEST_NAME, 130, 0)], ids=["", ""]
)
def test_large_letters_and_long_names_fit_their_requests(name, count, size):
    with create_scene(1, name) as scene:
        for number in range(count):
            key = f"{name}/dead-letters/.jobs/{number:016x}.1x-retry-{number}"
            scene.run(scene.kv.put(key, "x" * size))
        assert len(ids(scene, "dead", limit=count, values=True)) == count
        assert scene.run(scene.queue.retry("0", "1")).count == 2
        assert scene.run(scene.queue.retry(all=True)).count == count - 2
        assert scene.run(scene.queue.cancel_many(*map(str, range(count)))).count == count


@pytest.mark.parametrize(("extra_bytes", "fits"), [(23, True), (25, False)])
def test_longest_dead_letter_name_that_fits_at_the_quota(monkeypatch, extra_bytes, fits):
    """A job brings 55 bytes of margin. Its letter takes 31, a digit, and the extra bytes."""
    # With less fixed room, a small backlog behaves like a large one. This holds one claim.
    monkeypatch.setattr(quota, "MIN_QUOTA_MARGIN_BYTES", 0)
    monkeypatch.setattr(quota, "QUOTA_LOCK_RESERVE_BYTES", 700)
    name = "d" * (len("q") + extra_bytes)
    with create_scene(1, max_attempts=1, dead_letter_queue=name) as scene:
        scene.add_jobs(300)
        scene.reach_quota()
        scene.start_worker(scene.start_process("worker"), 16, fail)
        scene.world.run(30 * SECOND)
        assert (scene.run(scene.queue.count()) == 0) == fits
        first, *_others = scene.run(scene.queue.list("dead"))
        assert scene.run(scene.queue.cancel(first.id, dead=True))
        scene.world.run(30 * SECOND)
        assert scene.run(scene.queue.count()) == 0


def test_retry_and_resume_work_at_the_quota(scene):
    unique = [bury(scene, unique=str(number)) for number in range(20)]
    scene.run(scene.kv.delete_prefix("q/dead-letters/.reasons/"))
    store_letters(scene, 5)
    scene.run(scene.queue.pause())
    scene.reach_quota()
    assert scene.run(scene.queue.resume())
    scene.reach_quota()
    assert scene.run(scene.queue.retry(all=True)) == JobReport(5, dict.fromkeys(unique, "no_space"))
    assert scene.run(scene.queue.cancel_many(dead=True, all=True)).count == 20
    assert scene.drain() == [""] * 5


def test_failure_midway_tells_the_progress(scene):
    store_letters(scene, 200)
    txn = scene.kv.txn

    async def refuse(*_args, **_options):
        raise Rejected(Code.DISK_LOW, "no space")

    async def send_once(*args, **options):
        scene.kv.txn = refuse
        return await txn(*args, **options)

    scene.kv.txn = send_once
    with pytest.raises(Uncertain, match="after retrying 128 of the jobs: no space"):
        scene.run(scene.queue.retry(all=True))


@pytest.mark.parametrize(
    ("level", "per_pass", "list_count"),
    [(8, 256, 3), (8, 3, 3 * 2), (8, 1, 3), (7, 256, 3 + 3)],
    ids=["one pass", "two passes", "too many passes", "no filter"],
)
def test_several_jobs_are_cancelled_with_few_scans(monkeypatch, level, per_pass, list_count):
    monkeypatch.setattr(locate, "_SUFFIXES_PER_PASS", per_pass)
    monkeypatch.setattr(locate, "_MAX_PASSES", 2)
    typo = "a-mistyped-id-of-a-job"
    with create_scene(1, level=level) as scene:
        moved = [bury(scene) for _ in range(5)]
        running = scene.put("running")
        scene.claim()
        plain = scene.put("plain")
        requests = count_requests(scene.operator)
        report = scene.run(scene.queue.cancel_many(*moved, running, plain, typo))
        assert report == JobReport(6, {running: "running", typo: "not_found"})
        assert requests["list"] == list_count
        assert counts(scene) == (0, 1, 0, 0)


def test_bad_arguments_change_nothing(scene):
    job_id = bury(scene)
    queue = scene.queue
    calls = [
        queue.retry(job_id, all=True),
        queue.cancel_many(all=True),
        queue.list("failed"),
        queue.list(limit=0),
        queue.pause(0),
        queue.check(max_age=-1),
        queue.check(max_duration=-1),
    ]
    revision = scene.revision
    for call in calls:
        with pytest.raises(Invalid):
            scene.run(call)
    assert scene.run(queue.retry()) == scene.run(queue.cancel_many(dead=True)) == JobReport(0, {})
    assert scene.revision == revision


# -- pausing and checking ------------------------------------------------------------------------
def test_resume_wakes_workers_although_the_operators_clock_is_ahead(scene):
    scene.start_worker(scene.start_process("worker"))
    scene.world.run(SECOND)
    pause = scene.run(scene.queue.pause())
    scene.put("0")
    scene.world.run(5 * SECOND)
    assert not scene.started
    assert scene.run(scene.queue.status()).pause == pause
    assert scene.run(scene.queue.pause(7_200)).since == pause.since
    fast = scene.start_process("fast", clock_offset_s=3_600)
    assert fast.run(scene.open_queue(fast).resume())
    scene.wait_for_starts(1, SECOND)
    assert not scene.run(scene.queue.resume())


@pytest.mark.parametrize("is_resumed", [False, True])
def test_no_job_is_old_during_a_pause_or_soon_after_it(scene, is_resumed):
    scene.put("x")
    assert problems(scene, max_age=10) == []
    scene.world.run(11 * SECOND)
    assert problems(scene, max_age=10) == ["old"]
    scene.run(scene.queue.pause())
    assert problems(scene, max_age=10) == ["paused"]
    scene.run(scene.queue.pause(1_000 if is_resumed else 20))
    scene.world.run(19 * SECOND)
    assert problems(scene, max_age=10) == []
    if is_resumed:
        scene.run(scene.queue.resume())
    scene.world.run(9 * SECOND)
    assert problems(scene, max_age=10) == []
    scene.world.run(3 * SECOND)
    assert problems(scene, max_age=10) == ["old"]


def test_hung_job_is_named_and_more_workers_are_not_advised(scene):
    def check(**options):
        return dict(scene.run(scene.queue.check(**options)).problems)

    scene.put("old")
    scene.world.run(20 * SECOND)
    assert "a worker is up" in check(max_age=10)["old"]
    hung = scene.claim()
    scene.put("waiting")
    scene.put("waiting")
    scene.world.run(20 * SECOND)
    scene.claim()
    status = scene.run(scene.queue.status())
    assert (round(status.longest_running), status.longest_running_job) == (20, hung.id)
    assert [round(job.duration) for job in scene.run(scene.queue.list("running"))] == [20, 0]
    assert check(max_duration=21) == check(max_duration=None) == {}
    message = check(max_duration=19)["hung"]
    assert f"0:00:20 on {scene.run(scene.queue.get(hung.id)).host};" in message
    assert f"`dkvctl queue cancel q {hung.id} --running`" in message
    assert "`dkvctl queue list q --running`" in check(max_age=10)["old"]
    scene.run(scene.queue.cancel(hung.id, running=True))
    assert check(max_age=10, max_duration=19)["old"].endswith("add workers")
    scene.run(scene.queue.pause(600))
    assert problems(scene, max_duration=0) == ["hung"]


def test_name_without_jobs_or_workers_is_reported(scene):
    assert problems(scene) == ["missing"]
    assert problems(scene, allow_missing=True) == []
    with pytest.raises(QueueNotFound, match="check that this is a whole name"):
        scene.run(scene.queue.pause())
    assert scene.count() == 0
    process = scene.start_process("worker")
    process.loop.call_later(0.1, scene.start_worker, process)
    assert problems(scene) == []
