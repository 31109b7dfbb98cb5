"""local_settings.db: stores non-essential settings, such as the members' last known addresses.

The file never contains Raft or key-value state. It is read into memory once, so nothing is lost if
it is later corrupted or deleted: the next write recreates it.

The file is accessed through sqlitedict, which needs these workarounds:

* Its default, synchronous=OFF, corrupts data in a power failure. FULL is set and verified.
* It pickles values, so a tampered file could execute code. Values are msgpack with a checksum.
* On a full disk its worker thread dies in commit() and the caller hangs. Every call has a timeout.
* It raises an error only in the call after the failing one. An extra call follows each write.
"""

import os
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any
from zlib import crc32

import sqlitedict
from sqlitedict import SqliteDict

from dkv._errors import REPLACE_MEMBER_ADVICE, ExitCode, FatalError
from dkv._host.files import exists
from dkv._packing import pack, unpack
from dkv_actors.runtime.storage.errors import storage_error
from dkv_actors.runtime.storage.sqlite import find_corruption

_TIMEOUT_S = 5.0
_CHECKSUM_BYTES = 4
# Files that SQLite may leave behind, and would apply to a new file of the same name.
_SIDECAR_SUFFIXES = ("-journal", "-wal", "-shm")

sqlitedict.logger.setLevel("CRITICAL")  # The errors that it logs are also raised.


class LocalSettings:
    """A persistent dictionary of settings. Only one instance may use a file at a time.

    Args:
        path: The file. Its directory must exist.
        warn: Called with a message when a corrupt file has been renamed and replaced.

    Raises:
        FatalError: The file cannot be opened or read, or is corrupt and cannot be replaced.
    """

    def __init__(self, path: Path, warn: Callable[[str], None]) -> None:
        self._path = path
        self._warn = warn
        self._values: dict[str, Any] = {}
        reason = _run_with_timeout(path, lambda: find_corruption(path))
        if reason:  # sqlitedict must not open the file: some errors silently kill its thread.
            self._replace_file(reason)
            return
        self._file = _open(path)
        try:
            self._values = _run_with_timeout(path, lambda: dict(self._file.items()))
        except FatalError as error:
            if error.exit_code is not ExitCode.STORAGE_FAULT:
                self.close()
                raise  # The settings may be intact, and a new file would lose them.
            self._replace_file(str(error))

    def get(self, name: str) -> Any:
        """Return the value of a setting, or None."""
        return self._values.get(name)

    def write(self, values: dict[str, Any]) -> None:
        """Store these settings durably. Raises `FatalError` if the disk fails."""
        self._values |= values
        try:
            _write(self._path, self._file, values)
        except FatalError as error:
            self._replace_file(str(error) if error.exit_code is ExitCode.STORAGE_FAULT else "")

    def _replace_file(self, corruption: str) -> None:
        """Replace the file with a new one that contains all settings.

        If `corruption` describes damage to the old file, that file is kept under another name.
        If the disk itself fails, this raises `FatalError` and leaves the old file in place.
        """
        new_path = self._path.with_name(f"{self._path.name}.new")
        _run_with_timeout(new_path, lambda: new_path.unlink(missing_ok=True))
        file = _open(new_path)
        _write(new_path, file, self._values)
        _run_with_timeout(new_path, file.close)
        _run_with_timeout(self._path, lambda: self._install_file(new_path, corruption))
        self._file = _open(self._path)

    def _install_file(self, new_path: Path, corruption: str) -> None:
        quarantine_path = self._path.with_name(f"{self._path.name}.damaged")
        if corruption and exists(self._path):
            os.replace(self._path, quarantine_path)
            self._warn(
                f"renamed the corrupt file {self._path} to {quarantine_path.name} ({corruption})"
            )
        for suffix in _SIDECAR_SUFFIXES:
            self._path.with_name(self._path.name + suffix).unlink(missing_ok=True)
        os.replace(new_path, self._path)

    def close(self) -> None:
        """Close the file, ignoring failures because every write is already durable.

        Closing can time out after the disk was full, and that must not fail the node's shutdown.
        """
        with suppress(FatalError):
            _run_with_timeout(self._path, self._file.close)


# -- sqlitedict ------------------------------------------------------------------------------------
def _open(path: Path) -> SqliteDict:
    """Open the file with an exclusive lock."""

    def operation() -> SqliteDict:
        file = SqliteDict(
            str(path),
            tablename="settings",
            encode=_encode,
            decode=_decode,
            outer_stack=False,  # Do not record the caller's stack trace for each statement.
            timeout=_TIMEOUT_S,
        )
        file.conn.execute("PRAGMA fullfsync=ON")  # Makes syncs durable on macOS.
        file.conn.execute("PRAGMA synchronous=FULL")
        assert file.conn.select_one("PRAGMA synchronous") == (2,)
        file.conn.execute("PRAGMA locking_mode=EXCLUSIVE")
        file.conn.execute("BEGIN EXCLUSIVE")
        file.conn.commit()
        file.conn.check_raise_error()
        return file

    return _run_with_timeout(path, operation)


def _write(path: Path, file: SqliteDict, values: dict[str, Any]) -> None:
    def operation() -> None:
        if not file.conn.is_alive():
            raise ConnectionError("the database thread has exited")
        for name, value in values.items():
            file[name] = value
        file.conn.select_one("SELECT 1")
        file.conn.check_raise_error()  # Check first, because a failing commit kills the thread.
        file.commit()

    _run_with_timeout(path, operation)


def _run_with_timeout[T](path: Path, operation: Callable[[], T]) -> T:
    """Run `operation` on a new thread, and raise `FatalError` if it fails or times out.

    After a timeout, the thread is abandoned.
    """
    results: list[T] = []
    errors: list[BaseException] = []

    def run() -> None:
        try:
            results.append(operation())
        except BaseException as error:
            errors.append(error)

    thread = threading.Thread(target=run, name="local_settings", daemon=True)
    thread.start()
    thread.join(_TIMEOUT_S)
    if thread.is_alive():
        message = (
            f"writing {path} timed out after {_TIMEOUT_S:.0f}s; check whether the disk is full"
        )
        raise FatalError(ExitCode.DISK_UNWRITABLE, message)
    if errors:
        failure = storage_error(path, errors[0])
        # The node can recreate this file, so its loss is no reason to replace the member.
        message = str(failure).removesuffix(f". {REPLACE_MEMBER_ADVICE}")
        raise FatalError(failure.exit_code, message) from errors[0]
    return results[0]


# -- values in the file ----------------------------------------------------------------------------


def _encode(value: Any) -> bytes:
    packed: bytes = pack(value)
    return crc32(packed).to_bytes(_CHECKSUM_BYTES) + packed


def _decode(data: bytes) -> Any:
    packed = data[_CHECKSUM_BYTES:]
    if crc32(packed).to_bytes(_CHECKSUM_BYTES) != data[:_CHECKSUM_BYTES]:
        raise ValueError("checksum mismatch in a stored setting")
    return unpack(packed)
