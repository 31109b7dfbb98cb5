"""Stores a few settings of this node that it can do without, such as the members' last addresses.

The file (`local_settings.db`) never holds log, vote or state. It is read once; after that,
everything is in memory. So if the file is damaged or deleted later, nothing is lost: the next write
creates a new one.

It uses sqlitedict, but not its defaults, which are unsafe (measured):

* synchronous=OFF loses and corrupts data at a power cut. So it is set to FULL, and read back.
* Values are pickles, and a manipulated file could run code. So values are msgpack with a checksum.
* On a full disk its thread dies inside commit(), and the caller waits for ever. So every call has a
  time limit.
* An error is raised only by the call after the one that failed. So one more call is made.
"""

import os
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, TypeVar
from zlib import crc32

import sqlitedict
from sqlitedict import SqliteDict

from dkv.errors import ExitCode, FatalError
from dkv.packing import pack, unpack
from dkv_actors.storage.sqlite import find_corruption, storage_error

T = TypeVar("T")
_TIMEOUT_S = 5.0
_CHECKSUM_BYTES = 4
# Files that SQLite may leave behind, and would apply to a new file of the same name.
_BESIDE = ("-journal", "-wal", "-shm")

sqlitedict.logger.setLevel("CRITICAL")  # its errors are raised as well


class LocalSettings:
    """The settings in the file `path`, whose folder must exist. Only one instance per file. `warn`
    gets a sentence when a damaged file was renamed. Any other failure raises `Fault`."""

    def __init__(self, path: Path, warn: Callable[[str], None]) -> None:
        self._path = path
        self._warn = warn
        self._values: dict[str, Any] = {}
        why = _limited(path, lambda: find_corruption(path))
        if why:  # do not let sqlitedict open it: some errors end its thread silently
            self._replace_file(why)
            return
        self._file = _open(path)
        try:
            self._values = _limited(path, lambda: dict(self._file.items()))
        except FatalError as fault:
            self._replace_file(str(fault))

    def get(self, name: str) -> Any:
        """The value of a setting, or None."""
        return self._values.get(name)

    def write(self, values: dict[str, Any]) -> None:
        """Store these settings. Durable on return."""
        self._values |= values
        try:
            _write(self._path, self._file, values)
        except FatalError as fault:
            self._replace_file(str(fault))

    def _replace_file(self, why: str) -> None:
        """Write all settings into a new file, which replaces one that is damaged or was deleted
        while in use. If the disk itself fails, this raises `Fault` too, and the old file stays."""
        beside = self._path.with_name(f"{self._path.name}.new")
        _limited(beside, lambda: beside.unlink(missing_ok=True))
        file = _open(beside)
        _write(beside, file, self._values)
        _limited(beside, file.close)
        _limited(self._path, lambda: self._put_in_place(beside, why))
        self._file = _open(self._path)

    def _put_in_place(self, new: Path, why: str) -> None:
        aside = self._path.with_name(f"{self._path.name}.damaged")
        if self._path.exists():
            os.replace(self._path, aside)
            self._warn(f"{self._path} was damaged, and is called {aside.name} now ({why})")
        for suffix in _BESIDE:
            self._path.with_name(self._path.name + suffix).unlink(missing_ok=True)
        os.replace(new, self._path)

    def close(self) -> None:
        """Close the file. Failures are ignored: everything was durable when `write` returned.
        (After a full disk this may hang, and the node must not end as failed for it; found by chaos
        tests.)"""
        with suppress(FatalError):
            _limited(self._path, self._file.close)


# -- sqlitedict ------------------------------------------------------------------------------------
def _open(path: Path) -> SqliteDict:
    """Open the file so that no other process can."""

    def do() -> SqliteDict:
        file = SqliteDict(
            str(path),
            tablename="notes",
            encode=_encode,
            decode=_decode,
            outer_stack=False,
            timeout=_TIMEOUT_S,
        )
        file.conn.execute("PRAGMA synchronous=FULL")
        assert file.conn.select_one("PRAGMA synchronous") == (2,)
        file.conn.execute("PRAGMA locking_mode=EXCLUSIVE")
        file.conn.execute("BEGIN EXCLUSIVE")
        file.conn.commit()
        file.conn.check_raise_error()
        return file

    return _limited(path, do)


def _write(path: Path, file: SqliteDict, values: dict[str, Any]) -> None:
    def do() -> None:
        assert file.conn.is_alive(), "its thread has ended"
        for name, value in values.items():
            file[name] = value
        file.conn.select_one("SELECT 1")
        file.conn.check_raise_error()  # before the commit, which would end the thread if it fails
        file.commit()

    _limited(path, do)


def _limited(path: Path, do: Callable[[], T]) -> T:
    """Run `do` in a thread of its own, and raise `Fault` if it fails or takes more than 5 s. The
    thread may then hang for ever."""
    outcome: list[T] = []
    errors: list[BaseException] = []

    def work() -> None:
        try:
            outcome.append(do())
        except BaseException as error:
            errors.append(error)

    thread = threading.Thread(target=work, name="local_settings", daemon=True)
    thread.start()
    thread.join(_TIMEOUT_S)
    if thread.is_alive():
        message = f"{path}: writing takes longer than {_TIMEOUT_S:.0f} s (is the disk full?)"
        raise FatalError(ExitCode.DISK_UNWRITABLE, message)
    if errors:
        raise storage_error(path, errors[0]) from errors[0]
    return outcome[0]


# -- values in the file ----------------------------------------------------------------------------


def _encode(value: Any) -> bytes:
    packed: bytes = pack(value)
    return crc32(packed).to_bytes(_CHECKSUM_BYTES) + packed


def _decode(kept: bytes) -> Any:
    packed = kept[_CHECKSUM_BYTES:]
    if crc32(packed).to_bytes(_CHECKSUM_BYTES) != kept[:_CHECKSUM_BYTES]:
        raise ValueError("a value is damaged")
    return unpack(packed)
