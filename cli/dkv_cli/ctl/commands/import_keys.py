"""`dkvctl import`: put many keys from a folder, from JSON lines or from etcd.

Owns: which files of a folder are read, and how many puts are under way. Links never lead to a file
outside the folder. Files and lines that cannot be imported are named and skipped. The format of a
line is in `export_format`, and `etcd_source` reads etcd.
"""

import asyncio
import os
import stat
import sys
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any

import click

from dkv.client import AsyncClient, ConditionFailed, Do, If, Invalid, Uncertain
from dkv.errors import RequestError
from dkv.formatting.text import escape, format_count, join_sentences
from dkv.host.files import input_name, open_input
from dkv.host.variables import read_utf8_variable
from dkv.import_export.export_format import (
    ExportProblem,
    ExportWriter,
    KeyValue,
    SizeLimits,
    SkippedItem,
    read_lines,
    size_problem,
)
from dkv_cli.ctl.options import CtlCommand, GlobalOptions
from dkv_cli.exit_codes import CommandError, Exit, exit_code_for
from dkv_cli.extras import missing_extra
from dkv_cli.output import print_result
from dkv_cli.parameter_types import BYTES, FILE, FILE_OR_DIRECTORY, IDENTIFIER
from dkv_cli.progress import ProgressBar

if TYPE_CHECKING:
    from dkv.etcd.import_source import EtcdSource

OUTSTANDING = 64
_NAMED = 10  # keys of unknown outcome that are printed by name
_NAME_MAX = 200  # characters of a path that are printed
_LEASED = "the key has a lease, which a put would take from it: delete the key first"
_DIFFERS = "the key exists with another value, and --if-absent keeps that"


# -- a folder ------------------------------------------------------------------------------------
def walk(directory: Path, prefix: bytes, limits: SizeLimits) -> Iterator[KeyValue | SkippedItem]:
    """The files below a folder as keys and values, ordered by name. Each is read when needed."""
    root = os.path.realpath(directory)
    closed: list[OSError] = []
    for here, directories, files in os.walk(root, onerror=closed.append):
        directories.sort()
        links = [f for f in directories if os.path.islink(os.path.join(here, f))]
        for name in sorted(files + links):
            yield _read_file(root, os.path.join(here, name), prefix, limits)
    for error in closed:
        yield _unreadable(os.path.relpath(error.filename, root), error)


def _read_file(root: str, path: str, prefix: bytes, limits: SizeLimits) -> KeyValue | SkippedItem:
    relative = os.path.relpath(path, root)
    key = prefix + os.fsencode(relative).replace(os.fsencode(os.sep), b"/")
    real = os.path.realpath(path)
    if os.path.commonpath((root, real)) != root:
        return SkippedItem(_name(relative), "a link that leads out of the folder")
    if len(key) > limits.key_bytes:
        message = f"its key has {len(key)} bytes, and the limit is {limits.key_bytes}"
        return SkippedItem(_name(relative), message)
    try:
        value = _read(real, limits.value_bytes)
    except OSError as error:
        return _unreadable(relative, error)
    return KeyValue(key, value) if isinstance(value, bytes) else SkippedItem(_name(relative), value)


def _unreadable(relative: str, error: OSError) -> SkippedItem:
    return SkippedItem(_name(relative), f"cannot be read: {error.strerror}")


def _name(relative: str) -> str:
    name = escape(os.fsencode(relative))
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

    bar: ProgressBar
    is_dry: bool = False  # keys are counted, and not put
    if_absent: bool = False  # keys that exist keep their values
    total: int | None = None  # keys in the source, if that is known
    put: int = 0
    skipped: int = 0
    revision: int | None = None  # of etcd, if that is the source
    flaw: str = ""  # why the source did not come to its end
    under_way: dict[bytes, "asyncio.Task[None]"] = field(default_factory=dict)
    unknown: list[bytes] = field(default_factory=list)
    error: RequestError | None = None

    def skip(self, skip: SkippedItem) -> None:
        self.skipped += 1
        self.bar.note(f"skipped {skip.name}: {skip.why}")

    def fail(self, key: bytes, error: RequestError) -> None:
        if isinstance(error, Uncertain):
            self.unknown.append(key)
        self.error = self.error or error


async def put_all(
    kv: AsyncClient, source: Iterator[KeyValue | SkippedItem | ExportProblem], tally: ImportCounts
) -> None:
    """Put all keys, at most OUTSTANDING at the same time, and puts of the same key one after the
    other. An error that the next put would also meet (no leader, no rights) ends the import."""
    under_way = tally.under_way
    for found in source:
        if isinstance(found, SkippedItem):
            tally.skip(found)
            continue
        if isinstance(found, ExportProblem):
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


async def _put(kv: AsyncClient, pair: KeyValue, tally: ImportCounts) -> None:
    try:
        if why := await _try_put(kv, pair, tally):
            tally.skip(SkippedItem(escape(pair.key), why))
        else:
            tally.put += 1
            if tally.put % OUTSTANDING == 0:
                message = f"importing, {format_count(tally.put, 'key')}"
                tally.bar.show(message, tally.put, tally.total)
    except Invalid as error:
        tally.skip(SkippedItem(escape(pair.key), str(error)))
    except RequestError as error:
        tally.fail(pair.key, error)
    del tally.under_way[pair.key]


async def _try_put(kv: AsyncClient, pair: KeyValue, tally: ImportCounts) -> str:
    """Give the key its value, or return why it must stay as it is."""
    if not tally.is_dry:
        with suppress(ConditionFailed):  # most keys are new, and a transaction costs more
            await kv.put(pair.key, pair.value, expected=0)
            return ""
        if not tally.if_absent:
            return "" if await _put_unless_leased(kv, pair) else _LEASED
    item = await kv.get(pair.key, consistency="linearizable")
    if item is None:
        return "" if tally.is_dry else "the key has just been deleted: import again"
    if item.lease:
        return _LEASED
    return _DIFFERS if tally.if_absent and item.value != pair.value else ""


async def _put_unless_leased(kv: AsyncClient, pair: KeyValue) -> bool:
    return bool(await kv.txn([If.lease(pair.key) == 0], [Do.put(pair.key, pair.value)]))


# -- etcd ----------------------------------------------------------------------------------------
def _etcd_source(global_options: GlobalOptions, url: str, given: dict[str, Any]) -> "EtcdSource":
    try:
        from dkv.etcd.import_source import EtcdSource
    except ModuleNotFoundError:
        message = missing_extra("--from-etcd", "etcd")
        raise CommandError(message, Exit.USAGE) from None
    if given["etcd_key"] and not given["etcd_cert"]:
        raise click.UsageError("--etcd-key needs --etcd-cert")
    return EtcdSource(
        url,
        prefix=given["etcd_prefix"] or b"",
        cacert=given["etcd_cacert"],
        cert=given["etcd_cert"],
        key=given["etcd_key"],
        user=given["etcd_user"],
        password=_etcd_password(given["etcd_user"]) if given["etcd_user"] else "",
        timeout=global_options.client_options()["timeout"],
    )


def _etcd_password(user: str) -> str:
    if ":" in user:
        message = "--etcd-user takes only the name: put the password into DKVCTL_ETCD_PASSWORD"
        raise click.UsageError(message)
    if (given := read_utf8_variable("DKVCTL_ETCD_PASSWORD")) is not None:
        return given
    if not sys.stdin.isatty():
        raise click.UsageError("--etcd-user needs a password: set DKVCTL_ETCD_PASSWORD")
    return str(click.prompt(f"Password of {user} in etcd", hide_input=True, err=True))


async def _read_etcd(
    source: "EtcdSource", file: IO[bytes], prefix: bytes, limits: SizeLimits, tally: ImportCounts
) -> None:
    """Write etcd's keys into `file` as an export, and name those that are left out. So the user
    hears of them before the first put, and etcd need not keep the revision until the last."""
    from dkv.etcd.import_source import read_pages

    export: ExportWriter | None = None
    async for page in read_pages(source):
        export = export or ExportWriter(file, page.revision)
        for item in page.items:
            key = item["key"]
            value = item.get("value", b"")
            if "lease" in item:
                tally.skip(SkippedItem(escape(key), f"it has the lease {item['lease']:x} in etcd"))
            elif why := size_problem(KeyValue(prefix + key, value), limits):
                tally.skip(SkippedItem(escape(key), why))
            else:
                export.add(key, value)
        read = export.keys + tally.skipped
        tally.bar.show(f"reading etcd, {format_count(read, 'key')}", read, page.total)
        tally.revision = page.revision
        tally.total = export.keys
    assert export is not None
    export.finish()
    file.seek(0)
    if not tally.total and not tally.skipped:
        tally.flaw = "it has no key" + (" with this prefix" if source.prefix else "")


# -- the command ---------------------------------------------------------------------------------
@click.command(name="import", cls=CtlCommand)
@click.argument("path", type=FILE_OR_DIRECTORY, required=False)
@click.option(
    "--prefix", type=BYTES, default=b"", metavar="TEXT", help="Add this text before every key."
)
@click.option("--if-absent", is_flag=True, help="Replace no value: name and skip such keys.")
@click.option("--dry-run", is_flag=True, help="Put nothing, and name what would be skipped.")
@click.option(
    "--from-etcd",
    "url",
    type=IDENTIFIER,
    metavar="URL",
    help="Copy from a running etcd instead of PATH, for example https://10.0.0.1:2379.",
)
@click.option("--etcd-prefix", type=BYTES, metavar="TEXT", help="Copy only keys that begin so.")
@click.option("--etcd-cacert", type=FILE, help="The authority of etcd's certificate.")
@click.option("--etcd-cert", type=FILE, help="Your X.509 certificate for etcd.")
@click.option("--etcd-key", type=FILE, help="The key of that certificate.")
@click.option(
    "--etcd-user",
    type=IDENTIFIER,
    metavar="NAME",
    help="Your user in etcd. The password is asked for, or taken from DKVCTL_ETCD_PASSWORD.",
)
@click.pass_obj
def import_keys(
    global_options: GlobalOptions,
    /,
    path: Path | None,
    prefix: bytes,
    if_absent: bool,
    dry_run: bool,
    url: str | None,
    **etcd: Any,
) -> None:
    """Put many keys from the folder or file PATH, or from etcd.

    For a folder, the path of each file inside it becomes a key, and the file's content its value.
    A file must hold JSON lines, as `dkvctl export` and `dkvctl list -o jsonl` print them. If PATH
    is -, such lines are read from standard input.

    A key that exists gets the imported value in place of its own, unless you add --if-absent.

    What cannot be imported, for example because it is too large or unreadable, is named and
    skipped. So are links that lead out of the folder, and keys that have a lease in the cluster. If
    an export was cut short, nothing is put; from a pipe, this is noticed only at the end. It is
    safe to import again: the same keys get the same values.

    --from-etcd copies keys and values as of one revision. It first reads them all into a temporary
    file, and names those that it leaves out: keys that have a lease in etcd, or are too large. The
    copies get new revisions.
    """
    source: Path | EtcdSource
    if url and not path:
        source = _etcd_source(global_options, url, etcd)
        name = url
    elif url or not path:
        raise click.UsageError("give either PATH or --from-etcd URL")
    elif any(value is not None for value in etcd.values()):
        raise click.UsageError("the options --etcd-... need --from-etcd URL")
    else:
        source = path
        name = input_name(path)
    with ProgressBar() as bar:
        tally = ImportCounts(bar, dry_run, if_absent)
        try:
            asyncio.run(_import(global_options, source, prefix, tally))
        except KeyboardInterrupt:
            more = f"; {n} more may have been put" if (n := len(tally.under_way)) else ""
            message = f"interrupted after {format_count(tally.put, 'key')}{more}"
            raise CommandError(message, Exit.INTERRUPTED) from None
    _conclude(global_options, name, tally)


async def _import(
    global_options: GlobalOptions, source: "Path | EtcdSource", prefix: bytes, tally: ImportCounts
) -> None:
    async with global_options.async_client() as kv:
        found: dict[str, Any] = (await kv.members())["limits"]
        limits = SizeLimits(found["key_bytes_max"], found["value_bytes_max"])
        if not isinstance(source, Path):
            try:
                with tempfile.TemporaryFile() as export:
                    await _read_etcd(source, export, prefix, limits, tally)
                    await put_all(kv, read_lines(export, prefix, limits), tally)
            except OSError as error:
                message = f"a temporary file cannot hold etcd's keys: {error.strerror}"
                raise CommandError(
                    join_sentences(message, "Set TMPDIR to another folder"), Exit.USAGE
                ) from None
        elif source.is_dir():
            tally.total = sum(len(files) for _, _, files in os.walk(source))
            tally.flaw = "" if tally.total else "there is no file in it"
            await put_all(kv, walk(source, prefix, limits), tally)
        else:
            with open_input(source) as file:
                if file.seekable():
                    tally.total, tally.flaw = _check_file(file, limits)
                if not tally.flaw:
                    await put_all(kv, read_lines(file, prefix, limits), tally)


def _check_file(file: IO[bytes], limits: SizeLimits) -> tuple[int, str]:
    """Read the file once before anything is put. Returns the number of lines, and why the file as a
    whole cannot be imported (empty if it can)."""
    start = file.tell()
    count = 0
    for found in read_lines(file, b"", limits):
        if isinstance(found, ExportProblem):
            return count, found.why
        count += 1
    file.seek(start)
    return count, ""


def _conclude(global_options: GlobalOptions, source: str, tally: ImportCounts) -> None:
    record = {"put": tally.put, "skipped": tally.skipped}
    message = f"{'would put' if tally.is_dry else 'put'} {tally.put:,}"
    message += f", skipped {tally.skipped:,}" if tally.skipped else ""
    if tally.revision is not None:
        record["etcd_revision"] = tally.revision
        message += f", as of etcd's revision {tally.revision}"
    print_result(global_options.output_format, record, message)
    put = 0 if tally.is_dry else tally.put
    if tally.unknown:
        names = ", ".join(map(escape, tally.unknown[:_NAMED]))
        more = ", ..." if len(tally.unknown) > _NAMED else ""
        unsure = f"{format_count(len(tally.unknown), 'key')} may or may not have been put"
        message = f"{unsure} ({names}{more}): import again, which is safe"
        raise CommandError(join_sentences(str(tally.error), message), Exit.UNKNOWN)
    if tally.error:
        ending = Exit.UNMET if tally.put else exit_code_for(tally.error)
        raise CommandError(
            join_sentences(str(tally.error), "The rest was not put: import again"), ending
        )
    if tally.flaw:
        done = f"{format_count(put, 'key')} of it were put" if put else "Nothing was put"
        message = join_sentences(f"{source}: {tally.flaw}", done)
        raise CommandError(message, Exit.UNMET if put else Exit.USAGE)
    if tally.skipped:
        raise CommandError(f"{tally.skipped:,} could not be imported; each was named", Exit.UNMET)
