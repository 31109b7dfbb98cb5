"""The frame of both programs, `dkv` and `dkvctl`: commands loaded on demand, errors, signals.

Owns: how a command is found, what a signal does, how an error is shown. It imports nothing that
only one command needs, because imports take most of a short run.
"""

import gc
import os
import re
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from typing import Any

import click
from click.core import ParameterSource

from dkv.errors import DkvError
from dkv.host.text import printable
from dkv.redaction import redact
from dkv_cli.exit_codes import CommandError, Exit


class LazyCommand(click.Command):
    """A command whose module is imported only when the command runs or shows its help."""

    def __init__(self, name: str, message: str, module: str, attribute: str = "") -> None:
        super().__init__(name, short_help=message)
        self._module = module
        self._attribute = attribute or name

    def load(self) -> click.Command:
        found: click.Command = getattr(import_module(self._module), self._attribute)
        return found

    def make_context(self, *args: Any, **kwargs: Any) -> click.Context:
        """The context of the real command, so that it parses, completes and runs."""
        return self.load().make_context(*args, **kwargs)


class Program(click.Group):
    """The root of a program. Every error and interruption becomes one printable sentence."""

    def make_context(self, *args: Any, **kwargs: Any) -> click.Context:
        try:
            return super().make_context(*args, **kwargs)
        except click.ClickException as error:
            raise _shown(error) from None

    def invoke(self, ctx: click.Context) -> Any:
        try:
            result = super().invoke(ctx)
            sys.stdout.flush()
            return result
        except DkvError as error:
            raise _shown(self.conclude(error)) from None
        except click.ClickException as error:
            raise _shown(error) from None
        except (KeyboardInterrupt, click.Abort):
            raise CommandError("interrupted", Exit.INTERRUPTED) from None
        except BrokenPipeError:  # the reader has ended, as in `dkvctl list | head`
            return None
        except OSError as error:
            if ctx.invoked_subcommand is None:  # a node: this is a bug, so keep the traceback
                raise
            where = f"{error.filename}: " if error.filename else ""
            raise _shown(CommandError(f"{where}{error.strerror or error}", Exit.USAGE)) from None

    def conclude(self, error: DkvError) -> Exception:
        """The exception that ends the run after `error`."""
        return error


def _shown(error: Exception) -> Exception:
    """The error with a printable message without secrets: it may quote any text that was typed."""
    if isinstance(error, click.ClickException):
        message = redact(_without_password(error))
        message = "\n".join(map(printable, message.split("\n"))) + _origin(error)
        error.message = message  # type: ignore[misc]
    return error


def _without_password(error: click.ClickException) -> str:
    """Return the error's message, without a password that was typed after a flag that prompts."""
    ctx = getattr(error, "ctx", None)
    for flag in ("password", "lock"):
        if ctx is not None and ctx.params.get(flag) is True:
            advice = f"--{flag} takes no value: it prompts for one, or reads standard input"
            return re.sub(r"(?s)Got unexpected extra argument.*", advice, error.message)
    return error.message


def _print_traceback(_kind: object, error: BaseException, _traceback: object) -> None:
    from traceback import format_exception

    sys.stderr.write(redact("".join(format_exception(error))))


def _origin(error: click.ClickException) -> str:
    """A half sentence that says where a refused value comes from; empty if it was typed."""
    ctx = getattr(error, "ctx", None)
    param = getattr(error, "param", None)
    if ctx is None or param is None or getattr(param, "show_envvar", False):  # click says it then
        return ""
    source = ctx.get_parameter_source(param.name)
    if source is ParameterSource.ENVIRONMENT:
        name = param.envvar or f"{ctx.auto_envvar_prefix}_{param.name.upper()}"
        return f"; it comes from the variable {name}"
    if source is ParameterSource.DEFAULT_MAP:
        return "; it comes from the file of variables (.env or --env-file)"
    return ""


def run(program: Callable[[], None]) -> None:
    """Run a program and end the process at once. The interpreter's own clean-up would take a tenth
    of a short command's time."""
    _prepare()
    try:
        program()
    except SystemExit as error:
        is_interrupted = error.code == Exit.INTERRUPTED  # perhaps in a write to a full pipe
        for stream in (sys.stderr,) if is_interrupted else (sys.stdout, sys.stderr):
            with suppress(OSError):  # the error was reported before, or nobody reads any more
                stream.flush()
        os._exit(error.code if isinstance(error.code, int) else error.code is not None)


def restore_default_signals() -> None:
    """Let a signal end the process directly, until the program handles signals itself.

    A node has nothing to clean up before that, and supervisors accept an end by a signal as
    orderly."""
    _change_signals(signal.default_int_handler, signal.SIG_DFL)


def _change_signals(before: object, after: Any) -> None:
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) is before:  # `nohup` has SIGHUP ignored
            signal.signal(number, after)


def _prepare() -> None:
    """Make SIGTERM and SIGHUP act like Ctrl-C, so that a command can clean up, and let the output
    streams accept any text."""
    sys.excepthook = _print_traceback
    gc.set_threshold(50_000)  # while modules are loaded there is no garbage
    for name, how in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:  # closed: the next file or socket would take its number
            setattr(sys, name, open(os.devnull, how))  # noqa: SIM115
    _change_signals(signal.SIG_DFL, signal.default_int_handler)
    for stream in (sys.stdout, sys.stderr):
        stream.reconfigure(errors="backslashreplace")  # type: ignore[union-attr]
