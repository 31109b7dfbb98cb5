"""Save, select and delete contexts: named connection settings, as in kubectl.

The functions raise `Misconfigured` if a context does not exist or a file cannot be written.
"""

import json
import os
from pathlib import Path
from shlex import quote
from typing import NamedTuple

from dkv._errors import Misconfigured
from dkv._host.output_files import open_output
from dkv.client._config.contexts import (
    Context,
    config_directory,
    context_path,
    current_name,
    find_context,
    parse_context,
    read_context_file,
    read_if_exists,
)
from dkv.client._config.target import VARIABLES


def save_context(context: Context) -> None:
    """Save a context durably, replacing any context of the same name."""
    fields = context._asdict()
    del fields["name"]  # The file name is the context's name.
    _write(context_path(context.name), json.dumps(fields, indent=2))


def use_context(name: str) -> None:
    """Make the context of that name the current one."""
    find_context(name)  # Raises if the context is missing or corrupt.
    _write(config_directory() / "current", name)


def delete_context(name: str) -> None:
    """Delete a context, even if its file is corrupt."""
    read_context_file(name)  # Raises if the context does not exist.
    if current_name() == name:
        _delete(config_directory() / "current")
    _delete(context_path(name))


def _write(path: Path, text: str) -> None:
    try:
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    except OSError as error:
        message = f"cannot create context directory {path.parent}: {error.strerror}"
        raise Misconfigured(message) from None
    with open_output(path, replace=True) as file:
        file.write(f"{text}\n".encode())


def _delete(path: Path) -> None:
    try:
        path.unlink()
    except OSError as error:
        raise Misconfigured(f"cannot delete {path}: {error.strerror}") from None


class ContextUsage(NamedTuple):
    """How the user can reach a cluster after `offer_context`.

    Attributes:
        options: The options to append to `dkvctl`, with a leading space, or "" if none are needed.
        note: Why the context was not saved or not made current, or "".
    """

    options: str = ""
    note: str = ""


def offer_context(context: Context) -> ContextUsage:
    """Save and select a context for a new local cluster, without overriding the user's settings.

    Another cluster's context of the same name is not replaced, and an existing current context
    stays current. Failures are reported in the result instead of being raised.
    """
    name = context.name
    context_option = f" --context {name}"
    try:
        existing_text = read_if_exists(context_path(name))
        existing = existing_text and parse_context(name, existing_text)
        # The path of the trust file (`cacert`) tells whether both contexts are for one cluster.
        if existing_text is not None and not (existing and existing.cacert == context.cacert):
            message = f"Context {name} belongs to another cluster and was not changed"
            hint = f"remove it with `dkvctl context delete {name}`"
            return ContextUsage(note=f"{message} ({hint}). {_format_export_hint(context)}")
        save_context(context)
        current = current_name()
        if current not in ("", name) and read_if_exists(context_path(current)) is not None:
            message = (
                f"The current context is still {current}. To make this cluster the default, run "
                f"`dkvctl context use {name}`."
            )
            return ContextUsage(context_option, message)
        use_context(name)
    except Misconfigured as error:
        return ContextUsage(
            note=f"Cannot save context {name}: {error}. {_format_export_hint(context)}"
        )
    # Environment variables take precedence over the current context, but not over --context.
    is_overridden = any(variable in os.environ for variable in VARIABLES.values())
    return ContextUsage(context_option if is_overridden else "")


def _format_export_hint(context: Context) -> str:
    files = {"CERT": context.cert, "KEY": context.key, "CACERT": context.cacert}
    variables = {"ENDPOINT": ",".join(context.endpoints), **files}
    assignments = " ".join(f"DKVCTL_{name}={quote(value)}" for name, value in variables.items())
    return f"To use this cluster, first run:\n  export {assignments}"
