"""A blocking cache or worker waits while its process cannot start threads."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import Mock, patch

import pytest

from dkv.client import Client
from dkv.recipes import Cache, WorkQueue
from dkv.testing import MemoryCluster
from tests.support.waiting import wait_until

DAY = 86_400
SHORTAGE = "can't start new thread"
SHUTDOWN = "can't create new thread at interpreter shutdown"


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[MemoryCluster]:
    monkeypatch.setattr("dkv.recipes._blocking.RETRY_DELAY_S", 0.001, raising=False)
    monkeypatch.setattr("dkv.recipes._cache._MAX_SLEEP_S", 0.01)
    with MemoryCluster() as cluster:
        yield cluster


@pytest.fixture
def kv(cluster: MemoryCluster) -> Client:
    return cluster.client(timeout=60)


@contextmanager
def refused_threads(
    message: str = SHORTAGE, kind: type[Exception] = RuntimeError
) -> Iterator[Mock]:
    def refuse() -> None:
        raise kind(message)

    with patch.object(threading.Thread, "start", side_effect=refuse) as start:
        yield start


def wait_for_retries(start: Mock) -> None:
    count = start.call_count + 10
    wait_until(lambda: start.call_count > count, "the recipe tries again")


def test_cache_is_stale_and_then_catches_up(
    cluster: MemoryCluster, kv: Client, caplog: pytest.LogCaptureFixture
) -> None:
    on_change, on_stale = Mock(), Mock()
    with Cache(kv, "app/", on_change=on_change, on_stale=on_stale, stale_after=DAY) as cache:
        with refused_threads() as start:
            kv.put("app/a", "1")
            wait_for_retries(start)
            cluster.disconnect(kv)  # Only then does the cache's clock follow the cluster's.
            cluster.advance(DAY)
            cluster.reconnect(kv)
            wait_until(lambda: "is stale" in caplog.text, "the cache notices")
            assert cache.stale
            assert cache.running
            wait_for_retries(start)
        cache.sync()
        wait_until(lambda: on_stale.call_count == 2, "the recovery is reported")
    assert [call.args[0] for call in on_stale.call_args_list] == [True, False]
    assert [call.args[0].updated for call in on_change.call_args_list] == [(), ("a",)]
    assert "cannot start a thread for the cache of 'app/'" in caplog.text
    assert caplog.text.count("able to start a thread") == 1


@pytest.mark.parametrize("has_keys", [False, True], ids=["on_change", "decode"])
def test_start_of_a_cache_raises_unless_it_does_not_wait(kv: Client, has_keys: bool) -> None:
    if has_keys:
        kv.put("app/a", "1")
    on_change = Mock()
    cache = Cache(kv, "app/", on_change=on_change)
    with refused_threads() as start:
        with pytest.raises(RuntimeError, match=SHORTAGE):
            cache.start()
        cache.start(wait=False)
        wait_for_retries(start)
    with cache:
        cache.sync()
    on_change.assert_called_once()


def test_cache_can_be_closed(kv: Client) -> None:
    with Cache(kv, "app/") as cache, refused_threads() as start:
        kv.put("app/a", "1")
        wait_for_retries(start)
        cache.close()


def test_shutdown_of_the_interpreter_is_no_shortage(kv: Client) -> None:
    cache = Cache(kv, "app/").start()
    with refused_threads(SHUTDOWN, PythonFinalizationError):
        kv.put("app/a", "1")
        wait_until(lambda: cache.error, "the cache stops")
    assert str(cache.error) == SHUTDOWN


def test_jobs_lose_no_attempt(kv: Client, caplog: pytest.LogCaptureFixture) -> None:
    attempts = []
    queue = WorkQueue(kv, "q", max_attempts=1)
    with queue.worker(lambda job: attempts.append(job.attempt), concurrency=2):
        with refused_threads() as start:
            for _ in range(3):
                queue.put("job")
            wait_for_retries(start)
        wait_until(lambda: not queue.count(), "the jobs are done")
    assert attempts == [1, 1, 1]
    assert caplog.text.count("cannot start a thread for the worker of queue 'q'") == 1
    assert caplog.text.count("able to start a thread") == 1


def test_handler_does_not_start_after_its_claim_is_lost(cluster: MemoryCluster, kv: Client) -> None:
    handler = Mock()
    queue = WorkQueue(kv, "q", ttl=600)
    with queue.worker(handler):
        with refused_threads() as start:
            queue.put("job")
            wait_for_retries(start)
            cluster.disconnect(kv)
            cluster.advance(601)
            other_job = WorkQueue(cluster.client(), "q").claim()
        cluster.reconnect(kv)
        other_job.ack()
        queue.put("next")
        wait_until(lambda: not queue.count(), "the worker continues")
    assert [call.args[0].text for call in handler.call_args_list] == ["next"]


def test_closing_worker_releases_a_waiting_job_at_once(kv: Client) -> None:
    queue = WorkQueue(kv, "q", max_attempts=1)
    with queue.worker(print) as worker, refused_threads() as start:
        queue.put("job")
        wait_for_retries(start)
        worker.close()
    with queue.claim(timeout=0) as job:
        assert (job.attempt, job.interrupted) == (1, False)
