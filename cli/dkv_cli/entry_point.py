"""Start-up code shared by `dkv` and `dkvctl`: lazy commands, error reporting and signals.

Imports dominate the run time of a short command, so this module imports only what every command
needs.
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
lazy from traceback import format_exception

import click
from click.core import ParameterSource

from dkv._errors import DkvError
from dkv._host.platforms import normalise_standard_streams, require_posix
from dkv._host.signals import existing_signals
from dkv._input.variable_names import check_spelling
from dkv._text.escaping import printable, printable_lines
from dkv._text.redaction import redact
from dkv_cli.exit_codes import CommandError, Exit

ENV_FILE = "env_file"  # The key of `click.Context.meta` for the file of `dkv --env-file`.


class LazyCommand(click.Command):
    """A command whose module is imported only when the command runs or shows its help.

    Args:
        name: The command's name.
        short_help: The summary in the parent command's help.
        module: The module that defines the real command.
        attribute: The real command's name in that module. Defaults to `name`.
    """

    def __init__(self, name: str, short_help: str, module: str, attribute: str = "") -> None:
        super().__init__(name, short_help=short_help)
        self._module = module
        self._attribute = attribute or name

    def load(self) -> click.Command:
        """Import and return the real command."""
        command: click.Command = getattr(import_module(self._module), self._attribute)
        return command

    def make_context(self, *args: Any, **kwargs: Any) -> click.Context:
        """Delegate to the real command, which then does the parsing, completion and execution."""
        return self.load().make_context(*args, **kwargs)


class CheckedCommand(click.Command):
    """A command that shows its help in any environment, but does not run in a misspelt one."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the arguments. If one is missing, its variable may be misspelt."""
        try:
            return super().parse_args(ctx, args)
        except click.MissingParameter:
            check_variables(ctx)
            raise

    def invoke(self, ctx: click.Context) -> Any:
        """Check the environment, and run the command."""
        check_variables(ctx)
        return super().invoke(ctx)


def check_variables(ctx: click.Context) -> None:
    """Raise `Misconfigured` if a variable is a misspelling of a setting that is not given."""
    program = ctx.find_root().command
    if not isinstance(program, Program):
        return
    options = {
        option.lstrip("-").replace("-", "_").upper()
        for context in (ctx, ctx.find_root())
        for param in context.command.params
        if context.get_parameter_source(param.name or "") is ParameterSource.COMMANDLINE
        for option in param.opts
    }
    if "RECIPIENTS_FILE" in options:
        options.add("RECIPIENT")
    given = [
        name for name in program.settings if re.sub("^DKV(CTL|_BACKUP)?_", "", name) in options
    ]
    if file := ctx.meta.get(ENV_FILE):
        variables = file.values | {name: value for name, value in os.environ.items() if value}
        check_spelling(program.settings, given, variables, file.locations)
    else:
        check_spelling(program.settings, given)


class PosixCommand(CheckedCommand):
    """A command that shows its help on Windows, but refuses to run there."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Report an unsupported platform before any error in the arguments."""
        if not ctx.resilient_parsing and set(args).isdisjoint(ctx.help_option_names):
            require_posix(f"`{ctx.command_path}`")
        return super().parse_args(ctx, args)


class CommandGroup(click.Group):
    """A group whose help wraps long command summaries, which click would truncate."""

    command_class: type[click.Command] | None = CheckedCommand

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List each visible command with its complete summary."""
        rows = [
            (name, self.commands[name].get_short_help_str(limit=sys.maxsize))
            for name in self.list_commands(ctx)
            if not self.commands[name].hidden
        ]
        with formatter.section("Commands"):
            formatter.write_dl(rows)


class Program(CommandGroup):
    """A root command that reports expected errors as a message instead of a traceback.

    Attributes:
        settings: The environment variables that the program reads.
    """

    settings: tuple[str, ...] = ()

    def main(self, *args: Any, **kwargs: Any) -> Any:
        """Run the program. On Windows, click would expand `*`, `~` and `%NAME%` in values."""
        return super().main(*args, **kwargs, windows_expand_args=False)

    def make_context(self, *args: Any, **kwargs: Any) -> click.Context:
        """Parse the arguments, and sanitize any usage error."""
        try:
            return super().make_context(*args, **kwargs)
        except click.ClickException as error:
            raise _sanitize(error) from None

    def invoke(self, ctx: click.Context) -> Any:
        """Run the command, and convert expected exceptions to click errors."""
        try:
            result = super().invoke(ctx)
            sys.stdout.flush()
            return result
        except DkvError as error:
            raise _sanitize(self.convert_error(error)) from None
        except click.ClickException as error:
            raise _sanitize(error) from None
        except (KeyboardInterrupt, click.Abort) as interrupt:
            message = "; ".join(["interrupted", *getattr(interrupt, "__notes__", ())])
            raise CommandError(message, Exit.INTERRUPTED) from None
        except BrokenPipeError:  # The reader exited, as in `dkvctl list | head`.
            return None
        except OSError as error:
            if ctx.invoked_subcommand is None and not isinstance(error, PermissionError):
                # Without a subcommand, `dkv` runs a node. There, any other OSError is a bug, so
                # keep the traceback.
                raise
            location = f"{error.filename}: " if error.filename else ""
            raise _sanitize(
                CommandError(f"{location}{error.strerror or error}", Exit.USAGE)
            ) from None

    def convert_error(self, error: DkvError) -> Exception:
        """Return the exception to raise in place of `error`. Subclasses may override this."""
        return error


def _sanitize(error: Exception) -> Exception:
    """Redact secrets and escape control characters, because the message may quote user input."""
    if isinstance(error, click.ClickException):
        message = redact(_hide_password_argument(error))
        if message.startswith("Got unexpected extra argument"):  # Click repeats it as it is.
            message = printable(message)
        message = printable_lines(message) + _describe_value_source(error)
        error.message = message  # type: ignore[misc]
    return error


def _hide_password_argument(error: click.ClickException) -> str:
    """Return the error's message, without any password that the user typed as an argument.

    --password takes no value, because it prompts for one. Given `--password SECRET`, click would
    quote SECRET as an unexpected extra argument.
    """
    ctx = getattr(error, "ctx", None)
    for flag in ("password", "lock"):  # --lock prompts for a passphrase to encrypt a key.
        if ctx is not None and ctx.params.get(flag) is True:
            hint = (
                f"--{flag} takes no value; enter the secret at the prompt, or pipe it to standard "
                "input"
            )
            return re.sub(r"(?s)Got unexpected extra argument.*", hint, error.message)
    return error.message


def _print_traceback(_kind: object, error: BaseException, _traceback: object) -> None:
    sys.stderr.write(redact("".join(format_exception(error))))


def _describe_value_source(error: click.ClickException) -> str:
    """Return a message suffix that names the variable or file that an invalid value came from."""
    ctx = getattr(error, "ctx", None)
    param = getattr(error, "param", None)
    # With show_envvar, click names the variable itself.
    if ctx is None or param is None or getattr(param, "show_envvar", False):
        return ""
    source = ctx.get_parameter_source(param.name)
    if source is ParameterSource.ENVIRONMENT:
        # Click tries the explicit variable first, then the variable named after the parameter.
        if param.envvar and os.environ.get(param.envvar):
            name = param.envvar
        else:
            name = f"{ctx.auto_envvar_prefix}_{param.name.upper()}"
        return f" (set by the environment variable {name})"
    if source is ParameterSource.DEFAULT_MAP:
        return " (set in the file given by --env-file)"
    return ""


def run(program: Callable[[], None]) -> None:
    """Run a program, then exit the process without finalizing the interpreter.

    Finalization would account for a tenth of a short command's run time.
    """
    _set_up_process()
    try:
        program()
    except SystemExit as error:
        # The interrupt may have aborted a write to a full pipe, where a flush would block again.
        is_interrupted = error.code == Exit.INTERRUPTED
        for stream in (sys.stderr,) if is_interrupted else (sys.stdout, sys.stderr):
            with suppress(OSError):  # Already reported, or the reader has exited.
                stream.flush()
        os._exit(error.code if isinstance(error.code, int) else error.code is not None)


def restore_default_signals() -> None:
    """Let SIGTERM and SIGHUP terminate the process until it installs its own handlers.

    A node has nothing to clean up before then, and service managers treat termination by these
    signals as a clean exit.
    """
    _replace_signal_handlers(signal.default_int_handler, signal.SIG_DFL)


def _replace_signal_handlers(old_handler: object, new_handler: Any) -> None:
    for signum in existing_signals("SIGTERM", "SIGHUP", "SIGBREAK"):
        # Leave other handlers alone: under `nohup`, SIGHUP must stay ignored.
        if signal.getsignal(signum) is old_handler:
            signal.signal(signum, new_handler)


def _set_up_process() -> None:
    sys.excepthook = _print_traceback
    # Imports allocate many objects but create no garbage, so collect less often.
    gc.set_threshold(50_000)
    # Reopen closed standard streams, or the next file or socket would get their descriptor.
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            setattr(sys, name, open(os.devnull, mode))  # noqa: SIM115
    normalise_standard_streams()
    # Treat SIGTERM, SIGHUP and Ctrl-Break like Ctrl-C, so that commands can clean up.
    _replace_signal_handlers(signal.SIG_DFL, signal.default_int_handler)
    for stream in (sys.stdout, sys.stderr):
        stream.reconfigure(errors="backslashreplace")  # type: ignore[union-attr]
