"""The checker of the contest accepts a correct run, and finds each fault in a forged one."""

import pytest

from tests.system.bindings.contention_check import Put, faults

pytestmark = pytest.mark.smoke

KILLS = [450]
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
LATE = "event 43 p/turn leave:b:40\n"
A = "wrote 12 leave:a:10\nheld 10 100 200\nwrote 32 leave:a:30\nheld 30 500 600\n"
B = "wrote 22 leave:b:20\nheld 20 300 400\nlost 25\nwrote 43 leave:b:40\nheld 40 700 800\n"


def judge(b: str = EVENTS + B, a: str = EVENTS + A, stored: str = EVENTS + LATE) -> list[str]:
    history = [Put(int(r), key, value) for _, r, key, value in map(str.split, stored.splitlines())]
    return faults({"a": a, "b": b}, history, KILLS)


def test_a_correct_run_may_have_a_broken_turn_and_writes_after_the_end() -> None:
    assert judge() == []
    assert judge(b=EVENTS + LATE + B) == []


FIRST, SECOND = EVENTS.splitlines(keepends=True)[:2]


@pytest.mark.parametrize(
    ("old", "new", "words"),
    [
        ("held 20 300", "held 20 199", "two holders at once"),
        ("held 20 300 400", "held 20 120 130", "two holders at once"),
        ("held 20 300 400", "held 20 50 60", "the token did not rise"),
        (SECOND, "", "b was told"),
        (SECOND, SECOND + SECOND, "b was told"),
        (FIRST + SECOND, SECOND + FIRST, "b was told"),
        ("event 12", "event 13", "b was told"),
        ("event 42 p/end now\n", "", "b was told None"),
        ("end now\n", "end now\nevent 42 p/end now\n", "b was told"),
        ("wrote 22", "wrote 23", "which the store does not have"),
        ("held 20 300 400", "lost 20", "b had no whole turn while 0 leaders"),
        ("held 40 700 800", "lost 40", "b had no whole turn while 1 leaders"),
        ("wrote 43 leave:b:40\n", "", "b had no whole turn while 1 leaders"),
    ],
)
def test_a_forged_log_is_found(old: str, new: str, words: str) -> None:
    (fault,) = judge(b=(EVENTS + B).replace(old, new))
    assert words in fault


@pytest.mark.parametrize(
    ("old", "new", "words"),
    [
        ("26 p/turn enter:b:25", "26 p/turn enter:b:19", "no higher token"),
        ("26 p/turn enter:b:25", "26 p/turn enter:a:20", "no higher token"),
        ("26 p/turn enter:b:25", "26 p/turn leave:b:20", "does not follow"),
        ("26 p/turn enter:b:25", "26 p/turn enter:a:30", "no higher token"),
        ("31 p/turn enter:a:30", "31 p/turn enter:b:30", "does not follow"),
    ],
)
def test_a_forged_history_is_found_although_all_saw_it(old: str, new: str, words: str) -> None:
    events = EVENTS.replace(old, new)
    (fault,) = judge(events + B, events + A, events + LATE)
    assert words in fault


def test_a_line_that_no_contender_prints_is_refused() -> None:
    with pytest.raises(ValueError, match="b printed a line"):
        judge(b=EVENTS + B + "held 50\n")
