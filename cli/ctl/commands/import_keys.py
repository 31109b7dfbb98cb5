"""`dkvctl import`: put many keys from a folder or from JSON lines.

Owns: which files of a folder are read, and how many puts are under way. Links never lead to a file
outside the folder. Files and lines that cannot be imported are named and skipped. The format of a
line is in `export_format`.
"""

import asyncio
import os
import stat
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Any

import click

from dkv.cli.ctl.export_format import Flaw, Limits, Pair, Skip, read_lines
from dkv.cli.ctl.options import Choices, SharedOptions
from dkv.cli.exit_codes import Ended, Exit, exit_of, sentences
from dkv.cli.output import counted, emit, shown
from dkv.cli.parameter_types import BYTES, PLACE
from dkv.cli.progress import Bar
from dkv.client import AsyncClient, ConditionFailed, Do, If, Invalid, Uncertain
from dkv.errors import Code, RequestError
from dkv.host.files import name_of, reading

OUTSTANDING = 64
_NAMED = 10  # keys of unknown outcome that are printed by name
_NAME_MAX = 200  # characters of a path that are printed
_LEASED = "the key has a lease, which a put would take from it: delete the key first"


# -- a folder ------------------------------------------------------------------------------------
def walk(folder: Path, prefix: bytes, limits: Limits) -> Iterator[Pair | Skip]:
    """The files below a folder as keys and values, ordered by name. Each is read when needed."""
    root = os.path.realpath(folder)
    closed: list[OSError] = []
    for here, folders, files in os.walk(root, onerror=closed.append):
        folders.sort()
        links = [f for f in folders if os.path.islink(os.path.join(here, f))]
        for name in sorted(files + links):
            yield _read_file(root, os.path.join(here, name), prefix, limits)
    for error in closed:
        yield _unreadable(os.path.relpath(error.filename, root), error)


def _read_file(root: str, path: str, prefix: bytes, limits: Limits) -> Pair | Skip:
    relative = os.path.relpath(path, root)
    key = prefix + os.fsencode(relative).replace(os.fsencode(os.sep), b"/")
    real = os.path.realpath(path)
    if os.path.commonpath((root, real)) != root:
        return Skip(_name(relative), "a link that leads out of the folder")
    if len(key) > limits.key_bytes:
        message = f"its key has {len(key)} bytes, and the limit is {limits.key_bytes}"
        return Skip(_name(relative), message)
    try:
        value = _read(real, limits.value_bytes)
    except OSError as error:
        return _unreadable(relative, error)
    return Pair(key, value) if isinstance(value, bytes) else Skip(_name(relative), value)


def _unreadable(relative: str, error: OSError) -> Skip:
    return Skip(_name(relative), f"cannot be read: {error.strerror}")


def _name(relative: str) -> str:
    name = shown(os.fsencode(relative))
    return name if len(name) <= _NAME_MAX else f"{name[: _NAME_MAX - 3]}..."


def _read(real: str, bytes_max: int) -> bytes | str:
    """The file's content, or the reason why it cannot be imported. It is opened with O_NONBLOCK,
    because a pipe would block, and its type is checked only after that."""
    handle = os.open(real, os.O_RDONLY | os.O_NONBLOCK | os.O_NOFOLLOW | os.O_CLOEXEC)
    with open(handle, "rb") as file:
        kind = os.fstat(handle)
        if not stat.S_ISREG(kind.st_mode):
            return "not a regular file"
        value = file.read(bytes_max + 1)
    if len(value) <= bytes_max:
        return value
    size = max(kind.st_size, len(value))
    return f"it has {size} bytes, and the limit for a value is {bytes_max}"


# -- the puts ------------------------------------------------------------------------------------
@dataclass
class ImportCounts:
    """The result of an import so far."""

    bar: Bar
    total: int | None = None  # keys in the source, if that is known
    put: int = 0
    skipped: int = 0
    flaw: str = ""  # why the source did not come to its end
    under_way: dict[bytes, "asyncio.Task[None]"] = field(default_factory=dict)
    unknown: list[bytes] = field(default_factory=list)
    error: RequestError | None = None

    def skip(self, skip: Skip) -> None:
        self.skipped += 1
        self.bar.note(f"skipped {skip.name}: {skip.why}")

    def fail(self, key: bytes, error: RequestError) -> None:
        if isinstance(error, Uncertain):
            self.unknown.append(key)
        self.error = self.error or error


async def put_all(
    kv: AsyncClient, source: Iterator[Pair | Skip | Flaw], tally: ImportCounts
) -> None:
    """Put all keys, at most OUTSTANDING at the same time, and puts of the same key one after the
    other. An error that the next put would also meet (no leader, no rights) ends the import."""
    under_way = tally.under_way
    for found in source:
        if isinstance(found, Skip):
            tally.skip(found)
            continue
        if isinstance(found, Flaw):
            tally.flaw = found.why
            break
        while len(under_way) >= OUTSTANDING or found.key in under_way:
            await asyncio.wait(under_way.values(), return_when=asyncio.FIRST_COMPLETED)
        if tally.error:
            break
        under_way[found.key] = asyncio.create_task(_put(kv, found, tally))
        await asyncio.sleep(0)  # it is sent now, however long the next one takes to read
    if under_way:
        await asyncio.wait(under_way.values())


async def _put(kv: AsyncClient, pair: Pair, tally: ImportCounts) -> None:
    try:
        if await _put_unless_leased(kv, pair):
            tally.put += 1
            if tally.put % OUTSTANDING == 0:
                message = f"importing, {counted(tally.put, 'key')}"
                tally.bar.show(message, tally.put, tally.total)
        else:
            tally.skip(Skip(shown(pair.key), _LEASED))
    except Invalid as error:
        tally.skip(Skip(shown(pair.key), str(error)))
    except RequestError as error:
        tally.fail(pair.key, error)
    del tally.under_way[pair.key]


async def _put_unless_leased(kv: AsyncClient, pair: Pair) -> bool:
    with suppress(ConditionFailed):  # most keys are new, and a put costs less than a transaction
        await kv.put(pair.key, pair.value, expected=0)
        return True
    try:
        return bool(await kv.txn([If.lease(pair.key) == 0], [Do.put(pair.key, pair.value)]))
    except Invalid as error:
        if error.code is not Code.UNSUPPORTED:
            raise
    await kv.put(pair.key, pair.value)  # feature level 1 has neither transactions nor leases
    return True


# -- the command ---------------------------------------------------------------------------------
@click.command(name="import", cls=SharedOptions)
@click.argument("path", type=PLACE)
@click.option(
    "--prefix", type=BYTES, default=b"", metavar="TEXT", help="Add this text before every key."
)
@click.pass_obj
def import_keys(run: Choices, path: Path, prefix: bytes) -> None:
    """Put many keys from the folder or file PATH.

    For a folder, the path of each file inside it becomes a key, and the file's content its value.
    A file must hold JSON lines, as `dkvctl export` and `dkvctl list -o jsonl` print them. If PATH
    is -, such lines are read from standard input.

    What cannot be imported, for example because it is too large or unreadable, is named and
    skipped. So are links that lead out of the folder, and keys that have a lease in the cluster. If
    an export was cut short, nothing is put; from a pipe, this is noticed only at the end. It is
    safe to import again: the same keys get the same values.
    """
    with Bar() as bar:
        tally = ImportCounts(bar)
        try:
            asyncio.run(_import(run, path, prefix, tally))
        except KeyboardInterrupt:
            more = f"; {n} more may have been put" if (n := len(tally.under_way)) else ""
            message = f"interrupted after {counted(tally.put, 'key')}{more}"
            raise Ended(message, Exit.INTERRUPTED) from None
    _conclude(run, path, tally)


async def _import(run: Choices, path: Path, prefix: bytes, tally: ImportCounts) -> None:
    async with run.async_client() as kv:
        found: dict[str, Any] = (await kv.members())["limits"]
        limits = Limits(found["key_bytes_max"], found["value_bytes_max"])
        if path.is_dir():
            tally.total = sum(len(files) for _, _, files in os.walk(path))
            tally.flaw = "" if tally.total else "there is no file in it"
            await put_all(kv, walk(path, prefix, limits), tally)
            return
        with reading(path) as file:
            if file.seekable():
                tally.total, tally.flaw = _check_file(file, limits)
            if not tally.flaw:
                await put_all(kv, read_lines(file, prefix, limits), tally)


def _check_file(file: IO[bytes], limits: Limits) -> tuple[int, str]:
    """Read the file once before anything is put. Returns the number of lines, and why the file as a
    whole cannot be imported (empty if it can)."""
    start, count = file.tell(), 0
    for found in read_lines(file, b"", limits):
        if isinstance(found, Flaw):
            return count, found.why
        count += 1
    file.seek(start)
    return count, ""


def _conclude(run: Choices, path: Path, tally: ImportCounts) -> None:
    message = f"put {tally.put:,}" + (f", skipped {tally.skipped:,}" if tally.skipped else "")
    emit(run.form, {"put": tally.put, "skipped": tally.skipped}, message)
    if tally.unknown:
        names = ", ".join(map(shown, tally.unknown[:_NAMED]))
        more = ", ..." if len(tally.unknown) > _NAMED else ""
        unsure = f"{counted(len(tally.unknown), 'key')} may or may not have been put"
        message = f"{unsure} ({names}{more}): import again, which is safe"
        raise Ended(sentences(str(tally.error), message), Exit.UNKNOWN)
    if tally.error:
        ending = Exit.UNMET if tally.put else exit_of(tally.error)
        raise Ended(sentences(str(tally.error), "The rest was not put: import again"), ending)
    if tally.flaw:
        done = f"{counted(tally.put, 'key')} of it were put" if tally.put else "Nothing was put"
        message = sentences(f"{name_of(path)}: {tally.flaw}", done)
        raise Ended(message, Exit.UNMET if tally.put else Exit.USAGE)
    if tally.skipped:
        raise Ended(f"{tally.skipped:,} could not be imported; each was named", Exit.UNMET)
