"""Polls of any range, near and far behind, are told exactly the changes of their range."""

from random import Random

import pytest

from dkv.kv.reads.range_index import KeyRange
from dkv.kv.response import unpack_response
from dkv.limits import MAX_SUB_REVISIONS, MS
from dkv.messages.entries import Caller
from dkv.messages.messages import AwaitChanges
from dkv.packing import pack
from dkv.protocol.cursor import Cursor, read_cursor
from dkv.protocol.ops import operation
from dkv.protocol.ranges import end_of_prefix
from dkv_actors.state_machine.job_runner import JobRunner
from dkv_actors.state_machine.watches import Watches
from tests.support.replica import create_bootstrapped_replica
from tests.support.requests import txn


def draw_key(dice: Random, busy: int) -> bytes:
    """Most changes are under one prefix, so that the others have many keys but are quiet."""
    return b"%d/%03d" % (busy if dice.random() < 0.999 else dice.randrange(4), dice.randrange(400))


def draw_range(dice: Random) -> KeyRange:
    key = draw_key(dice, dice.randrange(4))
    start = key[: dice.choice((0, 2, 2, 2, 4))]
    return dice.choice([(key, key + b"\0"), (start, end_of_prefix(start)), (key, key[:1] + b"0")])


@pytest.mark.parametrize("seed", range(3))
def test_each_poll_is_told_exactly_the_changes_of_its_range(seed: int) -> None:
    dice = Random(seed)
    replica = create_bootstrapped_replica()
    state = replica.state
    runner = JobRunner(replica.state)
    watches = Watches(runner)
    batch = 0
    history: list[tuple[int, bytes]] = []
    asked: dict[int, tuple[KeyRange, int]] = {}
    for turn in range(150):
        if turn < 120:
            keys = sorted({draw_key(dice, turn // 30) for _ in range(dice.choice((1, 120, 120)))})
            replica.request(txn(*[("put", key, bytes(100)) for key in keys]))
            history += enumerate(keys, state.revision * MAX_SUB_REVISIONS)
            watches.wake()
        for _ in range(dice.randrange(20) if 60 < turn < 120 else 0):
            batch += 1
            (start, end), after = asked[batch] = draw_range(dice), dice.choice(history)[0]
            cursor = Cursor(state.incarnation.cluster, after).pack()
            limit = dice.choice((1, 99))
            op = operation("watch", start=start, end=end, cursor=cursor, limit=limit)
            wait_ms = dice.choice((0, 50, 1_000))
            watches.add(AwaitChanges(batch, wait_ms, pack([op]), Caller(dice.choice("ab")), 60_000))
        if asked and dice.random() < 0.5:
            watches.remove(forgotten := dice.choice([*asked]))
            del asked[forgotten]
        runner.now_us += 50 * MS
        for _ in range(10):
            runner.run()
        for _to, msg in runner.out:
            number = msg.batch
            [answer] = msg.responses
            ((events, cursor, *_progress),) = unpack_response(answer)[2]
            ((start, end), after), reached = asked.pop(number), read_cursor(cursor).version_id
            passed = [(row, key) for row, key in history if after < row <= reached]
            wanted = [(row, key) for row, key in passed if start <= key and (not end or key < end)]
            assert [
                (event[2] * MAX_SUB_REVISIONS + event[8], event[0]) for event in events
            ] == wanted
        runner.out.clear()
    assert (asked, len(watches), len(runner), watches._groups) == ({}, 0, 0, {})
