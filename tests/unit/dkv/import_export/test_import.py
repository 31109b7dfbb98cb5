"""`dkvctl import`: which files and lines are taken, and how the puts are made."""

import asyncio
import io
import json
import os
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import pytest

from dkv.errors import Code, RequestError, request_error
from dkv.import_export.directory_source import read_directory
from dkv.import_export.export_format import (
    ExportProblem,
    KeyValue,
    SizeLimits,
    SkippedItem,
    read_lines,
)
from dkv.import_export.importer import MAX_CONCURRENT_PUTS, Importer
from dkv_cli.progress import ProgressBar

LIMITS = SizeLimits(key_bytes=20, value_bytes=10)


def _walk(directory: Path, prefix: bytes = b"") -> dict[Any, Any]:
    """Key → value of the files that are taken, name → reason of the others."""
    return dict(found for found in read_directory(directory, prefix, LIMITS))


# -- a folder ------------------------------------------------------------------------------------
def test_paths_below_the_folder_become_keys(tmp_path: Path) -> None:
    (tmp_path / "a" / "b").mkdir(parents=True)
    (tmp_path / "a" / "b" / "c").write_bytes(b"\xff\0")
    (tmp_path / ".hidden").write_bytes(b"")
    assert _walk(tmp_path, b"p/") == {b"p/a/b/c": b"\xff\0", b"p/.hidden": b""}


def test_a_file_name_that_is_not_text_is_a_valid_key(tmp_path: Path) -> None:
    Path(os.fsdecode(os.fsencode(tmp_path) + b"/\xff")).write_bytes(b"v")
    assert _walk(tmp_path) == {b"\xff": b"v"}


def test_links_are_followed_within_the_folder_and_not_out_of_it(tmp_path: Path) -> None:
    (tmp_path / "secret").write_bytes(b"s")
    directory = tmp_path / "in"
    directory.mkdir()
    (directory / "file").write_bytes(b"v")
    (directory / "same").symlink_to("file")
    (directory / "out").symlink_to("../secret")
    (directory / "all").symlink_to(tmp_path)
    (directory / "sibling").symlink_to(tmp_path / "in2")
    found = _walk(directory)
    assert {k: v for k, v in found.items() if isinstance(k, bytes)} == {
        b"file": b"v",
        b"same": b"v",
    }
    leads_out = "a link that leads out of the folder"
    assert found["out"] == found["all"] == found["sibling"] == leads_out


def test_a_link_to_the_folder_itself_is_named_and_ends(tmp_path: Path) -> None:
    (tmp_path / "again").symlink_to(tmp_path)
    (tmp_path / "loop").symlink_to("loop")
    (tmp_path / "nowhere").symlink_to("missing")
    assert set(_walk(tmp_path)) == {"again", "loop", "nowhere"}


def test_a_pipe_is_not_waited_for(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    assert _walk(tmp_path) == {"pipe": "not a regular file"}


def test_a_file_over_a_limit_is_named_and_the_rest_is_imported(tmp_path: Path) -> None:
    (tmp_path / "a-value").write_bytes(b"v" * 11)
    (tmp_path / ("k" * 21)).write_bytes(b"v")
    (tmp_path / "z").write_bytes(b"v" * 10)
    assert _walk(tmp_path) == {
        "a-value": "it has 11 bytes, and the limit for a value is 10",
        "k" * 21: "its key has 21 bytes, and the limit is 20",
        b"z": b"v" * 10,
    }


def test_a_hostile_file_name_is_printed_escaped(tmp_path: Path) -> None:
    (tmp_path / "\x1b[2J").write_bytes(b"v" * 11)
    assert list(_walk(tmp_path)) == ["\\x1b[2J"]


# -- JSON lines ----------------------------------------------------------------------------------
def _lines(*lines: bytes, prefix: bytes = b"") -> list[KeyValue | SkippedItem | ExportProblem]:
    return list(read_lines(io.BytesIO(b"\n".join(lines)), prefix, LIMITS))


def test_lines_have_the_format_that_list_prints() -> None:
    text = b'{"key": "a", "revision": 7, "value": "x"}'
    assert _lines(text, b"", b'{"key": {"base64": "/w=="}, "value": ""}', prefix=b"p/") == [
        KeyValue(b"p/a", b"x"),
        KeyValue(b"p/\xff", b""),
    ]


@pytest.mark.parametrize(
    "line",
    [
        b"nonsense",
        b"[1]",
        b'{"key": "a"}',
        b'{"key": 1, "value": "x"}',
        b'{"key": "a", "value": null}',
        b'{"key": "", "value": "x"}',
        b'{"key": "a", "value": {"base64": "?"}}',
        b'{"key": "' + b"k" * 21 + b'", "value": "x"}',
        b'{"key": "a", "value": "' + b"v" * 11 + b'"}',
        b"[" * 500,
        b"\xff",
        b'{"key": "a", "value": "' + b"v" * 5_000 + b'"}',
    ],
)
def test_a_bad_line_is_named_and_the_next_one_is_imported(line: bytes) -> None:
    bad, good = _lines(line, b'{"key": "a", "value": "x"}')
    assert isinstance(bad, SkippedItem)
    assert bad.name == "line 1"
    assert good == KeyValue(b"a", b"x")


# -- the puts ------------------------------------------------------------------------------------
class FakeCluster:
    """A cluster as far as an import sees it. `refuse` returns the error of a put, or None."""

    def __init__(self, refuse: Callable[[bytes], RequestError | None] = lambda _key: None) -> None:
        self.kept: dict[bytes, bytes] = {}
        self.asked = 0
        self.most = self._now = 0
        self._refuse = refuse

    async def put(self, key: bytes, value: bytes, expected: int) -> None:
        self.asked += 1
        self._now += 1
        self.most = max(self.most, self._now)
        for _ in range(100 - self.asked % 100):  # later puts overtake earlier ones
            await asyncio.sleep(0)
        self._now -= 1
        if error := self._refuse(key):
            raise error
        self.kept[key] = value


def _put(cluster: FakeCluster, source: Iterable[KeyValue | SkippedItem]) -> Importer:
    importer = Importer(ProgressBar())
    asyncio.run(importer.put_all(cluster, source))  # type: ignore[arg-type]
    return importer


def _pairs(count: int) -> list[KeyValue]:
    return [KeyValue(b"%d" % i, b"v") for i in range(count)]


def test_many_puts_are_under_way_but_never_more_than_the_limit() -> None:
    cluster = FakeCluster()
    importer = _put(cluster, _pairs(1_000))
    assert (importer.put_count, len(cluster.kept), importer.in_flight) == (1_000, 1_000, {})
    assert MAX_CONCURRENT_PUTS // 4 < cluster.most <= MAX_CONCURRENT_PUTS


def test_the_last_of_several_values_of_a_key_stays() -> None:
    cluster = FakeCluster()
    _put(cluster, [KeyValue(b"k", b"%d" % i) for i in range(200)])
    assert cluster.kept == {b"k": b"199"}


def test_an_invalid_put_is_skipped_and_the_others_go_on() -> None:
    refused = request_error(Code.TOO_LARGE, "too large", "no")
    cluster = FakeCluster(lambda key: refused if key == b"3" else None)
    importer = _put(cluster, [*_pairs(100), SkippedItem("x", "y")])
    assert (importer.put_count, importer.skipped_count, importer.error) == (99, 2, None)


def test_without_a_leader_the_import_ends_and_does_not_try_every_put() -> None:
    refused = request_error(Code.NO_LEADER, "no leader", "no")
    cluster = FakeCluster(lambda key: refused if int(key) >= 100 else None)
    importer = _put(cluster, _pairs(1_000))
    assert importer.error is refused
    assert cluster.asked <= 100 + MAX_CONCURRENT_PUTS
    assert importer.uncertain_keys == []


def test_keys_of_unknown_outcome_are_remembered() -> None:
    refused = request_error(Code.TIMEOUT, "no answer", "unknown")
    importer = _put(FakeCluster(lambda key: refused if key == b"5" else None), _pairs(10))
    assert importer.uncertain_keys == [b"5"]


def test_the_output_of_list_can_be_imported() -> None:
    line = json.dumps({"key": "a", "value": {"base64": "AP8="}, "version": 1}).encode()
    assert _lines(line) == [KeyValue(b"a", b"\0\xff")]
