"""Importing keys: reading directories and JSON lines, and issuing concurrent puts."""

import asyncio
import io
import json
import os
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import pytest

from dkv.admin.import_export.directory_source import read_directory
from dkv.admin.import_export.export_format import (
    ExportProblem,
    KeyValue,
    SizeLimits,
    SkippedItem,
    read_lines,
)
from dkv.admin.import_export.importer import MAX_CONCURRENT_PUTS, Importer
from dkv.errors import Code, RequestError, request_error
from dkv_cli.progress import ProgressBar
from tests.support.platforms import linux_only

LIMITS = SizeLimits(key_bytes=20, value_bytes=10)


def _walk(directory: Path, prefix: bytes = b"") -> dict[Any, Any]:
    """Map each imported key (bytes) to its value, and each skipped name (str) to the reason."""
    return dict(read_directory(directory, prefix, LIMITS))


# Directories


def test_relative_paths_become_keys(tmp_path: Path) -> None:
    (tmp_path / "a" / "b").mkdir(parents=True)
    (tmp_path / "a" / "b" / "c").write_bytes(b"\xff\0")
    (tmp_path / ".hidden").write_bytes(b"")
    assert _walk(tmp_path, b"p/") == {b"p/a/b/c": b"\xff\0", b"p/.hidden": b""}


@linux_only("file names that are not UTF-8")
@pytest.mark.posix("needs arbitrary file names")
def test_file_name_that_is_not_text_is_a_valid_key(tmp_path: Path) -> None:
    Path(os.fsdecode(os.fsencode(tmp_path) + b"/\xff")).write_bytes(b"v")
    assert _walk(tmp_path) == {b"\xff": b"v"}


@pytest.mark.posix("needs symbolic links")
def test_symlinks_are_followed_only_within_the_directory(tmp_path: Path) -> None:
    (tmp_path / "secret").write_bytes(b"s")
    directory = tmp_path / "in"
    directory.mkdir()
    (directory / "file").write_bytes(b"v")
    (directory / "same").symlink_to("file")
    (directory / "out").symlink_to("../secret")
    (directory / "all").symlink_to(tmp_path)
    (directory / "sibling").symlink_to(tmp_path / "in2")
    results = _walk(directory)
    assert {k: v for k, v in results.items() if isinstance(k, bytes)} == {
        b"file": b"v",
        b"same": b"v",
    }
    reason = "symlink points outside the directory being imported"
    assert results["out"] == results["all"] == results["sibling"] == reason


@pytest.mark.posix("needs symbolic links")
def test_cyclic_and_dangling_symlinks_are_skipped(tmp_path: Path) -> None:
    (tmp_path / "again").symlink_to(tmp_path)
    (tmp_path / "loop").symlink_to("loop")
    (tmp_path / "nowhere").symlink_to("missing")
    assert set(_walk(tmp_path)) == {"again", "loop", "nowhere"}


@pytest.mark.posix("needs mkfifo")
def test_fifo_is_skipped_without_blocking(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    assert _walk(tmp_path) == {"pipe": "not a regular file"}


def test_oversized_files_are_skipped(tmp_path: Path) -> None:
    (tmp_path / "a-value").write_bytes(b"v" * 11)
    (tmp_path / ("k" * 21)).write_bytes(b"v")
    (tmp_path / "z").write_bytes(b"v" * 10)
    assert _walk(tmp_path) == {
        "a-value": "value is too large (11 bytes; the limit is 10)",
        "k" * 21: "key is too large (21 bytes; the limit is 20)",
        b"z": b"v" * 10,
    }


@pytest.mark.posix("needs arbitrary file names")
def test_hostile_file_name_is_printed_escaped(tmp_path: Path) -> None:
    (tmp_path / "\x1b[2J").write_bytes(b"v" * 11)
    assert list(_walk(tmp_path)) == ["\\x1b[2J"]


# JSON lines


def _parse_lines(
    *lines: bytes, prefix: bytes = b""
) -> list[KeyValue | SkippedItem | ExportProblem]:
    return list(read_lines(io.BytesIO(b"\n".join(lines)), prefix, LIMITS))


def test_lines_have_the_format_that_list_prints() -> None:
    text = b'{"key": "a", "revision": 7, "value": "x"}'
    assert _parse_lines(text, b"", b'{"key": {"base64": "/w=="}, "value": ""}', prefix=b"p/") == [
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
def test_invalid_line_is_skipped(line: bytes) -> None:
    bad, good = _parse_lines(line, b'{"key": "a", "value": "x"}')
    assert isinstance(bad, SkippedItem)
    assert bad.name == "line 1"
    assert good == KeyValue(b"a", b"x")


# Concurrent puts


class FakeClient:
    """A client stub that stores puts, except where `get_error` returns an error for the key."""

    def __init__(
        self, get_error: Callable[[bytes], RequestError | None] = lambda _key: None
    ) -> None:
        self.data: dict[bytes, bytes] = {}
        self.put_count = 0
        self.max_in_flight = 0
        self._in_flight = 0
        self._get_error = get_error

    async def put(self, key: bytes, value: bytes, expected: int) -> None:
        self.put_count += 1
        self._in_flight += 1
        self.max_in_flight = max(self.max_in_flight, self._in_flight)
        for _ in range(100 - self.put_count % 100):  # Let later puts overtake earlier ones.
            await asyncio.sleep(0)
        self._in_flight -= 1
        if error := self._get_error(key):
            raise error
        self.data[key] = value


def _run_import(client: FakeClient, source: Iterable[KeyValue | SkippedItem]) -> Importer:
    importer = Importer(ProgressBar())
    asyncio.run(importer.put_all(client, source))  # type: ignore[arg-type]
    return importer


def _make_pairs(count: int) -> list[KeyValue]:
    return [KeyValue(b"%d" % i, b"v") for i in range(count)]


def test_concurrent_puts_are_limited() -> None:
    client = FakeClient()
    importer = _run_import(client, _make_pairs(1_000))
    assert (importer.put_count, len(client.data), importer.in_flight) == (1_000, 1_000, {})
    assert MAX_CONCURRENT_PUTS // 4 < client.max_in_flight <= MAX_CONCURRENT_PUTS


@pytest.mark.parametrize(("size", "count"), [(600_000, 3), (3_000_000, 1)])
def test_large_values_in_flight_are_limited(size: int, count: int) -> None:
    client = FakeClient()
    _run_import(client, [KeyValue(b"%d" % i, bytes(size)) for i in range(10)])
    assert (len(client.data), client.max_in_flight) == (10, count)


def test_last_value_of_a_duplicate_key_wins() -> None:
    client = FakeClient()
    _run_import(client, [KeyValue(b"k", b"%d" % i) for i in range(200)])
    assert client.data == {b"k": b"199"}


def test_rejected_put_is_skipped() -> None:
    # The last argument states whether the put took effect.
    error = request_error(Code.TOO_LARGE, "too large", "no")
    client = FakeClient(lambda key: error if key == b"3" else None)
    importer = _run_import(client, [*_make_pairs(100), SkippedItem("x", "y")])
    assert (importer.put_count, importer.skipped_count, importer.error) == (99, 2, None)


def test_import_aborts_without_a_leader() -> None:
    error = request_error(Code.NO_LEADER, "no leader", "no")
    client = FakeClient(lambda key: error if int(key) >= 100 else None)
    importer = _run_import(client, _make_pairs(1_000))
    assert importer.error is error
    assert client.put_count <= 100 + MAX_CONCURRENT_PUTS
    assert importer.uncertain_keys == []


def test_keys_of_unknown_outcome_are_remembered() -> None:
    error = request_error(Code.TIMEOUT, "no answer", "unknown")
    importer = _run_import(FakeClient(lambda key: error if key == b"5" else None), _make_pairs(10))
    assert importer.uncertain_keys == [b"5"]


def test_output_of_list_can_be_imported() -> None:
    line = json.dumps({"key": "a", "value": {"base64": "AP8="}, "version": 1}).encode()
    assert _parse_lines(line) == [KeyValue(b"a", b"\0\xff")]
