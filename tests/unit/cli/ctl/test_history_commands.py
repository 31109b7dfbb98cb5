"""`history`, `diff` and `revert` take prefixes, authors and times, and admit what they lack."""

import time
from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

import pytest

from dkv._unix_time import format_timestamp_ms
from dkv.client import Client
from dkv.testing import MemoryCluster
from dkv_cli.exit_codes import Exit
from dkv_cli.time_types import LOCAL_TIME, REVISION_OR_TIME
from tests.support.client.memory_ctl import Ctl
from tests.support.host.platforms import linux_only


@pytest.fixture
def ctl() -> Iterator[Ctl]:
    """Revisions 2 to 7, an hour apart."""
    with MemoryCluster() as cluster:
        alice, bob = cluster.client(name="alice"), cluster.client(name="bob")
        for write in (
            lambda: alice.put("c/a", "secret-1"),
            lambda: alice.put("c/b", "secret-1"),
            lambda: bob.put("c/a", "secret-2"),
            lambda: bob.delete("c/b"),
            lambda: bob.put("c2", "other"),
            lambda: alice.put("c/a", "secret-3"),
        ):
            write()
            cluster.advance(3_600)
        yield Ctl(cluster)


def at(ctl: Ctl, revision: int, offset_ms: int = 0) -> str:
    (event,) = ctl.kv.history_prefix("", since_revision=revision - 1, until_revision=revision)
    return format_timestamp_ms(event.timestamp_ms + offset_ms)


def revisions(ctl: Ctl, options: str) -> list[int]:
    return [record["mod_revision"] for record in ctl.json(f"history {options}")]


def test_history_of_a_prefix_has_deleted_keys_and_no_values(ctl: Ctl) -> None:
    rows = [line.split() for line in ctl.lines("history --prefix c/")[1:]]
    assert [(row[0], *row[3:]) for row in rows] == [
        ("7", "alice", "put", "c/a"),
        ("5", "bob", "delete", "c/b"),
        ("4", "bob", "put", "c/a"),
        ("3", "alice", "put", "c/b"),
        ("2", "alice", "put", "c/a"),
    ]
    assert "secret" not in ctl.run("-o json history --prefix c/").output
    assert "secret-2" in ctl.run("history --prefix c/ --values").stdout
    assert not ctl.run("history --prefix c/").stderr


def test_filters_have_the_meaning_of_the_backups_log(ctl: Ctl) -> None:
    assert revisions(ctl, "--prefix c/ --author bob") == [5, 4]
    assert revisions(ctl, "--prefix c/ --author bob --limit 1") == [5]
    assert revisions(ctl, "--prefix c/ --event delete") == [5]
    assert revisions(ctl, "--prefix c --since-revision 5") == [7, 6]
    assert revisions(ctl, f"--prefix c/ --since {at(ctl, 3)} --until {at(ctl, 5)}") == [5, 4, 3]
    assert revisions(ctl, f"c/a --since {at(ctl, 2, 1)} --until {at(ctl, 7, -1)}") == [4]
    assert revisions(ctl, "--prefix c/ --author nobody") == []
    assert not ctl.run("history --prefix c/ --since-revision 7").output
    ctl.run("history", Exit.USAGE)
    ctl.run("history c/a --prefix c/", Exit.USAGE)


def test_diff_and_revert_take_times(ctl: Ctl) -> None:
    assert ctl.json(f"diff c/ {at(ctl, 3)} {at(ctl, 7, -1)}") == ctl.json("diff c/ 3 6")
    assert [record["author"] for record in ctl.json("diff c/ 3")] == ["alice", "bob"]
    ctl.run(f"revert c/a {at(ctl, 4, 1)}")
    assert ctl.kv.get("c/a").text == "secret-2"
    result = ctl.json(f"revert --prefix c/ {at(ctl, 3)}")
    assert (result["reverted"], result["atomic"], result["undo_revision"]) == (2, True, 8)
    assert ctl.keys() == {b"c/a": b"secret-1", b"c/b": b"secret-1", b"c2": b"other"}


def test_revert_of_an_author_lists_what_it_skips(ctl: Ctl) -> None:
    assert "nothing to revert" in ctl.run("revert --prefix c/ 1d --author nobody").stdout
    notes = ctl.run("revert c/a 1d --author bob", Exit.FAILED).stderr
    assert "skipped c/a: changed since by alice" in notes
    result = ctl.json("revert --prefix c/ 1d --author bob", Exit.FAILED)
    assert result["skipped"] == [{"key": "c/a", "reason": "changed", "author": "alice"}]
    assert ctl.keys() == {b"c/a": b"secret-3", b"c/b": b"secret-1", b"c2": b"other"}
    # A key that is already back is no reason to fail, whoever has put it back.
    ctl.run("revert c/b 1d --author bob")


def test_revert_says_beforehand_what_may_surprise(ctl: Ctl) -> None:
    for key in ("c/x", "c/y", "c/z", "c/.jobs/1"):
        good = ctl.kv.put(key, "x" * 800_000).mod_revision
    ctl.kv.delete_prefix("c/")
    result = ctl.run(f"revert --prefix c/ {good}")
    assert "not atomic" in result.stdout
    assert "not atomic" in result.stderr
    assert f"`dkvctl revert --prefix c/. {good} " in result.stderr


def test_interrupted_revert_says_how_far_it_came(ctl: Ctl) -> None:
    for key in ("d/x", "d/y", "d/z"):
        good = ctl.kv.put(key, "x" * 800_000).mod_revision
    ctl.kv.delete_prefix("d/")
    try_call = Client._try_call

    def interrupt_after_a_write(kv: Client, *args: Any) -> object:
        if ctl.kv.count("d/"):
            raise KeyboardInterrupt
        return try_call(kv, *args)

    with patch.object(Client, "_try_call", interrupt_after_a_write):
        message = ctl.run(f"revert --prefix d/ {good}", Exit.INTERRUPTED).stderr
    assert "interrupted; reverted at least 1 of 3 keys" in message


def test_compacted_history_is_never_passed_off_as_complete(ctl: Ctl) -> None:
    start, too_old = at(ctl, 6), at(ctl, 6, -1)
    notice = f"compacted, and the history begins at revision 6 ({start}); for older changes, see"
    ctl.kv.compact(6)
    for line, code in (
        ("history c/a", 0),
        ("history --prefix c/", 0),
        ("history --prefix c/ --limit 2", 0),
        ("history c/b", Exit.NOT_FOUND),
        (f"history --prefix c/ --since {too_old}", Exit.FAILED),
        (f"history --prefix c/ --until {too_old}", Exit.FAILED),
        ("history --prefix c/ --since-revision 5", Exit.FAILED),
        ("history c/a --since-revision 0", Exit.FAILED),
        ("diff c/ 5", Exit.FAILED),
        (f"diff c/ {too_old}", Exit.FAILED),
        ("revert c/a 5", Exit.FAILED),
        ("revert --prefix c/ 5", Exit.FAILED),
        (f"revert --prefix c/ {too_old} --author bob", Exit.FAILED),
    ):
        assert f"{notice} `dkvctl backup log URL`" in ctl.run(line, code).stderr, line
    assert revisions(ctl, "--prefix c/") == [7, 4]
    for options in ("c/a --limit 1", "--prefix c/ --limit 1", "--prefix c/ --since-revision 6"):
        assert not ctl.run(f"history {options}").stderr


@linux_only("time.tzset")
def test_time_without_a_zone_is_local_unless_that_is_ambiguous(
    ctl: Ctl, monkeypatch: pytest.MonkeyPatch
) -> None:
    try:
        with monkeypatch.context() as patch:
            patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
            time.tzset()
            assert LOCAL_TIME("1970-01-02") == 23 * 3_600_000
            assert REVISION_OR_TIME("20260101") == 20_260_101
            assert "ambiguous" in ctl.run("diff c/ '2026-10-25 02:30'", Exit.USAGE).stderr
    finally:
        time.tzset()


def test_slip_in_a_time_or_a_name_is_not_taken_for_no_changes(ctl: Ctl) -> None:
    for line in ("diff c/", "revert c/a", "revert --prefix c/ --author bob"):
        assert "in the future" in ctl.run(f"{line} 2999-01-01", Exit.USAGE).stderr
    assert "are by alice, bob" in ctl.run("revert --prefix c/ 1d --author Bob").stderr
    assert "--prefix" in ctl.run("history c/", Exit.NOT_FOUND).stderr


def test_printed_start_of_the_history_can_be_given_back(ctl: Ctl) -> None:
    start, too_old = at(ctl, 6), at(ctl, 6, -1)
    ctl.kv.compact(6)
    assert revisions(ctl, f"--prefix c/ --since {start}") == [7]
    assert f"{too_old} is too" in ctl.run(f"history c/a --since {too_old}", Exit.FAILED).stderr


def test_files_are_compared_by_line_and_private_keys_are_not_shown(ctl: Ctl) -> None:
    first = ctl.kv.put("d/file", "a\nb\n").mod_revision
    ctl.kv.put("d/file", "a\nc\n")
    ctl.kv.put("d/key", "-----BEGIN PRIVATE KEY-----\nMC4CAQAwBQYDK2VwBCIEIA\n")
    lines = ctl.lines(f"diff d/ {first}")
    assert lines[2:5] == ["     a", "    -b", "    +c"]
    assert "private key, not shown" in lines[-1]


def test_person_sees_the_keys_before_a_revert_overwrites_them(ctl: Ctl) -> None:
    with (
        patch("click.testing._NamedTextIOWrapper.isatty", return_value=True),
        patch("click.confirm", return_value=False),
    ):
        assert (
            "~ c/a    last changed by alice" in ctl.run("revert --prefix c/ 6", Exit.FAILED).stderr
        )
    assert ctl.kv.get("c/a").text == "secret-3"
