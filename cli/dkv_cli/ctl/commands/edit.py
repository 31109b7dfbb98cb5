"""`dkvctl edit`: edit a value in the user's editor, and write it back with compare-and-swap.

The value may be a secret, so it is edited in a private temporary directory, which also receives the
editor's swap and backup files. The directory is deleted afterwards, unless it holds edits that were
not written to the cluster.
"""

import os
import re
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import click

from dkv._errors import DkvError, before_write
from dkv._host.files import exists, list_matching
from dkv._host.platforms import DEFAULT_EDITOR, IS_WINDOWS, split_command
from dkv._host.signals import existing_signals
from dkv._input.variables import read_variable
from dkv._text.escaping import escape
from dkv.client import Client, ConditionFailed, Item
from dkv_cli.ctl.commands.keys import check_value_size
from dkv_cli.ctl.options import CtlCommand, GlobalOptions
from dkv_cli.exit_codes import CommandError, Exit, to_command_error
from dkv_cli.output import print_result
from dkv_cli.parameter_types import KEY
from dkv_services.formatting.text import join_sentences
from dkv_services.supervisor.programs import check_program, make_start_error

# Well below the file system's limit, because editors append suffixes for their own files.
_MAX_FILE_NAME_BYTES = 100


@click.command(cls=CtlCommand)
@click.argument("key", type=KEY)
@click.pass_obj
def edit(global_options: GlobalOptions, key: bytes) -> None:
    """Edit the value of KEY in a text editor, creating KEY if needed.

    Uses $VISUAL, $EDITOR or vi (Notepad on Windows). A graphical editor must block until the file
    is closed, as `code --wait` does. The value must be UTF-8 text.

    The value is written only if you changed it and the key was not modified concurrently. The key
    keeps its lease. The trailing newline that editors add is removed, unless the original value had
    one.

    If the write fails, your text is kept in a private file whose path is in the error message.
    Exits with code 4 if the key was modified concurrently or the editor fails.
    """
    editor = _find_editor()
    client_options = global_options.client_options()
    # Use separate clients, so that no connection stays open while the user is editing.
    with Client(**client_options) as client, before_write():
        item = client.get(key, consistency="linearizable")
    old_value = (item.value or b"") if item else b""
    revision = item.mod_revision if item else 0
    _check_text(key, old_value)
    outcome = "unchanged" if item else "not created"
    with _temporary_file(key, old_value) as file:
        _run_editor(editor, file)
        new_value = _strip_added_newline(file.read_bytes(), old_value)
        if new_value != old_value:
            # If the write fails, the user can retry with `dkvctl put --file`, which stores the file
            # verbatim. So strip the editor's newline from the file too.
            os.truncate(file, len(new_value))
            with Client(**client_options) as client:
                revision = _compare_and_swap(client, key, new_value, item)
            outcome = f"revision {revision}"
    record = {"key": key, "mod_revision": revision, "changed": new_value != old_value}
    print_result(global_options.output_format, record, f"{escape(key)}  {outcome}")


def _check_text(key: bytes, value: bytes) -> None:
    with suppress(UnicodeDecodeError):
        if "\0" not in value.decode():
            return
    message = f'cannot edit key "{escape(key)}" because its value is binary'
    hint = (
        "Download it with `dkvctl get KEY > FILE`, and upload it with `dkvctl put KEY --file FILE`"
    )
    raise CommandError(join_sentences(message, hint), Exit.USAGE)


def _strip_added_newline(text: bytes, old_value: bytes) -> bytes:
    if old_value.endswith(b"\n"):
        return text
    expects_crlf = IS_WINDOWS or b"\r\n" in old_value
    uses_crlf = expects_crlf and text.endswith(b"\r\n") and not old_value.endswith(b"\r")
    return text.removesuffix(b"\r\n" if uses_crlf else b"\n")


def _compare_and_swap(client: Client, key: bytes, value: bytes, original: Item | None) -> int:
    """Put the value unless the key has changed since `original`, and return the new revision."""
    check_value_size(client, value)
    expected = original.mod_revision if original else 0
    lease = original.lease if original else 0
    try:
        return client.put(key, value, expected=expected, ignore_lease=bool(lease)).mod_revision
    except ConditionFailed as error:
        current_revision = error.mod_revision
        if not current_revision:
            conflict = "was deleted"
        elif original:
            conflict = "was changed"
        else:
            conflict = "was created"
        message = (
            f'key "{escape(key)}" {conflict} while you were editing it, so your changes were not '
            "written"
        )
        condition = f"--if-revision {current_revision}" if current_revision else "--if-absent"
        condition += " --ignore-lease" if current_revision and lease else ""
        hint = f"To write them anyway, run `dkvctl put KEY --file FILE {condition}`"
        raise CommandError(join_sentences(message, hint), Exit.FAILED) from None
    except KeyboardInterrupt:
        raise CommandError(
            f'interrupted while writing key "{escape(key)}"; check whether your changes were '
            "applied",
            Exit.INTERRUPTED,
        ) from None


# -- the file ------------------------------------------------------------------------------------
@contextmanager
def _temporary_file(key: bytes, value: bytes) -> Iterator[Path]:
    """Yield a private temporary file that contains the value.

    The file is named after the key, so that the editor can detect the syntax. If the block fails
    after the user has made changes, the file is kept and the error message gives its path.
    """
    name = re.sub(rb"[^\w.-]", b"_", key.rpartition(b"/")[2])[-_MAX_FILE_NAME_BYTES:].strip(b".")
    directory = Path(tempfile.mkdtemp(prefix="dkvctl-edit-")).absolute()
    file = directory / (name.decode() or "value")
    keep_directory = False
    try:
        file.touch(0o600)
        file.write_bytes(value)
        try:
            yield file
        except BaseException as error:
            keep_directory = True  # Set first, in case another signal interrupts the check.
            if not (location := _locate_edits(file, value)):
                keep_directory = False
                raise
            if click_error := _to_click_error(error):
                raise CommandError(
                    f"{click_error.message}\n{location}", Exit(click_error.exit_code)
                ) from None
            error.add_note(location)
            raise
    finally:
        if not keep_directory:
            shutil.rmtree(directory)


def _locate_edits(file: Path, value: bytes) -> str:
    """Return a message that says where the user's edits are, or "" if there are none.

    A killed editor may leave unsaved text in another file in the same directory.
    """
    with suppress(OSError):
        if not exists(file) or file.read_bytes() == value:
            has_other_files = any(path != file for path in list_matching(file.parent, "*"))
            return (
                f"The editor may have left unsaved text in {file.parent}" if has_other_files else ""
            )
    return f"Your changes are saved in {file}"


def _to_click_error(error: BaseException) -> click.ClickException | None:
    """Convert an expected exception to a message and an exit code. Return None for a bug."""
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
def _find_editor() -> list[str]:
    """Return the editor's program and arguments."""
    line = read_variable("VISUAL") or read_variable("EDITOR")
    if not line and not os.isatty(0):
        raise click.UsageError(
            f"cannot start {DEFAULT_EDITOR} without a terminal; set EDITOR, or use "
            "`dkvctl put KEY VALUE`"
        )
    try:
        program, *options = split_command(line or DEFAULT_EDITOR)
    except ValueError:
        raise click.UsageError(
            f"cannot parse the editor command {line!r}; check the VISUAL and EDITOR environment "
            "variables"
        ) from None
    check_program(program, "set VISUAL or EDITOR to an installed editor")
    return [program, *options]


def _run_editor(editor: list[str], file: Path) -> None:
    """Run the editor, and raise unless it exits successfully.

    SIGINT and SIGQUIT from the terminal also reach the editor, which decides whether to exit: ed,
    for example, does not. SIGTERM and SIGHUP terminate the editor.
    """
    # Windows does not search for scripts, such as code.cmd, when it starts a program.
    program = shutil.which(editor[0]) or editor[0]
    # If standard output is a pipe, reserve it for the result and let the editor use stderr.
    editor_stdout = None if os.isatty(1) else 2
    # Ignore both signals with a no-op handler. With SIG_IGN, the editor would ignore them too,
    # because a child process inherits that setting.
    old_handlers = {
        signum: signal.signal(signum, lambda *_: None)
        for signum in existing_signals("SIGINT", "SIGQUIT")
    }
    try:
        with subprocess.Popen([program, *editor[1:], file], stdout=editor_stdout) as process:
            try:
                code = process.wait()
            except KeyboardInterrupt:  # dkvctl also raises this on SIGTERM and SIGHUP.
                process.terminate()
                process.wait()
                raise
    except OSError as error:
        raise make_start_error(editor[0], error.strerror or "") from None
    finally:
        for signum, handler in old_handlers.items():
            signal.signal(signum, handler)
    if code in (-signal.SIGINT, Exit.INTERRUPTED):
        raise KeyboardInterrupt
    if code:
        cause = f"exited with code {code}" if code > 0 else f"was killed by signal {-code}"
        raise CommandError(f"editor {editor[0]} {cause}, so nothing was written", Exit.FAILED)
