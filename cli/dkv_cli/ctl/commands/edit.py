"""`dkvctl edit`: change a value in the user's editor, and write it only if nobody else has.

The value may be a secret, and the user's text may be an hour's work. So the file is in a folder
that only the user can open, which also takes the editor's swap and backup files. The folder is
deleted at the end, unless it holds text that has not reached the cluster.
"""

import os
import re
import shlex
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import click

from dkv.client import Client, ConditionFailed, Item
from dkv.errors import DkvError
from dkv.formatting.text import escape, join_sentences
from dkv.host.variables import read_variable
from dkv_cli.ctl.argument_parsing import check_program, not_started
from dkv_cli.ctl.commands.keys import check_size
from dkv_cli.ctl.options import CtlCommand, GlobalOptions
from dkv_cli.exit_codes import CommandError, Exit, to_command_error
from dkv_cli.output import print_result
from dkv_cli.parameter_types import KEY

_NAME_BYTES_MAX = 100  # of the file's name; the editor adds to it for its own files


@click.command(cls=CtlCommand)
@click.argument("key", type=KEY)
@click.pass_obj
def edit(global_options: GlobalOptions, key: bytes) -> None:
    """Change the value of KEY in an editor, or create KEY.

    The editor is $VISUAL, $EDITOR or vi. One with its own window must wait until the file is
    closed, as `code --wait` does. The value must be UTF-8 text.

    The text is written only if you have changed it and nobody else has changed the key meanwhile.
    The key keeps its lease. Editors end a file with a newline: that one is dropped, unless the
    value ended with a newline before.

    If your text cannot be written, it stays in a file that only you can read, and the error names
    the file. Exits with 4 if somebody else was faster, or if the editor fails.
    """
    editor = _editor()
    options = global_options.client_options()
    with Client(**options) as kv:  # no connection stays open while the user types
        item = kv.get(key, consistency="linearizable")
    old, revision = (item.value or b"", item.key_revision) if item else (b"", 0)
    _check_text(key, old)
    with _draft(key, old) as file:
        _run_editor(editor, file)
        new = _without_added_newline(file.read_bytes(), old)
        if new != old:
            os.truncate(file, len(new))  # if the file stays, it is fit for `put --file`
            with Client(**options) as kv:
                revision = _write(kv, key, new, item)
    record = {"key": key, "key_revision": revision, "changed": new != old}
    outcome = f"revision {revision}" if new != old else "unchanged" if item else "not created"
    print_result(global_options.output_format, record, f"{escape(key)}  {outcome}")


def _check_text(key: bytes, value: bytes) -> None:
    with suppress(UnicodeDecodeError):
        if "\0" not in value.decode():
            return
    message = f"{escape(key)} has a binary value, which an editor would damage"
    advice = "Use `dkvctl get KEY > FILE`, and then `dkvctl put KEY --file FILE`"
    raise CommandError(join_sentences(message, advice), Exit.USAGE)


def _without_added_newline(text: bytes, old: bytes) -> bytes:
    if old.endswith(b"\n"):
        return text
    is_dos = b"\r\n" in old and text.endswith(b"\r\n") and not old.endswith(b"\r")
    return text.removesuffix(b"\r\n" if is_dos else b"\n")


def _write(kv: Client, key: bytes, value: bytes, read: Item | None) -> int:
    """Put the value if the key still is as it was `read`, and return its new revision."""
    check_size(kv, value)
    expected, lease = (read.key_revision, read.lease) if read else (0, 0)
    try:
        return kv.put(key, value, expected=expected, keep_lease=bool(lease)).key_revision
    except ConditionFailed as error:
        now = error.key_revision
        what = "was deleted" if not now else "was changed" if read else "was created"
        message = f"{escape(key)} {what} while you edited it, so nothing was written"
        condition = f"--if-revision {now}" if now else "--if-absent"
        condition += " --keep-lease" if now and lease else ""
        advice = f"To write your text after all: dkvctl put KEY --file FILE {condition}"
        raise CommandError(join_sentences(message, advice), Exit.UNMET) from None
    except KeyboardInterrupt:
        raise CommandError(
            "interrupted: the text may have been written", Exit.INTERRUPTED
        ) from None


# -- the file ------------------------------------------------------------------------------------
@contextmanager
def _draft(key: bytes, value: bytes) -> Iterator[Path]:
    """A private file with the value. It is named after the key, so that the editor knows the
    syntax. If the block fails after the user has typed, the file stays, and the error names it."""
    name = re.sub(rb"[^\w.-]", b"_", key.rpartition(b"/")[2])[-_NAME_BYTES_MAX:].strip(b".")
    directory = Path(tempfile.mkdtemp(prefix="dkvctl-edit-")).absolute()
    file = directory / (name.decode() or "value")
    is_kept = False
    try:
        file.touch(0o600)
        file.write_bytes(value)
        try:
            yield file
        except BaseException as error:
            is_kept = True  # even if one more signal interrupts the next line
            if not (where := _where_text_is(file, value)):
                is_kept = False
                raise
            if ending := _ending(error):
                raise CommandError(f"{ending.message}\n{where}", Exit(ending.exit_code)) from None
            error.add_note(where)
            raise
    finally:
        if not is_kept:
            shutil.rmtree(directory)


def _where_text_is(file: Path, value: bytes) -> str:
    """A sentence for the user; empty if the folder has nothing but the value. An editor that is
    killed leaves the text that was not saved in a file beside it."""
    with suppress(OSError):
        if not file.exists() or file.read_bytes() == value:
            has_more = any(each != file for each in file.parent.glob("*"))
            return f"The editor may have left unsaved text in {file.parent}" if has_more else ""
    return f"Your text is in {file}"


def _ending(error: BaseException) -> click.ClickException | None:
    """The sentence and exit code for an error; None for a bug."""
    match error:
        case click.ClickException():
            return error
        case DkvError():
            return to_command_error(error)
        case KeyboardInterrupt():
            return CommandError("interrupted", Exit.INTERRUPTED)
        case OSError():
            return CommandError(str(error), Exit.USAGE)
    return None


# -- the editor ----------------------------------------------------------------------------------
def _editor() -> list[str]:
    """The editor's program and its options."""
    line = read_variable("VISUAL") or read_variable("EDITOR")
    if not line and not os.isatty(0):
        raise click.UsageError("there is no terminal for vi: set EDITOR, or use `dkvctl put`")
    try:
        program, *options = shlex.split(line or "vi")
    except ValueError:
        raise click.UsageError(f"{line!r} is no command: correct VISUAL or EDITOR") from None
    check_program(program, "name your editor in VISUAL or EDITOR")
    return [program, *options]


def _run_editor(editor: list[str], file: Path) -> None:
    r"""Return when the editor has ended well. Ctrl-C and Ctrl-\ reach the editor too, which decides
    whether they mean the end: in ed they do not. SIGTERM and SIGHUP end the editor."""
    screen = None if os.isatty(1) else 2  # a pipe gets only the result
    before = {
        number: signal.signal(number, lambda *_: None)  # the editor would inherit SIG_IGN
        for number in (signal.SIGINT, signal.SIGQUIT)
    }
    try:
        with subprocess.Popen([*editor, file], stdout=screen) as process:
            try:
                code = process.wait()
            except KeyboardInterrupt:
                process.terminate()
                process.wait()
                raise
    except OSError as error:
        raise not_started(editor[0], error.strerror or "") from None
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
    if code in (-signal.SIGINT, Exit.INTERRUPTED):
        raise KeyboardInterrupt
    if code:
        how = f"exit code {code}" if code > 0 else f"signal {-code}"
        raise CommandError(f"{editor[0]} ended with {how}, so nothing was written", Exit.UNMET)
