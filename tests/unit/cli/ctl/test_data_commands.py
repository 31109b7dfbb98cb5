"""Output and exit codes of the `dkvctl` commands for keys, transactions, leases and history."""

import errno
import json
import os
import re
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import pytest

from dkv._compat.process_identity import describe_process
from dkv._errors import Code, request_error
from dkv._limits import MAX_KEY_BYTES
from dkv._protocol.status import NodeStatus, StateMachineStatus
from dkv._text.escaping import escape
from dkv.client import Client, ConditionFailed, Unavailable, Uncertain
from dkv.client._results import Response
from dkv.testing import MemoryCluster
from dkv_cli.exit_codes import Exit
from dkv_cli.progress import ProgressBar
from dkv_services.admin.import_export.importer import Importer
from dkv_services.admin.import_export.source_items import KeyValue
from tests.support.backup.sample_backup import BACKUP
from tests.support.client.memory_ctl import Ctl


@pytest.fixture
def ctl() -> Iterator[Ctl]:
    with MemoryCluster() as cluster:
        yield Ctl(cluster)


def test_negative_numbers_are_arguments(ctl: Ctl) -> None:
    ctl.run("put n -5 --if-absent")
    assert ctl.lines("add n -15") + ctl.lines("add n") == ["-20", "-19"]
    ctl.run("put n -- -x")
    assert "not a decimal integer" in ctl.run("add n", Exit.FAILED).stderr


def test_copy_and_move(ctl: Ctl) -> None:
    ctl.kv.put("a/1", "v")
    assert ctl.lines("copy a/ b/") + ctl.lines("move a/ c/") == ["copied 1 key", "moved 1 key"]
    assert ctl.keys() == {b"b/1": b"v", b"c/1": b"v"}
    ctl.run("move a/ c/", Exit.NOT_FOUND)


def test_import_overwrites_values_unless_if_absent_is_set(ctl: Ctl, tmp_path: Path) -> None:
    ctl.kv.put("other", "old")
    ctl.kv.put("same", "v")
    before = ctl.keys()
    for name in ("new", "other", "same"):
        (tmp_path / name).write_text("v")
    assert ctl.lines(f"import {tmp_path} --dry-run") == ["would import 3 keys"]
    for option, keys in (("--dry-run", before), ("", before | {b"new": b"v"})):
        result = ctl.run(f"import {tmp_path} --if-absent {option}", Exit.FAILED)
        verb = "would import" if option else "imported"
        assert result.stdout == f"{verb} 1 key (1 already had the same value), skipped 1\n"
        assert "differs from the source in 1 key" in result.stderr
        assert "skipped other: key already exists with a different value" in result.stderr
        assert ctl.keys() == keys
    assert ctl.lines(f"import {tmp_path}") == ["imported 3 keys"]
    assert set(ctl.keys().values()) == {b"v"}


def test_import_leaves_out_hidden_entries_with_one_note(ctl: Ctl, tmp_path: Path) -> None:
    (tmp_path / ".hg").mkdir()
    (tmp_path / "db").mkdir()
    hidden = [".hg/config", ".hg/HEAD", ".a\u202e", ".b", ".c", "db/.d", "db/.e"]
    for name in [*hidden, "db/port"]:
        (tmp_path / name).write_text("v")
    names = f".a\\u202e, .b, .c, .hg, {escape(os.path.join('db', '.d'))}, ..."
    note = (
        f"left out 6 hidden entries ({names}); hidden entries may hold secrets, and need --hidden\n"
    )
    for option, keys in (("--dry-run", {}), ("", {b"db/port": b"v"})):
        result = ctl.run(f"-o json import {tmp_path} {option}")
        assert json.loads(result.stdout) == {"put": 1, "skipped": 0, "jobs": 0}
        assert result.stderr == note
        assert ctl.keys() == keys
    assert not ctl.run(f"import {tmp_path} --hidden").stderr
    assert set(ctl.keys()) == {name.encode() for name in [*hidden, "db/port"]}


def test_import_says_that_a_directory_has_only_hidden_entries(ctl: Ctl, tmp_path: Path) -> None:
    (tmp_path / ".env").write_text("v")
    note, error = ctl.run(f"import {tmp_path}", Exit.USAGE).stderr.splitlines()
    assert note.startswith("left out 1 hidden entry (.env);")
    assert "contains no visible files, and hidden ones need --hidden" in error


@pytest.mark.posix("needs file modes")
def test_import_does_not_take_an_unreadable_directory_for_an_empty_one(
    ctl: Ctl, tmp_path: Path, enforced_permissions: None
) -> None:
    (tmp_path / ".env").write_text("v")
    (tmp_path / "unreadable").mkdir(mode=0)
    stderr = ctl.run(f"import {tmp_path}", Exit.FAILED).stderr
    assert "cannot read directory" in stderr
    assert "no visible files" not in stderr


def test_import_keeps_json_lines_whose_keys_look_hidden(ctl: Ctl, tmp_path: Path) -> None:
    file = tmp_path / ".lines"
    file.write_text('{"key": ".hg/config", "value": "v"}')
    assert not ctl.run(f"import {file}").stderr
    assert ctl.keys() == {b".hg/config": b"v"}


@pytest.mark.posix("needs symbolic links")
@pytest.mark.parametrize(("option", "total"), [("", 4), ("--hidden", 5)])
def test_progress_of_an_import_ends_at_its_total(
    ctl: Ctl, tmp_path: Path, enforced_permissions: None, option: str, total: int
) -> None:
    (tmp_path / ".git").mkdir()
    (tmp_path / ".git/config").write_text("v")
    (tmp_path / "a-link").symlink_to(".git/config")
    (tmp_path / "a-linked-directory").symlink_to(".git")
    (tmp_path / "file").write_text("v")
    (tmp_path / "unreadable").mkdir(mode=0)
    with patch.object(ProgressBar, "show") as show:
        counts = json.loads(ctl.run(f"-o json import {tmp_path} {option}", Exit.FAILED).stdout)
    assert show.call_args.args[2] == counts["put"] + counts["skipped"] == total


def test_export_is_imported_completely_or_not_at_all(ctl: Ctl, tmp_path: Path) -> None:
    for key in "abc":
        ctl.kv.put(key, key)
    file = tmp_path / "export"
    ctl.run(f"export {file}")
    lines = file.read_bytes().splitlines(keepends=True)
    ctl.kv.delete_range("", "")
    for text, message in {
        b"".join(lines[:-1]): "the export is truncated (its final checksum line is missing)",
        b"".join(lines)[:-30]: "the export is truncated (its final checksum line is missing)",
        b"".join(lines[:2] + lines[3:]): "the export is incomplete or has been modified",
        b"".join(lines[1:]): "its header line is missing",
        b"": "the input is empty",
    }.items():
        file.write_bytes(text)
        error = ctl.run(f"import {file}", Exit.USAGE).stderr
        assert message in error
        assert "No keys were imported" in error
    assert ctl.keys() == {}
    # Two concatenated exports with Windows line endings are valid input.
    file.write_bytes(b"".join(lines + lines).replace(b"\n", b"\r\n"))
    ctl.run(f"import {file}")
    assert ctl.keys() == {b"a": b"a", b"b": b"b", b"c": b"c"}


def test_import_accepts_list_output_and_rejects_an_empty_directory(
    ctl: Ctl, tmp_path: Path
) -> None:
    assert "contains no files" in ctl.run(f"import {tmp_path}", Exit.USAGE).stderr
    ctl.kv.put("k", "v")
    file = tmp_path / "listing"
    file.write_bytes(ctl.run("list -o jsonl").stdout_bytes)
    ctl.run(f"import {file} --prefix again/")
    assert ctl.keys() == {b"again/k": b"v", b"k": b"v"}


def test_import_reports_its_progress_after_a_read_error(ctl: Ctl, tmp_path: Path) -> None:
    def fail_midway() -> Iterator[KeyValue]:
        yield KeyValue(b"k", b"v")
        raise OSError(errno.EIO, "Input/output error")

    file = tmp_path / "lines"
    assert "does not exist" in ctl.run(f"import {file}", Exit.USAGE).stderr
    file.touch()
    with patch(
        "dkv_services.admin.import_export.source.read_json", side_effect=[[], fail_midway()]
    ):
        error = ctl.run(f"import {file}", Exit.FAILED).stderr
    assert "Input/output error. Imported 1 key before" in error


def test_import_names_only_a_few_uncertain_keys(ctl: Ctl) -> None:
    async def lose_responses(importer: Importer, *_args: object) -> None:
        importer.put_count = 7
        importer.uncertain_keys = [b"%d" % number + b"k" * 4_000 for number in range(500)]
        importer.error = request_error(Code.TIMEOUT, "no response", "unknown")

    with patch.object(Importer, "run", lose_responses):
        result = ctl.run("import -", Exit.OUTCOME_UNKNOWN)
    assert result.stdout == "imported 7 keys\n"
    assert '500 keys may or may not have been imported ("0kk' in result.stderr
    assert len(result.stderr) < 600


# List


def test_tree_has_a_row_for_each_key_and_each_branch(ctl: Ctl) -> None:
    for key in ("/x", "a", "a-b", "a/", "a//\x1b", "a/b/c", "a/b/d", "b/b/c"):
        ctl.kv.put(key, "v")
    assert ctl.lines("list --tree") == [
        "KEY       REVISION  VALUE",
        "/",
        "  x       2         v",
        "a         3         v",
        "a-b       4         v",
        "a/        5         v",
        "  /",
        "    \\x1b  6         v",
        "  b/",
        "    c     7         v",
        "    d     8         v",
        "b/",
        "  b/",
        "    c     9         v",
    ]
    first = ctl.run("list a/b --tree --keys-only --limit 1")
    assert first.stdout.splitlines() == ["KEY    REVISION", "a/", "  b/", "    c  7"]
    rest = ctl.lines(f"list a/b --tree --keys-only --token={first.stderr.split()[-1]}")
    assert rest[1:] == ["a/", "  b/", "    d  8"]


def test_tree_branch_continues_across_pages(ctl: Ctl) -> None:
    with ctl.kv.pipeline() as batch:
        for number in range(5):
            batch.put(f"a/{number}", "")
    with patch("dkv_cli.ctl.commands.list_keys.MAX_LIST_LIMIT", 2):
        rows = ctl.lines("list --tree")
    assert (rows.count("a/"), len(rows)) == (1, 7)


def test_list_at_a_past_revision(ctl: Ctl) -> None:
    for line in ("put a 1", "put a 2", "put b 3"):
        ctl.run(line)
    assert ctl.lines("list --revision 2 -o raw") == ["a\t1"]
    assert ctl.lines("list --from a --revision 3 --count-only") == ["1"]
    ctl.run("list --revision 5", Exit.FAILED)


@pytest.mark.parametrize(("limit", "count"), [(2, 2), (5, 5), (9, 7)])
def test_json_of_several_pages_is_one_document(ctl: Ctl, limit: int, count: int) -> None:
    assert ctl.lines("list -o json")[1] == '  "items": [],'
    for number in range(7):
        ctl.run(f"put {number} v")
    with patch("dkv_cli.ctl.commands.list_keys.MAX_LIST_LIMIT", 2):
        text = ctl.run(f"list -o json --limit {limit}").stdout
    document = json.loads(text)
    assert text == json.dumps(document, indent=2) + "\n"
    assert [int(item["key"]) for item in document["items"]] == list(range(count))
    assert (document["count"], bool(document["token"])) == (count, count < 7)


def test_export_of_several_pages_omits_leased_keys(ctl: Ctl, tmp_path: Path) -> None:
    for number in range(7):
        ctl.run(f"put {number} v" + (" --ttl 1h" if number == 4 else ""))
    with patch("dkv_services.admin.import_export.exporter.MAX_LIST_LIMIT", 2):
        ctl.run(f"export {tmp_path.as_posix()}/keys")
    lines = (tmp_path / "keys").read_text().splitlines()
    assert lines[1:-1] == [f'{{"key": "{key}", "value": "v"}}' for key in "012356"]


def test_page_token_is_tied_to_its_revision(ctl: Ctl) -> None:
    for line in ("put a 1", "put b 1", "put b 2"):
        ctl.run(line)
    token = ctl.run("list --revision 3 --limit 1").stderr.split()[-1]
    assert ctl.lines(f"list --revision 3 --token={token} -o raw") == ["b\t1"]
    assert "at revision 3" in ctl.run(f"list --revision 4 --token={token}", Exit.USAGE).stderr


# Txn


def test_txn_exit_code_reflects_the_branch_taken(ctl: Ctl) -> None:
    line = "txn --if 'absent(lead)' --then 'put lead n1' --then 'get x' --else 'list l'"
    assert ctl.lines(line) == [
        "ran the --then branch, revision 2",
        "put lead  done",
        "get x  (key not found)",
    ]
    assert ctl.lines(line, Exit.FAILED) == [
        "ran the --else branch, revision 2",
        "list l  1 key",
        "  lead  n1",
    ]
    result = ctl.run("txn --then 'put a 1' --then 'add lead'", Exit.USAGE)
    assert "not applied because `add lead` was rejected" in result.stderr
    assert ctl.keys() == {b"lead": b"n1"}


def test_txn_accepts_the_etcdctl_input_format(ctl: Ctl) -> None:
    text = b'mod("k") > "0"\n\nput k "over written"\ndel j\n\nput "k" "new"\nput j 1\n\n'
    ctl.run("txn", Exit.FAILED, text)
    ctl.run("txn", Exit.OK, text.replace(b"\n", b"\r\n"))
    ctl.run("txn", Exit.OK, b'\nput "\\xff" always')
    assert "three sections" in ctl.run("txn", Exit.USAGE, text + b"del k").stderr
    assert ctl.keys() == {b"k": b"over written", b"\xff": b"always"}


# Leases


def test_lease_lifecycle(ctl: Ctl) -> None:
    (lease,) = ctl.lines("lease grant 30s -o raw")
    for key in "abcde":
        ctl.run(f"put {key} 1 --lease {lease}")
    ctl.run("put a 2 --ignore-lease")
    assert ctl.json("get a")["lease"] == lease
    ctl.cluster.advance(20)
    assert ctl.lines("lease list")[1] == f"{lease}  30 s  10 s  insecure  a b c d and 1 more"
    assert ctl.lines(f"lease keep-alive {lease} --once") == [f"{lease}  ttl 30 s"]
    header = f"{lease}  ttl 30 s, 30 s left, granted by insecure, 5 keys"
    assert ctl.lines(f"lease show {lease}") == [header, *"abcde"]
    assert ctl.json(f"lease revoke {lease}") == {"lease": lease, "deleted": 5}
    assert ctl.lines("history a")[1].endswith(f"delete  (lease {lease} revoked)")
    for line in ("lease show", "lease revoke", "lease keep-alive", "put k v --lease"):
        ctl.run(f"{line} {lease}", Exit.NOT_FOUND)


def test_leases_show_who_holds_and_waits_for_a_lock(ctl: Ctl) -> None:
    with ctl.kv.lock("job", ttl=600):
        waiter = ctl.kv.lease_grant(600)
        ctl.kv.put(f"job/{waiter:x}", "\x1b[2J" + "x" * 1_000, lease=waiter)
        table = ctl.run("lease list").stdout
        assert f'holds job as "{describe_process()}"' in table
        waiting = rf'waits for job as "\x1b[2J{"x" * 96}..."'
        assert waiting in table
        assert ctl.lines(f"lease show {waiter:016x}")[0].endswith(waiting)
        assert sorted(row["locks"][0]["held"] for row in ctl.json("lease list")) == [False, True]


def test_only_put_detaches_a_key_from_its_lease_and_warns(ctl: Ctl, tmp_path: Path) -> None:
    for line in ("put to/b old", "put to/b 1 --ttl 1m", "put from/a 2", "put from/c 2"):
        assert not ctl.run(line).stderr
    lease = ctl.kv.get("to/b").lease
    ctl.run("copy from/ to/")  # This does not touch to/b, because from/b does not exist yet.
    ctl.run("put from/b 2")
    for line in ("copy from/ to/", "move from/ to/", "revert to/b 2", "revert to/b 2 --dry-run"):
        assert f"lease {lease:x}" in ctl.run(line, Exit.FAILED).stderr
    with pytest.raises(ConditionFailed, match="detach it from lease"):
        ctl.kv.revert("to/b", 2)
    for name in "abd":
        (tmp_path / name).write_text("3")
    import_errors = ctl.run(f"import {tmp_path} --prefix to/", Exit.FAILED).stderr
    assert "skipped to/b: key already exists and is attached to a lease" in import_errors
    assert [item.value for item in ctl.kv.list("to/")] == [b"3", b"1", b"2", b"3"]
    ctl.run("add to/b")
    ctl.kv.update("to/b", lambda _value: "4")
    ctl.kv.put("from/b", "5", lease=lease)
    ctl.run("move from/ to/ --yes")
    item = ctl.kv.get("to/b")
    assert (item.value, item.lease) == (b"5", lease)
    warning = ctl.run(f"put to/b 6 --if-revision {item.mod_revision}").stderr
    assert f'"to/b" was detached from lease {lease:x}' in warning
    assert not ctl.run("put to/b 7").stderr
    ctl.kv.put(f"job/{lease:x}", "", lease=lease)
    assert "held this lock has lost it" in ctl.run(f"put job/{lease:x} 1").stderr


def test_key_of_maximum_length_is_copied(ctl: Ctl) -> None:
    ctl.kv.put("a/".ljust(MAX_KEY_BYTES, "k"), "")
    assert ctl.kv.copy("a/", "b/") == 1


def test_export_skips_leased_keys(ctl: Ctl, tmp_path: Path) -> None:
    ctl.run("put lock 1 --ttl 1m")
    ctl.run("put plain 2")
    export = ctl.run(f"export {tmp_path}/file")
    lines = (tmp_path / "file").read_text().splitlines()
    assert "skipped 1 key attached to a lease" in export.stderr
    assert [json.loads(line).get("key") for line in lines] == [None, "plain", None]


def test_inspect_counts_the_leases_of_a_backup(ctl: Ctl, tmp_path: Path) -> None:
    ctl.kv.put("k", "v", ttl=60)
    ctl.run(f"snapshot save {tmp_path}/file")
    assert ["leases", "1"] in map(str.split, ctl.lines(f"snapshot inspect {tmp_path}/file"))


# Watch and history


def test_watch_escapes_bytes_and_shows_why_a_key_was_deleted(ctl: Ctl) -> None:
    ctl.kv.put(b"-\xff", b"\x1b[2J\n", ttl=5)
    ctl.cluster.advance(6)
    line = "watch --prefix --revision 1 --limit 2"
    _header, put, delete = ctl.lines(f"{line} -- -")
    assert put.split() == ["2", "put", r"-\xff", r"\x1b[2J\n"]
    assert delete.endswith(" expired)")
    assert (
        ctl.run(f"{line} '' -o raw").stdout_bytes
        == b"2\tput\t-\xff\t\x1b[2J\n\n3\tdelete\t-\xff\t\n"
    )
    last = json.loads(ctl.lines(f"{line} '' --prev-kv -o json")[1])
    assert (last["key"], last["prev_kv"]["value"]) == ({"base64": "Lf8="}, "\x1b[2J\n")


def test_watch_stops_at_its_limit_among_events_that_arrive_together(
    ctl: Ctl, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dkv_cli.ctl.commands.watch._MAX_BATCH_EVENTS", 2)
    for key in "abcde":
        ctl.kv.put(key, "")
    lines = ctl.lines("watch --prefix '' --initial --limit 3 -o jsonl")
    assert [json.loads(line)["key"] for line in lines] == ["a", "b", "c"]


def test_compacted_history_is_an_unmet_condition(ctl: Ctl) -> None:
    for value in "abc":
        ctl.kv.put("k", value)
    assert ctl.lines("get k --revision 2") == ["a"]
    assert [row["value"] for row in ctl.json("history k --limit 2")] == ["c", "b"]
    ctl.cluster.compact()
    for line in ("get k --revision 2", "diff k 2", "revert k 2", "revert k/ 2 --prefix"):
        ctl.run(line, Exit.FAILED)
    assert "--revision 4 " in ctl.run("watch k --revision 2", Exit.FAILED).stderr
    ctl.run("history other", Exit.NOT_FOUND)


def test_prefix_revert_matches_its_dry_run_and_can_be_undone(ctl: Ctl) -> None:
    for line in (
        "put c/a 1",
        "put c/b 1",
        "put c/a 2",
        "delete c/b",
        "put c/c 1",
        "put c/d 1 --ttl 9s",
    ):
        ctl.run(line)
    before = ctl.keys()
    assert [re.sub(r"\d+s ago", "AGO", line) for line in ctl.lines("diff c/ 3 6")] == [
        "~ c/a  2 → 4  by insecure, AGO  1 → 2",
        "- c/b  3  by insecure, AGO  1",
        "+ c/c  6  by insecure, AGO  1",
    ]
    changes = ctl.json("revert c/ 3 --prefix --dry-run --values")["changes"]
    assert [(each["key"], each["old_value"], each["value"]) for each in changes] == [
        ("c/a", "2", "1"),
        ("c/b", None, "1"),
        ("c/c", "1", None),
    ]
    assert ctl.keys() == before
    assert "add --prefix" in ctl.run("revert c/ 3", Exit.NOT_FOUND).stderr
    assert "add --yes to delete " in ctl.run("revert c/ 3 --prefix", Exit.USAGE).stderr
    undo = ctl.json("revert c/ 3 --prefix --yes")["undo_revision"]
    assert ctl.keys() == {b"c/a": b"1", b"c/b": b"1", b"c/d": b"1"}
    assert "skipped" not in ctl.run(f"revert c/ {undo} --prefix --yes").stderr
    assert ctl.keys() == before


def test_key_is_reverted_unless_its_lease_has_expired(ctl: Ctl) -> None:
    for line in ("put k a", "put k b --ttl 5s", "put k c"):
        ctl.run(line)
    results = [ctl.json(f"revert {what}") for what in ("k 2", "k 2", "k/ 2 --prefix --dry-run")]
    assert [(each["reverted"], each["mod_revision"]) for each in results] == [
        (1, 5),
        (0, None),
        (0, None),
    ]
    assert results[0].keys() == results[1].keys() == results[2].keys()
    ctl.cluster.advance(6)
    assert "`dkvctl get k --revision 3 " in ctl.run("revert k 3", Exit.FAILED).stderr
    ctl.run("put k2 c")
    assert ctl.lines("revert k2 2")[0].startswith("reverted 1 key to revision 2, in revision 7; ")
    assert ctl.keys() == {b"k": b"a"}


@pytest.mark.posix("runs a command")
def test_missing_program_is_reported_before_any_waiting(ctl: Ctl) -> None:
    for line in ("lock k", "elect k", "watch k"):
        # As in shells, the exit codes distinguish a missing from a non-executable program.
        ctl.run(f"{line} -- no-such-program", Exit.COMMAND_NOT_FOUND)
        ctl.run(f"{line} -- /etc/passwd", Exit.CANNOT_EXECUTE)


def test_backup_that_fails_verification_is_not_saved(ctl: Ctl, tmp_path: Path) -> None:
    file = tmp_path / "backup"
    state = ctl.cluster._node.state
    ctl.kv.put("a", bytes(600_000))
    ctl.kv.put("b", "1")
    summary = ctl.json(f"snapshot save {file}")
    valid_backup = file.read_bytes()
    assert summary["hash"] == ctl.json(f"snapshot inspect {file}")["hash"]
    assert summary["size_bytes"] == len(valid_backup)
    # Corrupt the index, so that the next version of b links to the wrong predecessor.
    state.key_index[b"b"] = state.key_index[b"a"]
    ctl.kv.put("b", "2")
    assert "no backup was saved" in ctl.run(f"snapshot save {file} --force", Exit.USAGE).stderr
    assert [path.read_bytes() for path in tmp_path.iterdir()] == [valid_backup]


def test_encrypted_backup_needs_its_identity(ctl: Ctl, tmp_path: Path) -> None:
    pytest.importorskip("pyrage")
    key = tmp_path / "key"
    file = tmp_path / "backup"
    [recipient] = ctl.lines(f"backup keygen {key}")
    assert "already exists" in ctl.run(f"backup keygen {key}", Exit.USAGE).stderr
    ctl.kv.put("name", "plaintext")
    summary = ctl.json(f"snapshot save {file} --recipient {recipient}")
    assert b"plaintext" not in file.read_bytes()
    assert "--identity" in ctl.run(f"snapshot inspect {file}", Exit.USAGE).stderr
    assert ctl.json(f"snapshot inspect {file} --identity {key}")["hash"] == summary["hash"]


def test_every_recipients_file_is_used(ctl: Ctl, tmp_path: Path) -> None:
    pytest.importorskip("pyrage")
    keys = [tmp_path / "first", tmp_path / "second"]
    for key in keys:
        key.with_suffix(".pub").write_text(ctl.lines(f"backup keygen {key}")[0])
    options = " ".join(f"--recipients-file {key}.pub" for key in keys)
    ctl.run(f"snapshot save {tmp_path}/backup {options}")
    for key in keys:
        ctl.run(f"snapshot inspect {tmp_path}/backup --identity {key}")


@pytest.mark.parametrize(
    ("option", "variable", "prunes"),
    [("", "", False), ("--retention 7d", "", True), ("", "7d", True)],
)
def test_single_backup_prunes_only_with_a_retention(
    ctl: Ctl,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    option: str,
    variable: str,
    prunes: bool,
) -> None:
    periods = []

    def record(_timeline: object, period: object) -> list[object]:
        periods.append(period)
        return []

    monkeypatch.setattr("dkv_services.backup.agent.agent.expired_objects", record)
    monkeypatch.setenv("DKV_BACKUP_RETENTION", variable)
    result = ctl.run(f"backup run {tmp_path} --once --create {option}")
    assert (bool(periods), "prunes nothing" not in result.stderr) == (prunes, prunes)


def test_forgotten_recipient_does_not_turn_encryption_off(ctl: Ctl, tmp_path: Path) -> None:
    command = "backup run --once"
    pytest.importorskip("pyrage")
    [recipient] = ctl.lines(f"backup keygen {tmp_path}/key")
    ctl.run(f"{command} {tmp_path} --recipient {recipient}")
    assert "contains encrypted backups" in ctl.run(f"{command} {tmp_path}", Exit.USAGE).stderr
    assert not list(tmp_path.rglob("*.dkv"))
    ctl.run(f"{command} {tmp_path} --no-encryption")
    assert list(tmp_path.rglob("*.dkv"))


def test_df_shows_what_the_quota_charges_for_small_keys(ctl: Ctl) -> None:
    ctl.run("put tiny/k v")
    assert "519 bytes" in ctl.run("df tiny/ -o table").stdout


@pytest.mark.parametrize(("used", "is_rejected"), [(100, True), (99, False)])
def test_df_reports_rejected_writes_only_at_the_quota(
    ctl: Ctl, monkeypatch: pytest.MonkeyPatch, used: int, is_rejected: bool
) -> None:
    state = StateMachineStatus(quota_reached=True, live_bytes=used, quota_bytes=100)
    monkeypatch.setattr(Client, "status", lambda _: NodeStatus(state_machine=state))
    assert ("rejected" in ctl.run("df").stderr) == is_rejected


def test_df_names_keys_without_prefix_and_start_of_history(ctl: Ctl) -> None:
    ctl.run("put k v")
    result = ctl.run("df -o table")
    assert "(no prefix)" in result.stdout
    assert "history starts at revision 0" in result.stderr
    assert "(all keys)" in ctl.run("df --depth=0 -o table").stdout


@pytest.mark.parametrize(
    ("line", "code", "message"),
    [
        (
            "bench put --outstanding 1 --value-size 2000000",
            Exit.USAGE,
            "a value of 2000000 bytes is too large; the node's limit is 1572864 bytes",
        ),
        ("tail --node n9", Exit.NOT_FOUND, "cannot find a client address for node n9"),
    ],
)
def test_impossible_request_is_explained(ctl: Ctl, line: str, code: Exit, message: str) -> None:
    assert message in ctl.run(line, code).stderr


def test_lock_timeout_is_explained(ctl: Ctl, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dkv_services.supervisor.with_lock.receive_signals", lambda *_: None)
    with ctl.kv.lock("job", ttl=600):
        error = ctl.run("lock job --timeout 0", Exit.FAILED).stderr
    assert 'could not acquire lock "job" within 0s' in error


def test_snapshot_inspect_confirms_the_checksum(ctl: Ctl, tmp_path: Path) -> None:
    (tmp_path / "backup").write_bytes(BACKUP)
    assert ctl.lines(f"snapshot inspect {tmp_path}/backup")[-1] == "Checksum OK"


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (Unavailable(Code.DISK_LOW, "disk is full"), Exit.FAILED),
        (Uncertain(Code.TIMEOUT, "timed out", "unknown"), Exit.OUTCOME_UNKNOWN),
    ],
)
def test_partial_delete_says_how_far_it_came(ctl: Ctl, error: Exception, code: Exit) -> None:
    with (
        patch.object(Client, "_try_call", return_value=Response((5, True), store_revision=1)),
        patch.object(Client, "_call_batch", return_value=[error] * 4),
    ):
        message = ctl.run("delete a --prefix --yes", code).stderr
    count = "at least 5" if isinstance(error, Uncertain) else "5"
    assert f"failed after deleting {count} of the keys" in message


@pytest.mark.parametrize(
    ("first", "progress"),
    [
        (KeyboardInterrupt, "some keys may have been deleted"),
        (Response((1_000, True), store_revision=1), "deleted at least 1,000 of the keys"),
    ],
)
def test_interrupted_delete_says_how_far_it_came(ctl: Ctl, first: object, progress: str) -> None:
    with (
        patch.object(Client, "_try_call", side_effect=[first]),
        patch.object(Client, "_call_batch", side_effect=KeyboardInterrupt),
    ):
        message = ctl.run("delete a --prefix --yes", Exit.INTERRUPTED).stderr
    assert f"interrupted; {progress}" in message


@pytest.mark.parametrize("line", ["user add app --role reader", "role assign reader app"])
def test_failure_after_creating_a_user_is_a_partial_success(ctl: Ctl, line: str) -> None:
    error = Unavailable(Code.NO_LEADER, "no leader")
    with patch.object(type(ctl.kv.access), "assign", side_effect=error):
        assert "failed after creating user app" in ctl.run(f"access {line}", Exit.FAILED).stderr


def test_compaction_needs_to_be_told_how_much(ctl: Ctl) -> None:
    first = ctl.kv.put("k", "1").mod_revision
    ctl.kv.put("k", "2")
    assert "--keep 0 discards all history" in ctl.run("compact", Exit.USAGE).stderr
    assert ctl.kv.get("k", revision=first).text == "1"
    assert ctl.json("compact --keep 0") == {"compact_revision": first + 1}
