"""Which log lines `dkv local` shows."""

import logging
from pathlib import Path

from dkv_actors.runtime.logger import TextFormatter
from dkv_services.local.logs import Logs


def log_line(level: str, reason: str, message: str) -> str:
    record = logging.makeLogRecord({"levelname": level, "reason": reason, "msg": message})
    return TextFormatter("n1").format(record)


def test_only_problems_are_shown(tmp_path: Path) -> None:
    routine = [log_line("INFO", "leader", "n1 leads"), "2026-01-01T00:00:00Z info    backing up"]
    problems = [
        log_line("WARNING", "denied", "user info may not write"),
        log_line("ERROR", "reload", "invalid certificate"),
        "Traceback (most recent call last):",
    ]
    shown: list[str] = []
    logs = Logs(tmp_path, shown.append)
    with logs.open("n1") as file:
        file.writelines(f"{line}\n".encode() for line in routine + problems)
    logs.show_problems()
    assert shown == problems


def test_each_new_line_is_shown_once_it_is_complete(tmp_path: Path) -> None:
    path = tmp_path / "n1.log"
    path.write_text("old\n")
    shown: list[str] = []
    logs = Logs(tmp_path, shown.append)
    with logs.open("n1") as file:
        for part in (b"one\ntw", b"o\n"):
            file.write(part)
            file.flush()
            logs.show_problems()
    assert path.read_text() == "old\none\ntwo\n"
    path.write_text("three\n")
    logs.show_problems()
    path.unlink()
    logs.show_problems()
    assert shown == ["one", "two", "three"]


def test_other_users_cannot_read_the_logs(tmp_path: Path) -> None:
    logs = Logs(tmp_path / "logs", print)
    logs.open("n1").close()
    assert logs.directory.stat().st_mode & 0o077 == 0
