"""`dkvctl apply` deploys exactly its source, and refuses one that could lose keys."""

import gzip
import json
import os
import re
import time
from base64 import b64encode
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from unittest.mock import patch

import click
import pytest
from msgspec.structs import replace

from dkv._errors import Code, request_error
from dkv._schedule_record import Record, encode_record
from dkv.client import Client
from dkv.testing import MemoryCluster
from dkv_cli.ctl import plan_output
from dkv_cli.ctl.commands import apply as command
from dkv_cli.exit_codes import Exit
from dkv_services.admin.import_export import apply_source, json_parsing, json_source
from tests.support.client.memory_ctl import Ctl

APPLY = "apply src --prefix p/"
APPLY_JSON = "apply file --prefix p/ --yes"
BEFORE = {b"p/changed": b"old-secret", b"p/gone": b"old-secret", b"p/same": b"v", b"p2": b"v"}
AFTER = {b"p/changed": b"new-secret", b"p/d/new": b"new-secret", b"p/same": b"v", b"p2": b"v"}
PRIVATE_KEY = "-----BEGIN PRIVATE KEY-----\nAAAA\n"
DUE = datetime(2020, 1, 1, tzinfo=UTC)
RECORD = encode_record(Record("every 60s", DUE, DUE)).decode()


@pytest.fixture
def ctl(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Ctl]:
    """A cluster with the keys of BEFORE at revision 5, and a directory that would give AFTER."""
    monkeypatch.chdir(tmp_path)
    _write({"src/changed": "new-secret", "src/d/new": "new-secret", "src/same": "v"})
    with MemoryCluster() as cluster:
        ctl = Ctl(cluster)
        for key, value in BEFORE.items():
            ctl.kv.put(key, value)
        yield ctl


def _write(files: dict[str, str]) -> None:
    for name, content in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_bytes(content.encode())


def _write_lines(*entries: tuple[Any, ...]) -> None:
    objects = (dict(zip(("key", "value", "lease"), entry, strict=False)) for entry in entries)
    _write({"file": "\n".join(map(json.dumps, objects))})


def _refusal(ctl: Ctl, line: str) -> str:
    before = ctl.keys()
    error = ctl.run(line, Exit.USAGE).stderr
    assert ctl.keys() == before
    return error


# Planning and writing


def test_review_deploy_and_check(ctl: Ctl) -> None:
    plan = ctl.lines(f"{APPLY} --dry-run")
    assert [line[:11].strip() for line in plan[:3]] == ["~ p/changed", "+ p/d/new", "- p/gone"]
    assert plan[3:] == ["would change 3 keys; compared with revision 5"]
    assert "differs from the source in 3" in ctl.run(f"{APPLY} --check --yes", Exit.FAILED).stderr
    assert ctl.keys() == BEFORE
    ctl.kv.put("p2", "v")
    *changes, summary = ctl.lines(f"{APPLY} --if-revision 5 --yes")
    assert len(changes) == 3
    cluster = f"--insecure --endpoint {ctl.cluster.endpoint}"
    undo = f"dkvctl revert --prefix p/ 6 --author insecure {cluster}"
    assert summary == f"changed 3 keys in revision 7; to undo this, run `{undo}`"
    assert ctl.keys() == AFTER
    for option in ("", "--check"):
        assert ctl.lines(f"{APPLY} {option}") == ["nothing to change; compared with revision 7"]


def test_change_since_the_review_fails(ctl: Ctl) -> None:
    ctl.kv.put("p/same", "v")
    ctl.run(f"{APPLY} --if-revision 5 --yes", Exit.FAILED)
    assert ctl.keys() == BEFORE


def test_plan_names_the_last_change_of_each_key(
    ctl: Ctl, capsys: pytest.CaptureFixture[str]
) -> None:
    plan = ctl.kv.plan_apply("p/", {"p/changed": "", "p/\x1b": "", "p/new": "", "p/same": "v"})
    last = {"author": "al\x1b", "timestamp_ms": int(time.time() - 7_300) * 1_000}
    changes = [each if each.key == b"p/new" else each._replace(**last) for each in plan.changes]
    plan_output.print_plan(replace(plan, changes=changes), with_values=False)
    assert capsys.readouterr().out.splitlines() == [
        "+ p/\\x1b       deleted by al\\x1b, 2h ago",
        "~ p/changed    last changed by al\\x1b, 2h ago",
        "- p/gone       last changed by al\\x1b, 2h ago",
        "+ p/new",
    ]


def test_only_creations_need_no_confirmation(ctl: Ctl) -> None:
    assert "add --yes to overwrite 1 key and delete 1 key" in _refusal(ctl, APPLY)
    assert "- p/gone" in _refusal(ctl, f"{APPLY} -o json")
    ctl.run("apply src --prefix q/")
    assert ctl.keys()[b"q/d/new"] == b"new-secret"


def test_key_that_appears_during_the_question_is_kept(ctl: Ctl) -> None:
    with patch.object(command, "confirm", lambda *_args: ctl.kv.put("p/late", "v")):
        ctl.run(APPLY, Exit.FAILED)
    assert ctl.keys() == BEFORE | {b"p/late": b"v"}


def test_interrupt_says_whether_anything_was_written(ctl: Ctl) -> None:
    for target, name, error, message, keys in (
        (Client, "plan_apply", KeyboardInterrupt, "nothing was changed", BEFORE),
        (command, "confirm", click.Abort, "nothing was changed", BEFORE),
        (Client, "apply_plan", KeyboardInterrupt, "either all the changes", BEFORE),
        (command, "print_result", KeyboardInterrupt, "changed 3 keys in revision 6", AFTER),
    ):
        with patch.object(command, "confirm"), patch.object(target, name, side_effect=error):
            assert f"interrupted; {message}" in ctl.run(APPLY, Exit.INTERRUPTED).stderr
        assert ctl.keys() == keys


def test_closed_output_is_not_taken_for_success(ctl: Ctl) -> None:
    with (
        patch.object(command, "print_plan", side_effect=BrokenPipeError),
        patch.object(command, "print_result", side_effect=BrokenPipeError),
    ):
        ctl.run(f"{APPLY} --check", Exit.FAILED)
        ctl.run(f"{APPLY} --yes")
    assert ctl.keys() == AFTER


def test_failure_to_print_the_result_does_not_hide_the_write(ctl: Ctl) -> None:
    with patch.object(command, "print_result", side_effect=OSError(28, "No space")):
        assert "changed 3 keys" in ctl.run(f"{APPLY} --yes", Exit.FAILED).stderr


@pytest.mark.parametrize(
    ("option", "access"), [("--check", "--read"), ("--dry-run", "--read"), ("", "--write")]
)
def test_denial_advises_the_access_that_is_needed(ctl: Ctl, option: str, access: str) -> None:
    denial = request_error(Code.DENIED, "run `dkvctl access grant ci --read p/`", "no")
    with patch.object(Client, "plan_apply", side_effect=denial):
        assert f" {access} p/" in ctl.run(f"{APPLY} {option}", Exit.DENIED).stderr


# Output


@pytest.mark.parametrize("output", ["table", "json", "jsonl", "raw"])
def test_values_are_shown_only_on_request(ctl: Ctl, output: str) -> None:
    assert "new-secret" in ctl.run(f"{APPLY} -o {output} --dry-run --values").stdout
    for option, code in (("--check", Exit.FAILED), ("", Exit.USAGE), ("--yes", Exit.OK)):
        text = ctl.run(f"{APPLY} -o {output} {option}", code).output
        assert "p/changed" in text
        assert "secret" not in text


def test_json_has_the_revisions(ctl: Ctl) -> None:
    fields = ("changed", "compared_revision", "store_revision", "undo_revision")
    for option, expected in (("--dry-run", [0, 5, 5, None]), ("--yes", [3, 5, 6, 5])):
        result = ctl.json(f"{APPLY} {option}")
        assert [result[field] for field in fields] == expected
        assert [(each["action"], each["mod_revision"]) for each in result["changes"]] == [
            ("update", 2),
            ("create", None),
            ("delete", 3),
        ]


@pytest.mark.parametrize(
    ("old", "new", "lines"),
    [
        (b"1", "2", ["-1", "+2"]),
        (b"a\nb\n", "a\n\x1b\r\n", ["@@ -1,2 +1,2 @@", " a", "-b", "+\\x1b\\r"]),
        (b"1", "1\n", ["-1", "(no line break at the end)", "+1"]),
        (b"\xff", "ab", ["(binary: 1 byte -> 2 bytes)"]),
        (b"\n" * 6_000, "a", ["(too large to show: 5.9 KiB -> 1 byte)"]),
        (PRIVATE_KEY.encode(), "a", ["(private key, not shown: 33 bytes -> 1 byte)"]),
    ],
    ids=["word", "lines", "line break", "binary", "large", "private key"],
)
def test_values_are_compared_by_line(ctl: Ctl, old: bytes, new: str, lines: list[str]) -> None:
    ctl.kv.put("q/k", old)
    _write({"q/k": new})
    assert ctl.lines("apply q --prefix q/ --dry-run --values")[1:-1] == [f"    {x}" for x in lines]


# Directories


def test_hidden_and_excluded_paths_are_left_alone_on_both_sides(ctl: Ctl) -> None:
    kept = {b"p/.env": b"v", b"p/README.md": b"v", b"p/docs/a": b"v"}
    for key, value in kept.items():
        ctl.kv.put(key, value)
    names = (".gitignore", "e/.gitkeep", ".env", "README.md", "docs/b")
    _write({f"src/{name}": PRIVATE_KEY for name in names})
    result = ctl.run(f"{APPLY} --yes --exclude '*.md' --exclude docs/")
    assert result.stderr.splitlines() == ["left alone 1 hidden name (.env) of the source"]
    assert ctl.keys() == AFTER | kept


@pytest.mark.parametrize("pattern", ["src/own", "./src/own/", "'src/own/*'", "{cwd}/src/own"])
def test_exclusion_may_start_with_the_path_of_the_source(ctl: Ctl, pattern: str) -> None:
    ctl.kv.put("p/own/kept", "v")
    _write({"src/own/password": "v"})
    ctl.run(f"{APPLY} --yes --exclude {pattern.format(cwd=Path.cwd())}")
    assert ctl.keys() == AFTER | {b"p/own/kept": b"v"}


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        (PRIVATE_KEY, "add --private-keys"),
        ("version https://git-lfs.github.com/spec/v1\noid sha256:0\n", "git lfs pull"),
        ("\0GITCRYPT\0abc", "git-crypt unlock"),
        ("/annex/objects/SHA256E-s1--0\n", "git annex get"),
        ('{"dkv_export": 1, "revision": 2}\n', "is an export or a snapshot"),
        ("\ufeff" + "\0".join('{\r\n  "dkv_export": 1'), "is an export or a snapshot"),
        ("dkv-backup 6\n", "is an export or a snapshot"),
        (RECORD, "record of a schedule"),
        ("v" * 1_600_000, "value is too large"),
    ],
    ids=["key", "LFS", "crypt", "annex", "export", "saved export", "snapshot", "record", "large"],
)
def test_unusable_file_is_refused_unless_excluded(ctl: Ctl, content: str, reason: str) -> None:
    _write({"src/d/bad": content})
    assert reason in _refusal(ctl, f"{APPLY} --yes --ignored")
    assert reason in ctl.run("import src --prefix p/", Exit.FAILED).stderr
    for line in ("import src --prefix p/", f"{APPLY} --yes"):
        assert "bad:" not in ctl.run(f"{line} --exclude d/bad").output
    assert ctl.keys() == AFTER


def test_compressed_export_is_told_from_other_compressed_files(ctl: Ctl) -> None:
    Path("src/a.gz").write_bytes(gzip.compress(b'{"dkv_export": 1, "revision": 2}\n'))
    Path("src/b.gz").write_bytes(gzip.compress(b"{}"))
    Path("src/c.gz").write_bytes(b"\x1f\x8b damaged")
    assert "a.gz: is an export" in _refusal(ctl, f"{APPLY} --yes")
    ctl.run(f"{APPLY} --yes --exclude a.gz")


@pytest.mark.parametrize("options", ["", "--dry-run"])
def test_import_does_not_overwrite_the_record_of_a_schedule(ctl: Ctl, options: str) -> None:
    ctl.kv.put("s/record", json.dumps(json.loads(RECORD), separators=(",", ":")))
    ctl.kv.put("s/setting", '{"schedule":"daily"}')
    record = ctl.keys()[b"s/record"]
    _write_lines(("s/new", "1"), ("s/record", "2"), ("s/setting", "3"))
    result = ctl.run(f"import file {options}", Exit.FAILED)
    assert "s/record: key is the record of a schedule" in result.stderr
    assert " 2 keys" in result.output
    assert ctl.keys()[b"s/record"] == record


def test_encrypted_snapshot_is_told_from_other_encrypted_files(ctl: Ctl) -> None:
    _write(dict.fromkeys(["src/password.age", "src/backup.dkv.age"], "age-encryption.org/v1\n"))
    assert "backup.dkv.age: is an export or a snapshot" in _refusal(ctl, f"{APPLY} --yes")
    ctl.run(f"{APPLY} --yes --exclude backup.dkv.age")


@pytest.mark.posix("needs symbolic links and file modes")
def test_bad_links_and_unreadable_directories_are_refused(
    ctl: Ctl, enforced_permissions: None
) -> None:
    _write({"src/.env": "v"})
    Path("src/bad-directory").mkdir(mode=0)
    for number, target in enumerate((".env", "..", "missing", "/", "bad-4", ".")):
        os.symlink(target, f"src/bad-{number}")
    error = _refusal(ctl, f"{APPLY} --yes")
    assert "7 items cannot be deployed" in error
    assert "bad-0: symlink points to a hidden path\n" in error
    assert "and 2 more" in error
    assert "cannot read directory" in _refusal(ctl, f"{APPLY} --yes --exclude 'bad-?'")
    ctl.run(f"{APPLY} --yes --exclude 'bad-*'")
    assert ctl.keys() == AFTER


def test_missing_submodule_is_refused_but_an_empty_directory_is_not(ctl: Ctl) -> None:
    Path("src/d/shared").mkdir()
    ctl.run(f"{APPLY} --dry-run")
    _write({".gitmodules": '[submodule "s"]\r\n\tpath = src/d/shared\r\n\turl = ../s\r\n'})
    assert "submodule is not checked out" in _refusal(ctl, f"{APPLY} --yes")
    ctl.run(f"{APPLY} --dry-run --exclude shared")
    _write({"src/d/shared/file": "v"})
    ctl.run(f"{APPLY} --dry-run")


def test_source_without_keys_is_refused(ctl: Ctl) -> None:
    _write({"empty/.gitkeep": "", "file": '[{"key": "p/", "flags": 0, "value": null}]'})
    ctl.run("export export --prefix none/")
    for source in ("empty", "file", "export", "src --exclude '*'"):
        assert "no keys to deploy" in _refusal(ctl, f"apply {source} --prefix p/ --yes")
    assert "does not exist" in _refusal(ctl, "apply missing --prefix p/ --yes")


def test_prefixes_must_end_in_a_slash(ctl: Ctl) -> None:
    for options in ("--prefix p", "--prefix ''", "--prefix p/ --replace-prefix d"):
        assert "must end in a slash" in _refusal(ctl, f"apply src {options} --yes")


def test_private_keys_need_their_option_in_any_source(ctl: Ctl) -> None:
    _write({"src/tls": PRIVATE_KEY})
    _write_lines(("p/tls", PRIVATE_KEY))
    for line in (f"{APPLY} --yes", APPLY_JSON):
        assert "tls: holds a private key" in _refusal(ctl, line)
        ctl.run(f"{line} --private-keys")
        assert ctl.keys()[b"p/tls"] == PRIVATE_KEY.encode()


# JSON


def test_keys_of_json_are_taken_as_they_are(ctl: Ctl) -> None:
    _write_lines(("q/a", "1"), ("q/a", "1"))
    assert "--replace-prefix OLD" in _refusal(ctl, APPLY_JSON)
    for old, key in (("q/", b"p/a"), ("''", b"p/q/a")):
        ctl.run(f"{APPLY_JSON} --replace-prefix {old}")
        assert ctl.keys() == {key: b"1", b"p2": b"v"}
    _write_lines(("p/b", b64encode(b"2").decode()))
    ctl.run(f"{APPLY_JSON} --base64 values")
    assert ctl.keys() == {b"p/b": b"2", b"p2": b"v"}


@pytest.mark.ci
def test_incomplete_json_is_refused(ctl: Ctl) -> None:
    ctl.run("export whole --prefix p/")
    ctl.run("export part --prefix p/s --raw-prefix")
    export = Path("whole").read_text()
    etcd_key = {"key": "cC9h", "create_revision": 2, "mod_revision": 2}
    for text, message in (
        ("".join(export.splitlines(keepends=True)[:-1]), "truncated"),
        (Path("part").read_text(), 'covers only "p/s"'),
        (ctl.run("list p/ --limit 1 -o json").stdout, "incomplete"),
        (ctl.run("list p/ --keys-only -o jsonl").stdout, '"value" field is missing'),
        (json.dumps({"kvs": [etcd_key | {"value": "MQ=="}], "more": True}), "incomplete"),
        (json.dumps({"kvs": [etcd_key]}), "has no values"),
        ('{"key": "p/a", "value": "1"}\n{"key": "p/b", "val', "not valid JSON"),
        ('{"key": "p/a", "value": "1"}\n{"key": "p/a", "value": "2"}', "appears twice"),
    ):
        _write({"file": text})
        assert message in _refusal(ctl, APPLY_JSON)
    ctl.run("apply whole --prefix p/ --check")
    ctl.run("apply whole --prefix q/ --replace-prefix p/")


def test_json_entries_are_left_alone_with_a_note(ctl: Ctl) -> None:
    leased = [("p/gone", "1", "7f"), ("p/up", "1", "7f")]
    _write_lines(("p/same", "v"), ("p/.h", None), ("p/x", 7), ("p/job", RECORD), *leased)
    assert ctl.run(f"{APPLY_JSON} --exclude x").stderr.splitlines() == [
        "left alone 1 hidden name (p/.h) of the source",
        "left alone 2 leased keys (p/gone, p/up) of the source",
        "left alone 1 schedule record (p/job) of the source",
    ]
    assert ctl.keys().keys() == {b"p/gone", b"p/same", b"p2"}


@pytest.mark.parametrize(
    ("entry", "message"),
    [
        (("p/N", "v"), "more than 3 keys"),
        (("p/N", "v" * 1_000), r"more than \d+ MiB"),
        (("p/N", "v", "7f"), r"more than \d+ MiB"),
        (("outside/N", "v"), "at least 4 items"),
    ],
    ids=["keys", "bytes", "leased", "problems"],
)
def test_reading_stops_at_a_limit(
    ctl: Ctl, monkeypatch: pytest.MonkeyPatch, entry: tuple[str, ...], message: str
) -> None:
    monkeypatch.setattr(apply_source, "MAX_APPLY_KEYS", 3)
    monkeypatch.setattr(apply_source, "MAX_SOURCE_BYTES", 2_000)
    _write_lines(*((f"{entry[0]}{number}", *entry[1:]) for number in range(20)))
    with open("file", "ab") as file:
        file.write(b"\n\xff is not text, so reading this line would be another error")
    assert re.search(message, _refusal(ctl, APPLY_JSON))


@pytest.mark.parametrize("indent", [None, 1])
def test_large_array_is_not_decoded_beyond_the_limit(
    ctl: Ctl, monkeypatch: pytest.MonkeyPatch, indent: int | None
) -> None:
    monkeypatch.setattr(apply_source, "MAX_APPLY_KEYS", 3)
    monkeypatch.setattr(json_parsing, "_MIN_LAZY_CHARS", 0)
    objects = [{"key": f"p/{number}", "flags": 0, "value": "eA=="} for number in range(20)]
    _write({"file": json.dumps(objects, indent=indent)})
    with patch.object(json_source, "find_origin", wraps=json_source.find_origin) as read_object:
        assert "more than 3 keys" in _refusal(ctl, APPLY_JSON)
    assert read_object.call_count == 4


def test_advised_undo_keeps_the_jobs_and_changes_of_others(ctl: Ctl) -> None:
    command = ctl.json(f"{APPLY} --yes")["undo_command"]
    ctl.cluster.client(name="app").put("p/q/.jobs/1", "job")
    ctl.run(command.removeprefix("dkvctl ") + " --yes")
    assert ctl.keys() == BEFORE | {b"p/q/.jobs/1": b"job"}


def test_changes_beyond_one_request_are_listed_and_count_as_drift(ctl: Ctl) -> None:
    for name in "xyz":
        (Path(APPLY.split()[1]) / name).write_bytes(b"v" * 800_000)
    for option, code in (
        ("--check", Exit.FAILED),
        ("--dry-run", Exit.USAGE),
        ("--yes", Exit.USAGE),
    ):
        assert "+ p/x" in ctl.lines(f"{APPLY} {option}", code)
    assert ctl.keys() == BEFORE
