"""Two threads that read one blocking watch."""

from unittest.mock import patch

import pytest

from dkv.testing import MemoryCluster


@pytest.mark.parametrize("method", ["next", "batch"])
def test_reader_keeps_waiting_if_another_thread_takes_its_event(method: str) -> None:
    with MemoryCluster() as cluster, cluster.client() as kv, kv.watch("k") as watch:
        run = watch._run

        def run_and_lose_the_event(*args: object) -> object:
            waiting.stop()
            kv.put("k", "for the other thread")
            has_arrived = run(*args)
            assert watch.next().text == "for the other thread"
            kv.put("k", "for this thread")
            return has_arrived

        waiting = patch.object(watch, "_run", run_and_lose_the_event)
        waiting.start()
        (event,) = watch.batch() if method == "batch" else [watch.next()]
        assert event.text == "for this thread"
