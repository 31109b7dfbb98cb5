"""Lock contention between Python programs. `make bindings` repeats it with all languages."""

from pathlib import Path

from tests.system.bindings.contention import PROGRAMS, contend
from tests.system.bindings.contention_check import find_violations


def test_two_programs_share_a_lock_and_a_watch_while_the_leader_is_killed(tmp_path: Path) -> None:
    programs = dict.fromkeys(("one", "other"), PROGRAMS["python"])
    assert find_violations(*contend(tmp_path, programs, kills=1)) == []
