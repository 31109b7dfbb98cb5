"""Importing keys: reading directories and JSON lines, and reading ahead of the writes.

The writes are tested in `tests/simulation/scenarios/test_import.py`.
"""

import asyncio
import io
import json
import os
import threading
import tracemalloc
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from dkv._limits import MIB
from dkv_services.admin.import_export.directory_source import read_directory
from dkv_services.admin.import_export.export_format import (
    ExportProblem,
    ExportWriter,
    KeyValue,
    SizeLimits,
    SkippedItem,
    read_lines,
)
from dkv_services.admin.import_export.read_ahead import ReadAhead
from tests.support.host.platforms import linux_only
from tests.support.waiting import WAIT_TIMEOUT_S, async_wait_until, wait_until

LIMITS = SizeLimits(key_bytes=20, value_bytes=10)


def _walk(directory: Path, prefix: bytes = b"", **options: bool) -> dict[Any, Any]:
    """Map each imported key (bytes) to its value, and each skipped name (str) to the reason."""
    return dict(read_directory(directory, prefix, LIMITS, **options))


def _create_files(directory: Path, *names: str) -> None:
    for name in names:
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(b"v")


# Directories


def test_relative_paths_become_keys(tmp_path: Path) -> None:
    (tmp_path / "a" / "b").mkdir(parents=True)
    (tmp_path / "a" / "b" / "c").write_bytes(b"\xff\0")
    (tmp_path / "empty").write_bytes(b"")
    assert _walk(tmp_path, b"p/") == {b"p/a/b/c": b"\xff\0", b"p/empty": b""}


def test_hidden_entries_are_left_out_at_any_depth_below_the_directory(tmp_path: Path) -> None:
    directory = tmp_path / ".named"
    names = {"a.b/c.d", ".env", "..two", ".git/config", "a.b/.env", "a.b/.dkv/ca.key"}
    _create_files(directory, *names)
    assert set(_walk(directory)) == {b"a.b/c.d"}
    assert set(_walk(directory, include_hidden=True)) == set(map(str.encode, names))


@pytest.mark.posix("needs symbolic links")
def test_symlinks_to_hidden_files_are_skipped(tmp_path: Path) -> None:
    directory = tmp_path / ".named"
    _create_files(directory, "a/file", ".git/config", "a/.env", "..data/.env")
    hidden = {
        "notes": ".git/config",
        "absolute": directory / ".git/config",
        "chain": "notes",
        "nested": "a/.env",
        "a/up": "../.git/config",
        "indirect": "git/config",
        "mounted": "..data/.env",
    }
    for name, target in (hidden | {"git": ".git", "plain": directory / "a/file"}).items():
        (directory / name).symlink_to(target)
    expected = {b"a/file": b"v", b"plain": b"v", "git": "symlink points to a directory"}
    reason = "symlink points to a hidden path, which only --hidden imports"
    assert _walk(directory) == expected | dict.fromkeys(hidden, reason)
    everything = _walk(directory, include_hidden=True)
    assert [everything[name.encode()] for name in hidden] == len(hidden) * [b"v"]


@pytest.mark.posix("needs symbolic links")
def test_mounted_config_map_gives_each_key_once(tmp_path: Path) -> None:
    _create_files(tmp_path / "..2027_01_04", "port", "db/host")
    (tmp_path / "..data").symlink_to("..2027_01_04")
    for name in ("port", "db"):
        (tmp_path / name).symlink_to(f"..data/{name}")
    assert _walk(tmp_path) == {b"port": b"v", "db": "symlink points to a directory"}
    assert _walk(tmp_path / "..data") == {b"port": b"v", b"db/host": b"v"}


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


@pytest.mark.posix("needs symbolic links")
@pytest.mark.parametrize("target", [".git", ".."], ids=["hidden", "outside"])
def test_symlink_cannot_hide_its_target_behind_a_loop(tmp_path: Path, target: str) -> None:
    _create_files(tmp_path, "config", "in/.git/config")
    links = {"door": target, "loop": "loop", "notes": "loop/../door/config"}
    for name, link_target in links.items():
        (tmp_path / "in" / name).symlink_to(link_target)
    assert set(_walk(tmp_path / "in")) == set(links)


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


def test_output_of_list_can_be_imported() -> None:
    line = json.dumps({"key": "a", "value": {"base64": "AP8="}, "version": 1}).encode()
    assert _parse_lines(line) == [KeyValue(b"a", b"\0\xff")]


CONSUL_LINE = b'{"key": "a", "flags": 0, "value": "eA=="}'


def test_line_from_consul_is_skipped_with_advice() -> None:
    skipped, good = _parse_lines(CONSUL_LINE, b'{"key": "b", "value": "y"}')
    assert isinstance(skipped, SkippedItem)
    assert "Consul" in skipped.reason
    assert "jq -c '.[] | {key, value: {base64: .value}}'" in skipped.reason
    assert good == KeyValue(b"b", b"y")


@pytest.mark.parametrize(
    "line",
    [
        b'{"key": "a", "flags": 0, "value": "x", "owner": "ada"}',
        b'{"key": "a", "flags": 0, "value": {"base64": "eA=="}}',
    ],
)
def test_line_that_only_resembles_consul_is_imported(line: bytes) -> None:
    assert _parse_lines(line) == [KeyValue(b"a", b"x")]


def test_export_may_have_the_same_fields_as_consul() -> None:
    assert _parse_lines(b'{"dkv_export": 1}', CONSUL_LINE)[0] == KeyValue(b"a", b"eA==")


def test_overlong_line_is_hashed_without_being_kept_in_memory() -> None:
    file = io.BytesIO()
    writer = ExportWriter(file, revision=1)
    writer.add(b"long", b"v" * MIB)
    writer.add(b"a", b"x")
    writer.finish()
    file.seek(0)
    tracemalloc.start()
    try:
        long, short = read_lines(file, b"", LIMITS)
        _current_bytes, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert isinstance(long, SkippedItem)
    assert short == KeyValue(b"a", b"x")
    assert peak_bytes < MIB // 4


# Reading ahead


def test_items_are_yielded_while_their_source_is_stalled() -> None:
    may_continue = threading.Event()

    def read() -> Iterator[bytes]:
        yield b"first"
        assert may_continue.wait(WAIT_TIMEOUT_S)
        yield b"second"
        raise EOFError

    async def consume() -> None:
        with ReadAhead(read(), len, bytes_max=100) as chunks:
            assert await anext(chunks) == [b"first"]
            may_continue.set()
            assert await anext(chunks) == [b"second"]
            with pytest.raises(EOFError):
                await anext(chunks)

    asyncio.run(asyncio.wait_for(consume(), WAIT_TIMEOUT_S))


def test_reading_pauses_at_the_limit_and_ends_with_the_consumer() -> None:
    read_count = 0
    is_closed = False

    def read() -> Iterator[bytes]:
        nonlocal read_count, is_closed
        try:
            while read_count < 1_000:
                read_count += 1
                yield b"12345"
        finally:
            is_closed = True

    async def consume() -> None:
        with ReadAhead(read(), len, bytes_max=50) as chunks:
            await async_wait_until(lambda: read_count >= 10, "a full buffer")
            assert len(await anext(chunks)) == 10
            await async_wait_until(lambda: read_count >= 20, "another full buffer")

    asyncio.run(asyncio.wait_for(consume(), WAIT_TIMEOUT_S))
    wait_until(lambda: is_closed, "the source to be closed")
    assert read_count == 20
