"""One scenario for each rule of pauses, of triggered runs, and of tasks that share a slot.

Runs are due every 10 seconds. Times are seconds since the start of the simulation.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any

from dkv import Uncertain
from dkv._limits import MS, SECOND
from dkv.recipes import AsyncScheduleControl, AsyncScheduledRun, AsyncScheduledTask, RunNotStarted
from dkv.recipes._scheduled_task.changes import ChangeFeed
from dkv.recipes._scheduled_task.slots import Slot, Slots
from tests.simulation.recipes.schedule_fleet import Fleet, Replica, Scenarios, to_seconds

SCENARIOS = Scenarios()


def _control(fleet: Fleet, name: str = "job") -> AsyncScheduleControl:
    return AsyncScheduleControl(fleet.admin.kv, name)


def _pause(fleet: Fleet, duration: float | None = None) -> None:
    fleet.admin.run(_control(fleet).pause(duration))


def _request(fleet: Fleet, timeout: float | None = None) -> asyncio.Future[Any]:
    return fleet.admin.start(_control(fleet).run(timeout=timeout))


def _control_keys(fleet: Fleet) -> list[bytes]:
    items = fleet.admin.run(fleet.admin.kv.page("job/.control/")).items
    return [item.key for item in items if not item.key.endswith(b"/changed")]


# -- pauses --------------------------------------------------------------------------------------
@SCENARIOS.add
def timed_pause_ends_by_itself_and_costs_nothing(fleet: Fleet) -> None:
    for _ in range(2):
        fleet.deploy()
    fleet.run_to(5)
    _pause(fleet, 30)
    change_count = len(fleet.world.all_versions)
    fleet.run_to(34)
    assert len(fleet.world.all_versions) == change_count
    assert not fleet.world.call("n1", "leases").result[0]
    fleet.run_to(36)
    assert to_seconds(fleet.records[-1]["next_due"]) == 40
    fleet.run_to(42)
    assert (fleet.runs, fleet.skipped, fleet.log) == ([(40, 1)], [], "")
    assert fleet.outcomes == ["running", "succeeded"]


@SCENARIOS.add
def resume_wakes_the_replicas_and_makes_nothing_up(fleet: Fleet) -> None:
    fleet.deploy()
    _pause(fleet)
    fleet.run_to(25)
    assert fleet.admin.run(_control(fleet).resume())
    assert not fleet.admin.run(_control(fleet).resume())
    fleet.run_to(31)
    assert fleet.runs == [(30, 1)]


@SCENARIOS.add
def pause_overtakes_a_claim_that_is_on_its_way(fleet: Fleet) -> None:
    fleet.delay_claim(fleet.deploy(), until=10.2)
    fleet.run_to(10.1)
    _pause(fleet)
    fleet.run_to(25)
    assert not fleet.outcomes


@SCENARIOS.add
def pause_without_a_run_only_holds_up_a_retry(fleet: Fleet) -> None:
    fleet.error = ValueError()
    fleet.deploy(max_attempts=2)
    fleet.run_to(10.5)
    _pause(fleet, 5)
    fleet.run_to(19)
    assert (fleet.runs, fleet.cancelled_at) == ([(10, 1), (10, 2)], [])
    assert 15.5 < fleet.starts[1].at < 15.7


@SCENARIOS.add
def run_that_was_missed_before_a_pause_is_skipped(fleet: Fleet) -> None:
    fleet.deploy().kill()
    fleet.run_to(25)
    _pause(fleet, 10)
    fleet.deploy()
    fleet.run_to(41)
    assert (fleet.runs, fleet.skipped) == ([(40, 1)], [10, 20])


@SCENARIOS.add
def pauses_that_no_replica_has_seen_are_kept_until_one_has(fleet: Fleet) -> None:
    fleet.deploy().kill()
    for start_s in (8, 14):
        fleet.run_to(start_s)
        _pause(fleet, 3)
    fleet.run_to(18)
    fleet.deploy()
    fleet.run_to(22)
    assert fleet.runs == [(20, 1)]
    _pause(fleet)
    assert _control_keys(fleet) == [b"job/.control/pause-0000000003"]


@SCENARIOS.add
def change_that_the_watch_has_missed_is_noticed(fleet: Fleet) -> None:
    replica = fleet.deploy()
    _pause(fleet)
    fleet.run_to(12)
    replica.partition()
    fleet.admin.run(_control(fleet).resume())
    for _ in range(2):
        fleet.admin.run(fleet.admin.kv.put("other", ""))
    fleet.admin.run(fleet.admin.kv.compact(keep=0))
    replica.heal()
    fleet.run_to(61)
    assert (60, 1) in fleet.runs


# -- triggered runs ------------------------------------------------------------------------------
@SCENARIOS.add
def triggered_run_starts_once_and_moves_no_due_time(fleet: Fleet) -> None:
    fleet.error = ValueError()
    for _ in range(3):
        fleet.deploy(max_attempts=2)
    fleet.run_to(3)
    request = _request(fleet)
    fleet.run_to(10.5)
    due_s = to_seconds(request.result().due.isoformat())
    assert fleet.runs == [(due_s, 1), (10, 1)]
    assert 3 <= due_s <= fleet.starts[0].at < 3.1
    recorded = fleet.records[-1]["triggered_run"]
    assert recorded["outcome"] == "failed"
    assert recorded["requested_by"] == request.result().requested_by
    assert not _control_keys(fleet)


@SCENARIOS.add
def triggered_run_works_during_a_pause_and_ends_an_alarm(fleet: Fleet) -> None:
    fleet.error = ValueError()
    fleet.deploy()
    fleet.run_to(12)
    fleet.error = None
    _pause(fleet)
    fleet.run_to(25)
    _request(fleet)
    fleet.run_to(25.5)
    assert len(fleet.starts) == 2
    assert fleet.records[-1]["previous_failure"]["outcome"] == "failed"
    fleet.run_to(45)
    assert [round(start.at) for start in fleet.starts] == [10, 25]
    assert "previous_failure" not in fleet.records[-1]
    assert "the next run is due" not in fleet.log


@SCENARIOS.add
def request_waits_for_a_long_run_and_goes_before_the_overdue_one(fleet: Fleet) -> None:
    fleet.work_s = 50
    for _ in range(2):
        fleet.deploy()
    fleet.run_to(11)
    fleet.work_s = 1
    impatient = _request(fleet, timeout=2)
    request = _request(fleet)
    fleet.run_to(63)
    assert "another run is in progress" in str(impatient.exception())
    assert not request.exception()
    assert [(round(run.due), round(run.at)) for run in fleet.starts] == [
        (10, 10),
        (11, 60),
        (60, 61),
    ]


@SCENARIOS.add
def request_that_nobody_takes_up_is_withdrawn(fleet: Fleet) -> None:
    fleet.deploy(every=1_000).kill()
    request = _request(fleet)
    fleet.run_to(35)
    assert isinstance(request.exception(), RunNotStarted)
    fleet.deploy(every=1_000)
    fleet.run_to(40)
    assert not fleet.starts


@SCENARIOS.add
def withdrawal_overtakes_a_claim_that_is_on_its_way(fleet: Fleet) -> None:
    replica = fleet.deploy()
    fleet.run_to(3)
    fleet.delay_claim(replica, until=3.3)
    request = _request(fleet, timeout=0.1)
    fleet.run_to(9)
    assert isinstance(request.exception(), RunNotStarted)
    assert (fleet.runs, fleet.log, replica.task.running) == ([], "", True)


@SCENARIOS.add
def request_of_a_requester_that_is_cut_off_expires(fleet: Fleet) -> None:
    fleet.deploy(every=1_000).kill()
    request = _request(fleet)
    fleet.run_to(3)
    fleet.admin.partition()
    fleet.run_to(20)
    fleet.deploy(every=1_000)
    fleet.admin.heal()
    fleet.run_to(40)
    assert isinstance(request.exception(), Uncertain)
    assert not fleet.starts


@SCENARIOS.add
def copy_of_a_request_starts_nothing(fleet: Fleet) -> None:
    fleet.deploy()
    fleet.admin.run(fleet.admin.kv.put("job/.control/request-1", ""))
    fleet.run_to(9)
    assert not fleet.starts


def _run_to_triggered_claim(fleet: Fleet) -> None:
    _request(fleet)
    fleet.world.run_until(lambda: "triggered_run" in fleet.records[-1], SECOND)


@SCENARIOS.add
def triggered_run_that_is_given_back_starts_on_another_replica(fleet: Fleet) -> None:
    replica = fleet.deploy()
    _run_to_triggered_claim(fleet)
    replica.run(replica.task.close())
    assert not fleet.starts
    second = _request(fleet)
    fleet.run_to(3)
    fleet.deploy()
    fleet.run_to(9)
    assert len({*fleet.runs}) == len(fleet.runs) == 2
    assert to_seconds(second.result().due.isoformat()) == fleet.starts[1].due


@SCENARIOS.add
def request_that_outlives_its_requester_gets_one_run(fleet: Fleet) -> None:
    fleet.deploy()
    _run_to_triggered_claim(fleet)
    fleet.admin.kill()
    fleet.run_to(9)
    assert len(fleet.starts) == 1


@SCENARIOS.add
def death_in_a_triggered_run_is_recorded_and_not_retried(fleet: Fleet) -> None:
    for _ in range(2):
        fleet.deploy(max_attempts=3)
    _request(fleet)
    fleet.world.run_until(lambda: fleet.starts, SECOND)
    fleet.starts[0].replica.kill()
    fleet.run_to(9)
    assert len(fleet.starts) == 1
    assert fleet.records[-1]["triggered_run"]["outcome"] == "interrupted"


# -- tasks that share a slot and a watch, as those of Celery beat do -----------------------------
_ENTRIES = [f"shop/{number}" for number in range(60)]


def _start_beat(
    fleet: Fleet, sends: list[str], send_s: Callable[[], float] = lambda: 0.001
) -> Replica:
    async def send(name: str, _run: AsyncScheduledRun) -> None:
        sends.append(name if not sending else "overlap")
        sending.append(name)
        await asyncio.sleep(send_s())
        sending.pop()

    beat = fleet.start_process()
    sending: list[str] = []
    slot = Slot()
    feed = ChangeFeed(beat.kv, b"shop/")
    beat.run(feed.start())
    for name in _ENTRIES:
        task = AsyncScheduledTask(beat.kv, name, partial(send, name), every=10, ttl=60)
        task._share_slots(Slots(slot, slot))
        task._share_feed(feed)
        beat.run(task.start(wait=False))
    return beat


def _count_locks(fleet: Fleet) -> int:
    changes = fleet.world.all_versions.values()
    return sum(b"/.running/" in change.key and change.value is not None for change in changes)


@SCENARIOS.add
def burst_takes_little_more_than_one_log_entry_a_run(fleet: Fleet) -> None:
    sends: list[str] = []
    for latency_ms in (0, 1):
        _start_beat(fleet, sends).engine.reply_us += latency_ms * MS
    fleet.run_to(9)
    log = fleet.world.nodes["n1"].raft.log
    first_index = log.last.index
    fleet.run_to(15)
    assert sorted(sends) == sorted(_ENTRIES)
    assert log.last.index - first_index < 1.5 * len(_ENTRIES)
    assert _count_locks(fleet) < 1.5 * len(_ENTRIES)


@SCENARIOS.add
def slower_beat_leaves_alone_what_the_other_has_sent(fleet: Fleet) -> None:
    sends: list[str] = []
    _start_beat(fleet, sends)
    slower = _start_beat(fleet, sends)
    fleet.run_to(9)
    slower.engine.reply_us += 100 * MS
    fleet.run_to(15)
    assert sorted(sends) == sorted(_ENTRIES)
    assert _count_locks(fleet) < 1.5 * len(_ENTRIES)


@SCENARIOS.add
def hung_send_leaves_the_rest_of_its_batch_to_another_beat(fleet: Fleet) -> None:
    sends: list[str] = []
    _start_beat(fleet, sends, send_s=lambda: 1_000 if len(sends) == 5 else 0.001)
    fleet.run_to(12)
    assert len(sends) == 5 < _count_locks(fleet)
    _start_beat(fleet, sends)
    fleet.run_to(15)
    assert sorted(sends) == sorted(_ENTRIES)


@SCENARIOS.add
def slow_sends_take_their_locks_one_at_a_time(fleet: Fleet) -> None:
    sends: list[str] = []
    _start_beat(fleet, sends, send_s=lambda: 1)
    fleet.run_to(15.5)
    assert len(sends) == 6
    assert _count_locks(fleet) <= len(sends) + 15  # Only the first batch has more than one task.


@SCENARIOS.add
def shared_watch_passes_on_a_request(fleet: Fleet) -> None:
    sends: list[str] = []
    _start_beat(fleet, sends)
    fleet.run_to(5)
    fleet.admin.start(_control(fleet, "shop/7").run())
    fleet.run_to(6)
    assert sends == ["shop/7"]
