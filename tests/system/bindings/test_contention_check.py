"""The contention checker accepts a correct run, and detects each violation in a corrupted run.

The run has two contenders, a and b. `tests.system.bindings.contender` describes their output.

A turn is one period of holding the lock. Its holder writes `enter:NAME:TOKEN` and then
`leave:NAME:TOKEN`, where TOKEN is the fencing token. `held TOKEN FROM TO` reports the times of a
turn, and `lost TOKEN` a turn during which the lock was lost.
"""

import pytest

from tests.system.bindings.contention_check import Put, find_violations

KILL_TIMES_NS = [450]  # When the Raft leader was killed.
EVENTS = """\
event 11 p/turn enter:a:10
event 12 p/turn leave:a:10
event 21 p/turn enter:b:20
event 22 p/turn leave:b:20
event 26 p/turn enter:b:25
event 31 p/turn enter:a:30
event 32 p/turn leave:a:30
event 41 p/turn enter:b:40
event 42 p/end now
"""
# A write after "p/end", the key that tells the contenders to exit.
LATE_EVENT = "event 43 p/turn leave:b:40\n"
TURNS_A = "wrote 12 leave:a:10\nheld 10 100 200\nwrote 32 leave:a:30\nheld 30 500 600\n"
TURNS_B = "wrote 22 leave:b:20\nheld 20 300 400\nlost 25\nwrote 43 leave:b:40\nheld 40 700 800\n"


def check_run(
    output_b: str = EVENTS + TURNS_B,
    output_a: str = EVENTS + TURNS_A,
    store_events: str = EVENTS + LATE_EVENT,
) -> list[str]:
    history = [
        Put(int(revision), key, value)
        for _, revision, key, value in map(str.split, store_events.splitlines())
    ]
    return find_violations({"a": output_a, "b": output_b}, history, KILL_TIMES_NS)


def test_aborted_turn_and_late_writes_are_accepted() -> None:
    assert check_run() == []
    assert check_run(output_b=EVENTS + LATE_EVENT + TURNS_B) == []


FIRST_EVENT, SECOND_EVENT = EVENTS.splitlines(keepends=True)[:2]


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("held 20 300", "held 20 199", "two holders at once"),
        ("held 20 300 400", "held 20 120 130", "two holders at once"),
        ("held 20 300 400", "held 20 50 60", "the token did not increase"),
        (SECOND_EVENT, "", "b received"),
        (SECOND_EVENT, SECOND_EVENT + SECOND_EVENT, "b received"),
        (FIRST_EVENT + SECOND_EVENT, SECOND_EVENT + FIRST_EVENT, "b received"),
        ("event 12", "event 13", "b received"),
        ("event 42 p/end now\n", "", "b received None"),
        ("end now\n", "end now\nevent 42 p/end now\n", "b received"),
        ("wrote 22", "wrote 23", "which the store does not have"),
        ("held 20 300 400", "lost 20", "b had no complete turn after 0 leader kills"),
        ("held 40 700 800", "lost 40", "b had no complete turn after 1 leader kills"),
        ("wrote 43 leave:b:40\n", "", "b had no complete turn after 1 leader kills"),
    ],
)
def test_corrupted_output_is_detected(old: str, new: str, message: str) -> None:
    (violation,) = check_run(output_b=(EVENTS + TURNS_B).replace(old, new))
    assert message in violation


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("26 p/turn enter:b:25", "26 p/turn enter:b:19", "no higher token"),
        ("26 p/turn enter:b:25", "26 p/turn enter:a:20", "no higher token"),
        ("26 p/turn enter:b:25", "26 p/turn leave:b:20", "does not follow"),
        ("26 p/turn enter:b:25", "26 p/turn enter:a:30", "no higher token"),
        ("31 p/turn enter:a:30", "31 p/turn enter:b:30", "does not follow"),
    ],
)
def test_invalid_history_is_detected_even_if_all_watches_agree(
    old: str, new: str, message: str
) -> None:
    events = EVENTS.replace(old, new)
    (violation,) = check_run(events + TURNS_B, events + TURNS_A, events + LATE_EVENT)
    assert message in violation


def test_invalid_output_line_is_rejected() -> None:
    with pytest.raises(ValueError, match="b printed an invalid line"):
        check_run(output_b=EVENTS + TURNS_B + "held 50\n")
