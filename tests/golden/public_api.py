"""Describes the stable public API (docs/stability.md) as lines of text, by introspection.

Each line states one fact, such as an option and its type. A compatible change therefore only adds
lines, while a breaking change makes a line disappear. JSON output is covered by json_fields.py.
"""

import inspect
import json
import re
from collections.abc import Callable, Iterator
from contextlib import redirect_stderr
from enum import StrEnum
from io import StringIO
from typing import Any, get_args

import click
from msgspec import Struct

import dkv.client
import dkv.recipes
import dkv.testing
from dkv._errors import RULES, Code, DkvError, ExitCode
from dkv._protocol.ops import OPERATIONS
from dkv._protocol.schema import BuiltInRole, OperationKind
from dkv._protocol.status import NodeStatus
from dkv._text.missing_attribute import MissingAttribute
from dkv_actors.core.messages.messages import Reason
from dkv_actors.runtime.etcd_port.metrics import ETCD_METRICS
from dkv_actors.runtime.logger import configure_logging, log_event
from dkv_actors.runtime.monitoring import metrics
from dkv_cli.exit_codes import Exit
from dkv_services.backup.agent.metrics import BACKUP_METRICS
from dkv_services.monitor.metrics import MONITOR_METRICS
from tests.support.project.cli_commands import COMMANDS
from tests.support.protocol.results import result_fields, wire_type

_PROVISIONAL = "execute"


def describe_exit_codes() -> Iterator[str]:
    yield from (f"dkv {int(code)} {code.name.lower()}" for code in ExitCode)
    yield from (f"dkvctl {int(code)} {code.name.lower()}" for code in Exit)


def describe_options() -> Iterator[str]:
    """Yield every command, with its arguments, options, choices and environment variables."""
    for name, command in COMMANDS.items():
        yield name
        prefix = command.context_settings.get("auto_envvar_prefix")
        for param in command.params:
            if not getattr(param, "hidden", False):
                yield from _describe_parameter(name, prefix, param)


def _describe_parameter(name: str, prefix: str | None, param: click.Parameter) -> Iterator[str]:
    is_option = isinstance(param, click.Option)
    kind = "" if getattr(param, "is_flag", False) else f" {param.type.name.removesuffix(' range')}"
    multiple = ", several" if param.multiple or param.nargs < 0 else ""
    for spelling in param.opts if is_option else (f"<{param.human_readable_name}>",):
        yield f"{name} {spelling}{kind}{multiple}"
    if isinstance(param.type, click.Choice):
        yield from (f"{name} {param.opts[-1]}={choice}" for choice in param.type.choices)
    has_variable = prefix and getattr(param, "allow_from_autoenv", False)
    variable = param.envvar or (f"{prefix}_{param.name}".upper() if has_variable else "")
    if variable:
        yield f"{name} {param.opts[-1]} ${variable}"


def describe_metrics() -> Iterator[str]:
    for metric in (
        *metrics.METRICS,
        *BACKUP_METRICS,
        *MONITOR_METRICS,
        *(metric.description for metric in ETCD_METRICS),
    ):
        yield f"{metric.name} {metric.kind}"
        yield from (f"{metric.name} label {label}" for label in metric.labels)


def describe_log_lines() -> Iterator[str]:
    """Yield the fields of a JSON log line, and the possible values of its `reason` field."""
    stderr = StringIO()
    with redirect_stderr(stderr):
        configure_logging("n1", "info", "json")
        # Any line will do. The arguments are severity, reason, message and request id.
        log_event("info", "ready", "it serves", b"\1")
    yield from (f"field {name}" for name in json.loads(stderr.getvalue()))
    yield from (f"reason {reason}" for reason in get_args(Reason))


def _describe_callers(operation: OperationKind) -> str:
    """Name who may call it: a holder of a node certificate, anyone, or a minimum role."""
    if operation.allows_nodes:
        return "node"
    return "anyone" if operation.role is BuiltInRole.NONE else operation.role.label


def describe_protocol() -> Iterator[str]:
    """Yield the operations, with arguments and results in their order, and the error codes."""
    for name, operation in OPERATIONS.items():
        yield f"{name}, for {_describe_callers(operation)}"
        for position, argument in enumerate(operation.arguments, 1):
            default = "required" if argument.required else f"default {argument.default!r}"
            yield f"{name} argument {position}: {argument.name} {argument.type.__name__}, {default}"
        parts = [" ".join(field).strip() for field in result_fields(operation.returns)]
        is_array = wire_type(operation.returns) == "array"
        for position, part in enumerate(parts, 1):
            label = f"result {position}" if is_array else "result"
            yield f"{name} {label}: {part}"
    # `RULES` specifies for each error code whether a client may retry.
    yield from (f"code {code.name.lower()}: retry {rule.retry}" for code, rule in RULES.items())


def describe_python_client() -> Iterator[str]:
    """Yield the exports of the public packages, with parameters, fields and bases."""
    modules = dkv.client, dkv.recipes, dkv.testing
    exports = {name: getattr(module, name) for module in modules for name in module.__all__}
    for name, cls in exports.items():
        yield name
        if name in ("DELETE", "RawPrefix"):  # These are markers without members of their own.
            continue
        if cls is not NodeStatus:
            yield from (f"{name}.{attribute}" for attribute in _find_attributes(cls))
        if inspect.isfunction(cls):
            yield from _describe_signature(name, cls)
        elif issubclass(cls, StrEnum):
            yield from (f"{name}.{member.name} = {member}" for member in cls)
        elif issubclass(cls, DkvError):
            yield from (f"{name} is a {base.__name__}" for base in cls.__bases__)
        elif issubclass(cls, tuple):
            yield from (f"{name} field {n}: {f}" for n, f in enumerate(cls._fields, 1))
        elif issubclass(cls, Struct):
            if cls is not NodeStatus:  # Diagnostics may change in any release.
                yield from (f"{name}.{field}" for field in cls.__struct_fields__ if field[0] != "_")
        elif issubclass(cls, dict):
            yield from (f"{name} key {key}" for key in cls.__annotations__)
        elif cls is not Code:
            # Only the constructors of clients and recipes are public.
            if name in ("Client", "AsyncClient") or _is_recipe(cls):
                yield from _describe_signature(name, cls)
            for method, value in inspect.getmembers(cls):
                is_advice = isinstance(value, MissingAttribute)
                is_internal = is_advice or ":meta private:" in (value.__doc__ or "")
                is_internal |= issubclass(cls, str) and hasattr(str, method)
                if not method.startswith("_") and not is_internal and method != _PROVISIONAL:
                    yield f"{name}.{method}"
                    if callable(value):
                        yield from _describe_signature(f"{name}.{method}", value)
    error = dkv.client.RequestError(Code.BUSY, "")
    yield from (f"RequestError has {attribute}" for attribute in vars(error))


def _find_attributes(cls: type) -> Iterator[str]:
    """Yield the properties, and the instance attributes that the docstrings list."""
    for base in getattr(cls, "__mro__", ()):
        yield from (
            name
            for name, value in vars(base).items()
            if isinstance(value, property) and not name.startswith("_")
        )
        section = re.search(r"^Attributes:\n((?: .*\n?)+)", inspect.getdoc(base) or "", re.M)
        if section and not issubclass(cls, tuple):
            yield from re.findall(r"^    ([a-z]\w*):", section[1], re.M)


def _is_recipe(cls: type) -> bool:
    """Return whether applications create this class of `dkv.recipes`, by passing it a client."""
    return cls.__name__ in dkv.recipes.__all__ and "kv" in inspect.signature(cls).parameters


def _describe_signature(name: str, function: Any) -> Iterator[str]:
    parameters = inspect.signature(function).parameters
    for position, param in enumerate(parameters.values()):
        if param.name == "self":
            continue
        default = "" if param.default is param.empty else f"={param.default!r}"
        position_label = f" {position}" if param.kind is param.POSITIONAL_OR_KEYWORD else ""
        yield f"{name} parameter{position_label}: {param.name}{default}"


# Maps the name of each golden file to the function that generates its lines.
GENERATORS: dict[str, Callable[[], Iterator[str]]] = {
    "exit_codes": describe_exit_codes,
    "log_lines": describe_log_lines,
    "metrics": describe_metrics,
    "options": describe_options,
    "protocol": describe_protocol,
    "python_client": describe_python_client,
}
