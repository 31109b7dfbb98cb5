"""The commands use the long history, show how far it reaches, and name what it lacks."""

import re
from collections.abc import Iterator
from types import SimpleNamespace
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from dkv.client import Client
from dkv.testing import MemoryCluster
from dkv_cli.ctl.commands import compact
from dkv_cli.exit_codes import CommandError, Exit
from tests.support.client.cuts import cut
from tests.support.client.memory_ctl import Ctl


@pytest.fixture
def ctl() -> Iterator[Ctl]:
    """Revision 2 is a good setting. The locks and the queue beside it have lost their history."""
    with MemoryCluster() as cluster:
        ctl = Ctl(cluster)
        for key, value in [("c/a", "good"), ("c/locks/1", ""), ("c/a", "bad"), ("q/.jobs/1", "")]:
            ctl.kv.put(key, value)
        ctl.kv.put("other/a", "")
        cut(ctl.kv, "c/locks/*", "q/.*")
        cluster.compact(keep_long_history=True)
        yield ctl


def test_old_value_is_read_and_reverted(ctl: Ctl) -> None:
    assert ctl.lines("get c/a --revision 3") == ["good"]
    ctl.run("revert c/a 3")
    assert ctl.kv.get("c/a").text == "good"


def test_diff_prints_the_rest_and_names_the_cut(ctl: Ctl) -> None:
    result = ctl.run("diff c/ 2 -o table", Exit.FAILED)
    assert "c/a" in result.stdout
    assert re.search(r'begins at revision 6 \(\S+Z\) under "c/locks/"', result.stderr)


def test_history_names_only_the_cuts_that_matter(ctl: Ctl) -> None:
    assert 'under "c/locks/"' in ctl.run("history --prefix c/").stderr
    assert "c/a" in ctl.run("history --prefix c/ --since-revision 2", Exit.FAILED).stdout
    assert "too old for some keys" in ctl.run("history --prefix c/ --since 1h", Exit.FAILED).stderr
    ctl.run("history --prefix c/ --until 1h", Exit.FAILED)
    assert not ctl.run("history --prefix c/ --since-revision 6").stderr
    assert not ctl.run("history --prefix other/ --since 1h").stderr


def test_advised_exclusion_settles_a_revert_and_its_undo(ctl: Ctl) -> None:
    (options,) = re.findall("`(.*)`", ctl.run("revert --prefix c/ 2 --yes", Exit.FAILED).stderr)
    undo = ctl.json(f"revert --prefix c/ 2 --yes {options}")["undo_command"]
    assert "--exclude /locks/" in undo
    assert ctl.keys().items() >= {(b"c/a", b"good"), (b"c/locks/1", b"")}
    assert "requires --prefix" in ctl.run(f"revert c/a 2 {options}", Exit.USAGE).stderr


def test_df_shows_how_far_each_folder_reaches(ctl: Ctl) -> None:
    def starts(line: str) -> dict[str, list[int | None]]:
        fields = ("history_start", "hidden_history_start")
        rows = ctl.json(line)
        return {
            row["prefix"]: [row[each] and row[each]["revision"] for each in fields] for row in rows
        }

    assert starts("df") == {"c/": [6, None], "other/": [None, None], "q/": [None, 6]}
    assert starts("df c/") == {"c/": [None, None], "c/locks/": [6, None]}
    assert re.search("long history uses [1-9].* of 64", ctl.run("df").stderr)
    ctl.run("compact 3")
    assert starts("df c/") == {"c/": [3, None], "c/locks/": [6, None]}


def test_df_promises_no_long_history_below_its_level(ctl: Ctl) -> None:
    status = ctl.kv.status()
    status = replace(status, consensus=replace(status.consensus, feature_level=7))
    with patch.object(Client, "status", return_value=status):
        assert "no long history before feature level 8" in ctl.run("df").stderr


def test_compact_says_when_it_discards_the_long_history(ctl: Ctl) -> None:
    for options in ("--keep 0 --dry-run", "4"):
        assert ctl.lines("get c/a --revision 2") == ["good"]
        result = ctl.run(f"compact {options} -o table")
        assert "discards the long history" in result.stderr
        assert "nothing to compact" not in result.stdout
    ctl.run("get c/a --revision 2", Exit.FAILED)
    assert not ctl.run("compact 4").stderr


def test_compact_erases_one_key(ctl: Ctl) -> None:
    assert "check the name" in ctl.run("compact --keep 0 --prefix c/b", Exit.NOT_FOUND).stderr
    ctl.run("compact --keep 0 --prefix ''", Exit.USAGE)
    ctl.run("put other/a new")
    assert "would raise the compacted" in ctl.run("compact --prefix other/ --dry-run").stderr
    assert ctl.json("compact --keep 0 --prefix c/a") == {"prefix": "c/a", "history_start": 4}
    ctl.run("get c/a --revision 2", Exit.FAILED)
    assert ctl.run("get other/a --revision 6").stdout.strip() == ""


@pytest.mark.parametrize("options", ["", "--prefix c/"])
def test_terminal_is_asked_before_an_erasure(ctl: Ctl, monkeypatch, options: str) -> None:
    def decline(action: str, place: str, message: str) -> None:
        raise CommandError(f"{action} in {place}: {message}", Exit.FAILED)

    monkeypatch.setattr(compact, "sys", SimpleNamespace(stdin=SimpleNamespace(isatty=lambda: True)))
    monkeypatch.setattr(compact, "confirm", decline)
    assert ctl.cluster.endpoint in ctl.run(f"compact --keep 0 {options}", Exit.FAILED).stderr
    assert ctl.lines("get c/a --revision 2") == ["good"]
    ctl.run(f"compact --keep 0 {options} --yes")
    ctl.run("get c/a --revision 2", Exit.FAILED)
