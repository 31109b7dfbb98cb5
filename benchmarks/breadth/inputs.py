"""The data of each section, and the steps that restore it between two runs.

Names, depths, sizes and the order of writes are random, so that no code can be tuned to them. What
takes a plain `Scene` goes through etcd's API, which gives both systems the same input.
"""

import json
import shutil
from collections.abc import Iterable
from itertools import islice, repeat
from string import ascii_lowercase
from typing import Any

from benchmarks.breadth.interfaces import run_command
from benchmarks.breadth.scene import DkvScene, Scene
from benchmarks.systems.etcd import put_all
from dkv.recipes import Job, ScheduledTask, WorkQueue
from dkv_services.etcd.proto import etcd_pb2 as pb
from tests.support.waiting import wait_until

RECENT_VERSIONS = 2_000  # The limit of the recent history in the section on the long history.
_TXN_PUTS = 100  # etcd accepts 128.
_CALLS_IN_FLIGHT = 100
_JOBS_PER_TXN = 40
_DAY_S = 86_400


def _create_word(scene: Scene) -> str:
    return "".join(scene.rng.choices(ascii_lowercase, k=scene.rng.randint(3, 12)))


def _create_value(scene: Scene) -> str:
    """Return a value of typically 100 bytes, and rarely some kilobytes."""
    return scene.rng.randbytes(1 + int(scene.rng.lognormvariate(3.9, 1))).hex()


def _create_keys(scene: Scene, prefix: str, count: int) -> list[str]:
    folders = [prefix]
    for _ in range(count // 15):
        folders.append(f"{scene.rng.choice(folders[:50])}{_create_word(scene)}/")
    return [f"{scene.rng.choice(folders)}{_create_word(scene)}.{n}" for n in range(count)]


def _write(scene: Scene, keys: Iterable[str]) -> int:
    """Give these keys new values, and return the revision before that."""
    before = scene.read_revision()
    items = ((key.encode(), _create_value(scene).encode()) for key in keys)
    while batch := dict(islice(items, _TXN_PUTS)):
        put_all(scene.stubs, batch)
    return before


def _call_each(method: Any, requests: Iterable[object]) -> list[Any]:
    """Send requests concurrently, and return the responses."""
    responses = []
    futures = map(method.future, requests)
    while batch := list(islice(futures, _CALLS_IN_FLIGHT)):
        responses += [future.result() for future in batch]
    return responses


def _put_singly(scene: Scene, keys: list[str], leases: Iterable[int] = repeat(0)) -> None:
    puts = (
        pb.PutRequest(key=key.encode(), value=_create_value(scene).encode(), lease=lease)
        for key, lease in zip(keys, leases, strict=False)
    )
    _call_each(scene.stubs.put, puts)


def _grant(scene: Scene, count: int) -> list[int]:
    requests = [pb.LeaseGrantRequest(TTL=_DAY_S)] * count
    return [response.ID for response in _call_each(scene.stubs.grant, requests)]


def fill_keys(scene: Scene) -> None:
    """Write `size` keys under app/."""
    keys = _create_keys(scene, "app/", scene.size)
    scene.marks |= {"keys": keys, "key": keys[0], "size": scene.size}
    scene.marks["start"] = _write(scene, keys) + 1


def fill_leases(scene: Scene) -> None:
    """Grant leases with one key each."""
    count = scene.size // 10
    _put_singly(scene, _create_keys(scene, "sessions/", count), _grant(scene, count))


def attach_keys(scene: Scene) -> None:
    """Grant a lease with many keys."""
    (scene.marks["lease"],) = _grant(scene, 1)
    keys = _create_keys(scene, "leased/", 1 + scene.size // 50)
    _put_singly(scene, keys, repeat(scene["lease"]))


def fill_history(scene: Scene) -> None:
    """Write a tenth as many settings as keys, change them, and change one key as often."""
    fill_keys(scene)
    settings = _create_keys(scene, "config/", scene.size // 10)
    _write(scene, settings)
    scene.marks |= {"settings": settings, "setting": settings[0], "versions": len(settings)}
    scene.marks["deployed"] = _write(scene, settings)
    scene.marks["changed"] = _write(scene, settings[:1])
    _put_singly(scene, ["hot"] * len(settings))


def fill_long_history(scene: DkvScene) -> None:
    """Like `fill_history`, and then write a busy key until all of that is in the long history."""
    fill_history(scene)
    last_revision = scene.read_revision()

    def push_out() -> bool:
        _put_singly(scene, ["busy"] * (RECENT_VERSIONS // 4))
        return scene.kv.status().state_machine.compact_revision > last_revision

    wait_until(push_out, "the recent history is compacted")


def change_settings(scene: Scene) -> None:
    scene.marks["last"] = _write(scene, scene["settings"])


def change_one_setting(scene: Scene) -> None:
    _write(scene, [scene["setting"]])


def write_secret(scene: Scene) -> None:
    _put_singly(scene, ["secret"] * 2)


def fill_files(scene: DkvScene) -> None:
    """Write new values for the keys as JSON lines, and for some of them as a directory."""
    items = {key.removeprefix("app/"): _create_value(scene) for key in scene["keys"]}
    lines = (json.dumps({"key": key, "value": value}) + "\n" for key, value in items.items())
    (scene.directory / "keys.jsonl").write_text("".join(lines))
    scene.marks["files"] = {}
    for name, value in islice(items.items(), 1 + scene.size // 50):
        scene["files"][f"target/{name}"] = value
        path = scene.directory / "files" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(value)


def fill_bulk(scene: Scene) -> None:
    fill_keys(scene)
    if isinstance(scene, DkvScene):
        fill_files(scene)
    scene.marks["items"] = [(key.encode(), _create_value(scene).encode()) for key in scene["keys"]]
    _write(scene, _create_keys(scene, "source/", 1 + scene.size // 50))


def clear_target(scene: Scene) -> None:
    scene.stubs.delete(pb.DeleteRangeRequest(key=b"target/", range_end=b"target0"))


def save_snapshot(scene: Scene) -> None:
    """Save the server's own kind of snapshot, and remove what was restored from it."""
    shutil.rmtree(scene.directory / "restored", ignore_errors=True)
    if not (scene.directory / "snapshot").exists():
        program = "dkvctl" if isinstance(scene, DkvScene) else "etcdctl"
        run_command(scene, f"{program} snapshot save snapshot")


def put_jobs(scene: DkvScene, queue: WorkQueue, count: int, **options: float) -> None:
    puts = (queue.put_operation(_create_value(scene), **options) for _ in range(count))
    while batch := list(islice(puts, _JOBS_PER_TXN)):
        scene.kv.txn(then=batch)


def fill_queue(scene: DkvScene) -> None:
    """Fill a queue with `size` waiting and delayed jobs, and with some of every other state."""
    queue = WorkQueue(scene.kv, "jobs")
    few = 1 + scene.size // 100
    put_jobs(scene, queue, 2 * few)
    scene.marks["running"] = queue.put("", unique="running")
    put_jobs(scene, queue, scene.size // 2)
    put_jobs(scene, queue, scene.size // 2, delay=_DAY_S / 2)
    scene.marks["waiting"] = queue.put("")
    for _ in range(few):
        dead = _claim(queue)
        dead.fail()
        retried = _claim(queue)
        retried.retry(_DAY_S)
    scene.marks |= {"dead": dead.id, "retried": retried.id, "gone": queue.put("")}
    queue.cancel(scene["gone"])
    scene.stack.callback(_claim(queue).release)


def _claim(queue: WorkQueue) -> Job:
    job = queue.claim()
    assert job
    return job


def put_job(scene: DkvScene) -> None:
    scene.marks["job"] = WorkQueue(scene.kv, "jobs").put("")


def claim_job(scene: DkvScene) -> None:
    scene.marks["job"] = _claim(WorkQueue(scene.kv, "jobs")).id


def fail_job(scene: DkvScene) -> None:
    job = _claim(WorkQueue(scene.kv, "jobs"))
    job.fail()
    scene.marks["job"] = job.id


def fill_application(scene: DkvScene) -> None:
    """Add a queue and a schedule for every 100 keys, among those keys."""
    fill_keys(scene)
    count = scene.marks["queues"] = 1 + scene.size // 100
    for name in _create_keys(scene, "app/q", count):
        WorkQueue(scene.kv, name).put(_create_value(scene))
    with ScheduledTask(scene.kv, "app/schedule", print, cron="0 0 1 1 *"):
        record = scene.kv.get("app/schedule")
    assert record
    for name in _create_keys(scene, "app/s", count - 1):
        scene.kv.put(name, record.text)
