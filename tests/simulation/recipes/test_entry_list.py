"""Which runs of an entry are made up, as beats with and without it start and stop.

The entry "purge" is due every 100 seconds. Times are seconds since the start of the simulation.
"""

import asyncio
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from dkv._limits import SECOND
from dkv.recipes import AsyncScheduledRun, AsyncScheduledTask
from dkv.recipes._scheduled_task import entry_list
from dkv.recipes._scheduled_task.entry_list import EntryList
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.world import EPOCH_MS, World

_KEY = "shop/.beat-entries"


class Beat(ClientProcess):
    recipes: list[Any]

    def stop(self) -> None:
        async def close_all() -> None:
            await asyncio.gather(*(recipe.close() for recipe in self.recipes))

        self.run(close_all())


class Deployment(ExitStack):
    def __init__(self) -> None:
        super().__init__()
        self.world = World(0, names=["n1"], traced=False)
        self.world.serve()
        self.admin = self.enter_context(ClientProcess(self.world, "admin"))
        self.runs: list[float] = []
        self._beat_count = 0

    def start(self, *, has_entry: bool = True, has_list: bool = True, settle_s: int = 1) -> Beat:
        async def send(run: AsyncScheduledRun) -> None:
            self.runs.append(run.due.timestamp() - EPOCH_MS // 1_000)

        self._beat_count += 1
        beat = self.enter_context(Beat(self.world, f"beat-{self._beat_count}"))
        task = AsyncScheduledTask(beat.kv, "shop/purge", send, every=100)
        tasks = {"purge": task} if has_entry else {}
        beat.recipes = [*tasks.values()]
        if has_list:
            entry_list = EntryList(beat.kv, "shop/", tasks)
            beat.recipes.append(entry_list)
            if has_entry:
                task._omit_absent_runs(entry_list.entries["purge"])
        for recipe in beat.recipes:
            beat.run(recipe.start(wait=False))
        self.world.run(settle_s * SECOND)
        return beat

    def run_to(self, seconds: int) -> None:
        self.world.run(seconds * SECOND - self.world.now_us)

    def runs_after_start_at(self, seconds: int) -> list[float]:
        self.run_to(seconds)
        for _ in range(2):
            self.start(settle_s=0)
        self.run_to(seconds + 2)
        return self.runs


@pytest.fixture
def beats(monkeypatch: pytest.MonkeyPatch) -> Iterator[Deployment]:
    monkeypatch.setattr(entry_list, "_DEPLOYMENT_S", 120)
    with Deployment() as deployment:
        yield deployment


@pytest.mark.parametrize("has_list", [True, False], ids=["listed", "from before the list"])
def test_entry_that_returns_waits_for_its_next_run(beats: Deployment, has_list: bool) -> None:
    beats.start(has_list=has_list).stop()
    beats.start(has_entry=False).stop()
    assert beats.runs_after_start_at(105) == []
    beats.run_to(201)
    assert beats.runs == [200]


def test_rolling_removal_counts_although_an_old_beat_stops_last(beats: Deployment) -> None:
    old = beats.start()
    beats.start(has_entry=False)
    old.stop()
    assert beats.runs_after_start_at(105) == []


def test_removal_counts_after_a_last_run_by_a_beat_that_was_killed(
    beats: Deployment, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(entry_list, "_REFRESH_INTERVAL_S", 20)
    old = beats.start()
    beats.run_to(95)
    beats.start(has_entry=False)
    beats.run_to(101)
    old.kill()
    assert beats.runs_after_start_at(205) == [100]


@pytest.mark.parametrize("has_list", [True, False], ids=["listed", "from before the list"])
def test_run_is_made_up_after_all_beats_were_down(beats: Deployment, has_list: bool) -> None:
    beats.start(has_list=has_list).kill()
    assert beats.runs_after_start_at(105) == [100]


def test_run_is_made_up_although_a_beat_without_the_entry_starts_first(beats: Deployment) -> None:
    beats.start().stop()
    beats.run_to(102)
    beats.start(has_entry=False)
    assert beats.runs_after_start_at(105) == [100]


def test_run_is_made_up_although_an_old_beat_has_restarted(beats: Deployment) -> None:
    new = beats.start()
    beats.start(has_entry=False).stop()
    beats.run_to(10)
    new.kill()
    assert beats.runs_after_start_at(105) == [100]


@pytest.mark.parametrize(("return_s", "runs"), [(105, [100]), (205, [])])
def test_older_beat_removes_an_entry_only_if_it_outlasts_the_deployment(
    beats: Deployment, return_s: int, runs: list[int]
) -> None:
    beats.start(has_entry=False)
    beats.start().stop()
    assert beats.runs_after_start_at(return_s) == runs


def test_run_is_made_up_if_a_beat_without_a_list_has_had_the_entry(beats: Deployment) -> None:
    beats.start(has_entry=False).stop()
    beats.start(has_list=False).stop()
    assert beats.runs_after_start_at(105) == [100]


def test_beats_that_disagree_stop_writing(beats: Deployment) -> None:
    beats.start()
    beats.start(has_entry=False)
    beats.start().stop()
    beats.run_to(10)
    change_count = len(beats.world.all_versions)
    beats.run_to(30)
    assert len(beats.world.all_versions) == change_count


def test_damaged_list_is_replaced_and_costs_no_run(beats: Deployment) -> None:
    beats.start().stop()
    beats.admin.run(beats.admin.kv.put(_KEY, "{"))
    assert beats.runs_after_start_at(105) == [100]
    assert [*beats.admin.run(beats.admin.kv.get(_KEY)).json()["entries"]] == ["purge"]


def test_entry_that_returns_during_an_outage_gets_the_runs_since(beats: Deployment) -> None:
    beats.start().stop()
    beats.start(has_entry=False).stop()
    beats.run_to(95)
    beats.world.kill("n1")
    beats.start()
    beats.run_to(102)
    beats.world.start("n1")
    beats.run_to(115)
    assert beats.runs == [100]
