"""What the Work view finds, and how much it reads for that."""

import asyncio
import json
from collections.abc import Callable, Iterator
from typing import Any
from unittest.mock import patch

import pytest

from dkv.client import AsyncClient, Client, Denied, Do
from dkv.client._engine.calls import CallSpec
from dkv.recipes import WorkQueue
from dkv.testing import MemoryCluster
from dkv_services.admin.monitoring import name_search
from dkv_services.dashboard import job_poller
from dkv_services.dashboard.feed import Feed
from dkv_services.dashboard.job_poller import JobPoller
from dkv_services.dashboard.model import ClusterModel
from dkv_services.dashboard.recent_log import EntryFilter
from tests.support.dashboard.sample_jobs import (
    JOB_VALUE,
    add_dead_letter,
    add_failing_job,
    create_sample_jobs,
    encode_schedule,
)


class Viewer:
    """A poller, with a record of its client's requests."""

    def __init__(self, runner: asyncio.Runner, kv: AsyncClient) -> None:
        self.kv = kv
        self.listed_count = 0
        self.txn_count = 0
        self.denied_count = 0
        self._runner = runner
        self._poller = JobPoller(kv)

    def poll(self) -> Any:
        call, txn = self.kv._call, self.kv.txn

        async def count_page(request: CallSpec[Any], timeout: float | None = None) -> Any:
            if request.op[0] != "list":
                return await call(request, timeout)
            result = await count_denial(call(request, timeout))
            self.listed_count += len(result.items)
            return result

        async def count_txn(*args: Any, **options: Any) -> Any:
            self.txn_count += 1
            return await count_denial(txn(*args, **options))

        async def count_denial(request: Any) -> Any:
            try:
                return await request
            except Denied:
                self.denied_count += 1
                raise

        with patch.object(self.kv, "_call", count_page), patch.object(self.kv, "txn", count_txn):
            return self._runner.run(self._poller.poll_once())


@pytest.fixture
def cluster() -> Iterator[MemoryCluster]:
    with MemoryCluster() as cluster:
        yield cluster


@pytest.fixture
def kv(cluster: MemoryCluster) -> Client:
    return cluster.client(timeout=60)


@pytest.fixture
def view(cluster: MemoryCluster) -> Iterator[Callable[..., Viewer]]:
    viewers = []

    def create(**options: Any) -> Viewer:
        viewers.append(Viewer(runner, cluster.async_client(timeout=60, **options)))
        return viewers[-1]

    with asyncio.Runner() as runner:
        yield create
        for viewer in viewers:
            runner.run(viewer.kv.close())


def names(tables: Any, table: str) -> list[str]:
    return [row["name"] for row in tables[table]]


def put_all(kv: Client, keys: list[str], value: bytes) -> None:
    for start in range(0, len(keys), 100):
        kv.txn(then=[Do.put(key, value) for key in keys[start : start + 100]])


def test_tables_have_states_and_failures_but_no_values(kv: Client, view) -> None:
    create_sample_jobs(kv)
    kv.put("config", '{"next_due": 1}')
    tables = view().poll()
    emails, thumbnails = tables["queues"]
    assert [emails[state] for state in ("waiting", "running", "delayed", "dead")] == [3, 1, 2, 1]
    assert "1 dead letter" in emails["problems"][0]
    assert thumbnails["pause"]["until_ms"]
    assert names(tables, "schedules") == ["cron/report", "cron/invoices", "cron/cleanup"]
    assert [row["error"] for row in tables["failures"]] == ["TimeoutError", "ConnectionError"]
    assert not tables["is_loading"]
    assert JOB_VALUE not in json.dumps(tables)


def test_failing_and_hung_jobs_are_shown(cluster: MemoryCluster, kv: Client, view) -> None:
    letter_id = add_dead_letter(kv, "q", dead_letter_queue="failed")
    cluster.advance(1)
    failing_id = add_failing_job(kv, "q")
    WorkQueue(kv, "hung").put(JOB_VALUE)
    WorkQueue(kv, "hung").claim()
    cluster.advance(7_200)
    tables = view().poll()
    rows = {row["name"]: row for row in tables["queues"]}
    assert (rows["q"]["failing"], rows["hung"]["longest_running_ms"] // 3_600_000) == (1, 2)
    assert "--running`" in rows["hung"]["problems"][0]
    fields = ("job_id", "is_dead", "attempts", "error")
    assert [tuple(row[field] for field in fields) for row in tables["failures"]] == [
        (failing_id, False, 1, "ConnectionRefusedError"),
        (letter_id, True, 1, "TimeoutError"),
    ]
    assert all(row["host"] and row["location"] for row in tables["failures"])
    assert JOB_VALUE not in json.dumps(tables)


def test_rows_come_and_go(kv: Client, view) -> None:
    viewer = view()
    assert viewer.poll()["queues"] == []
    queue = WorkQueue(kv, "q")
    job_id = queue.put("v")
    put_all(kv, ["damaged", "deleted"], encode_schedule())
    assert viewer.poll()["schedule_count"] == 2
    queue.cancel(job_id)
    kv.put("damaged", "text")
    kv.delete("deleted")
    tables = viewer.poll()
    assert [row["outcome"] for row in tables["schedules"]] == ["damaged"]
    assert tables["queues"][0]["waiting"] == 0  # Its worker may be between two jobs.
    assert viewer.poll()["queues"] == []


def test_restricted_user_sees_its_prefixes_without_repeated_denials(kv: Client, view) -> None:
    create_sample_jobs(kv)
    add_dead_letter(kv, "media/videos", "hidden")
    viewer = view(name="team", read=["media/", "cron/report"])
    tables = viewer.poll()
    assert names(tables, "queues") == ["media/videos", "media/thumbnails"]
    assert "may not be read" in tables["queues"][0]["problems"][0]
    assert names(tables, "schedules") == names(tables, "failures") == ["cron/report"]
    assert tables["is_restricted"]
    viewer.denied_count = 0
    viewer.poll()
    assert viewer.denied_count == 0
    kv.access.remove("team", "media/")
    assert viewer.poll()["queues"] == []


def test_partly_readable_names_do_not_hide_the_others(kv: Client, view) -> None:
    create_sample_jobs(kv)
    grants = ["emails/.jobs/", "cron/report"]
    viewer = view(name="team", read=grants)
    kv.access.role_add("record")
    kv.access.role_grant("record", "cron/cleanup", "cron/cleanup\0")
    kv.access.assign("team", "record")
    tables = viewer.poll()
    assert [set(row) for row in tables["queues"]] == [{"name", "problems"}]
    assert [row.get("outcome") for row in tables["schedules"]] == [None, "failed"]
    viewer.denied_count = 0
    viewer.poll()
    assert viewer.denied_count == 0


def test_revoked_user_sees_only_the_error(cluster: MemoryCluster, kv: Client, view) -> None:
    create_sample_jobs(kv)
    viewer = view(name="team", read=["emails/"])
    assert viewer.poll()["queues"]
    cluster.revoke("team")
    assert list(viewer.poll()) == ["problem"]


def test_backlog_is_not_read(kv: Client, view) -> None:
    put_all(kv, [f"q/.jobs/{number:016x}-000-0123456789ab" for number in range(1_000)], b"v")
    viewer = view()
    assert viewer.poll()["queues"][0]["waiting"] == 1_000
    assert viewer.listed_count < 100


def test_large_store_is_searched_in_steps_and_then_rests(
    kv: Client, view, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(name_search, "_WORK_PER_STEP", 500)
    monkeypatch.setattr(name_search, "_WORK_PER_REST", 100)
    put_all(kv, [f"data/{number}" for number in range(1_000)], b"v")
    kv.put("last", encode_schedule())
    viewer = view()
    assert viewer.poll()["is_loading"]
    assert names(viewer.poll(), "schedules") == ["last"]
    kv.put("last", encode_schedule("KeyError"))
    kv.put("new", encode_schedule())
    for _ in range(10):
        assert names(viewer.poll(), "failures") == ["last"]
    assert viewer.listed_count == 1_001
    assert [viewer.poll() for _ in range(10)][-1]["schedule_count"] == 2


@pytest.mark.ci
def test_many_schedules_are_read_in_turns_and_failures_come_first(kv: Client, view) -> None:
    put_all(kv, [f"cron/{number:04}" for number in range(1_000)], encode_schedule())
    viewer = view()
    while viewer.poll()["is_loading"]:
        pass
    kv.put("cron/0999", encode_schedule("KeyError"))
    viewer.txn_count = 0
    tables = [viewer.poll() for _ in range(1_000 // job_poller.SCHEDULES_PER_POLL)][-1]
    assert viewer.txn_count == 25
    assert names(tables, "schedules")[:2] == ["cron/0999", "cron/0000"]
    assert (len(tables["schedules"]), tables["schedule_count"]) == (
        job_poller.MAX_TABLE_ROWS,
        1_000,
    )


def test_only_the_jobs_view_receives_the_tables() -> None:
    model = ClusterModel()
    model.jobs = {"problem": "no leader"}
    feed = Feed(model, EntryFilter(), "", shows_jobs=True)
    assert feed.next_update(0)["jobs"] == model.jobs
    assert "jobs" not in feed.next_update(0)
    assert "jobs" not in Feed(model, EntryFilter(), "").next_update(0)


def test_advice_names_the_cluster(kv: Client, view) -> None:
    create_sample_jobs(kv)
    viewer = view()
    viewer._poller = JobPoller(viewer.kv, lambda text: text.replace("dkvctl", "dkvctl --context a"))
    row = viewer.poll()["queues"][0]
    assert f"`dkvctl --context a queue list {row['name']} --dead`" in row["problems"][0]
