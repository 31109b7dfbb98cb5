"""Reads from the code what lasts from version 0.2 on (docs/stability.md), as lists of lines.

Each line is a promise of its own, a name with its meaning. So whatever grows adds lines, and where
a meaning has changed, a line is missing. What commands print as JSON is in `records.py`.
"""

import inspect
import json
import warnings
from collections.abc import Callable, Iterator
from contextlib import redirect_stderr
from io import StringIO
from typing import Any, get_args

import click

import dkv.client
import dkv.testing
from dkv.errors import RULES, Code, DkvError, ExitCode
from dkv.messages.messages import Reason
from dkv.protocol.ops import OPERATIONS
from dkv_actors.process import metrics
from dkv_actors.process.logger import configure_logging, log_event
from dkv_cli.ctl.main import cli
from dkv_cli.entry_point import LazyCommand
from dkv_cli.exit_codes import Exit
from dkv_cli.node.main import dkv as node


# -- the programs --------------------------------------------------------------------------------
def exit_codes() -> Iterator[str]:
    yield from (f"dkv {int(code)} {code.name.lower()}" for code in ExitCode)
    yield from (f"dkvctl {int(code)} {code.name.lower()}" for code in Exit)


def commands(name: str, command: click.Command) -> Iterator[tuple[str, click.Command]]:
    """Yield a command and everything below it, by the words that are typed."""
    command = command.load() if isinstance(command, LazyCommand) else command
    yield name, command
    if isinstance(command, click.Group):
        for each, below in command.commands.items():
            yield from commands(f"{name} {each}", below)


def options() -> Iterator[str]:
    """Yield every command, with its arguments, options, choices and variables."""
    for name, command in (*commands("dkv", node), *commands("dkvctl", cli)):
        yield name
        prefix = command.context_settings.get("auto_envvar_prefix")
        for param in command.params:
            # A hidden option with a variable is one of 0.3, which lasts; the others are internal.
            if not getattr(param, "hidden", False) or prefix or param.envvar:
                yield from _parameter(name, prefix, param)


def _parameter(name: str, prefix: str | None, param: click.Parameter) -> Iterator[str]:
    is_option = isinstance(param, click.Option)
    kind = "" if getattr(param, "is_flag", False) else f" {param.type.name.removesuffix(' range')}"
    many = ", several" if param.multiple or param.nargs < 0 else ""
    for word in param.opts if is_option else (f"<{param.human_readable_name}>",):
        yield f"{name} {word}{kind}{many}"
    if isinstance(param.type, click.Choice):
        yield from (f"{name} {param.opts[-1]}={choice}" for choice in param.type.choices)
    variable = param.envvar or (f"{prefix}_{param.name}".upper() if prefix and is_option else "")
    if variable:
        yield f"{name} {param.opts[-1]} ${variable}"


# -- what programs read --------------------------------------------------------------------------
def metric_names() -> Iterator[str]:
    for name, kind, _words, labels in metrics.METRICS:
        yield f"{name} {kind}"
        yield from (f"{name} label {label}" for label in labels)


def log_lines() -> Iterator[str]:
    """Yield the fields of a line in JSON, and the words that it may have as `reason`."""
    said = StringIO()
    with redirect_stderr(said):
        configure_logging("n1", "info", "json")
        log_event("info", "open", "it serves", b"\1")
    yield from (f"field {name}" for name in json.loads(said.getvalue()))
    yield from (f"reason {reason}" for reason in get_args(Reason))


# -- for programs --------------------------------------------------------------------------------
def protocol() -> Iterator[str]:
    """Yield the operations, with arguments and results in their order, and the error codes."""
    for name, row in OPERATIONS.items():
        yield f"{name}, for {'node' if row.allows_nodes else row.role.name.lower()}"
        for place, each in enumerate(row.arguments, 1):
            default = "required" if each.required else f"default {each.default!r}"
            yield f"{name} argument {place}: {each.name} {each.type.__name__}, {default}"
        parts = row.returns.strip("[]{}").split(", ")
        is_array = row.returns.startswith("[")
        yield from (
            f"{name} result{f' {place}' if is_array else ''}: {part}"
            for place, part in enumerate(parts, 1)
        )
    yield from (f"code {code.name.lower()}: retry {rule.retry}" for code, rule in RULES.items())


def python_client() -> Iterator[str]:
    """Yield the public names of `dkv.client` and `dkv.testing`, with parameters, fields and
    bases."""
    modules = dkv.client, dkv.testing
    exports = {name: getattr(module, name) for module in modules for name in module.__all__}
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        exports["Answer"] = dkv.client.Response
    for name, found in exports.items():
        yield name
        if issubclass(found, DkvError):
            yield from (f"{name} is a {base.__name__}" for base in found.__bases__)
        elif issubclass(found, tuple):
            yield from (f"{name} field {n}: {f}" for n, f in enumerate(found._fields, 1))
        elif issubclass(found, dict):
            if name not in ("NodeStatus", "TailPage"):  # Diagnostics may change in any release.
                yield from (f"{name} key {key}" for key in found.__annotations__)
        elif found is not Code:
            if name in ("Client", "AsyncClient"):  # nobody else makes the others
                yield from _signature(name, found)
            for method, value in inspect.getmembers(found):
                if not method.startswith("_") and method != "after_fork":  # called by the library
                    yield f"{name}.{method}"
                    yield from _signature(f"{name}.{method}", value) if callable(value) else ()
    error = dkv.client.RequestError(Code.BUSY, "")
    yield from (f"RequestError has {attribute}" for attribute in vars(error))


def _signature(name: str, function: Any) -> Iterator[str]:
    parameters = inspect.signature(function).parameters
    decorated = function.__init__ if isinstance(function, type) else function
    for old, new in getattr(decorated, "deprecated_keywords", {}).items():
        if new in parameters:
            yield f"{name} parameter: {old}={parameters[new].default!r}"
    for place, param in enumerate(parameters.values()):
        if param.name == "self":
            continue
        default = "" if param.default is param.empty else f"={param.default!r}"
        by_place = f" {place}" if param.kind is param.POSITIONAL_OR_KEYWORD else ""
        yield f"{name} parameter{by_place}: {param.name}{default}"


LISTS: dict[str, Callable[[], Iterator[str]]] = {
    "exit_codes": exit_codes,
    "log_lines": log_lines,
    "metrics": metric_names,
    "options": options,
    "protocol": protocol,
    "python_client": python_client,
}
