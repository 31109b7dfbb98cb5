"""Save, select and delete contexts: named connection settings, as in kubectl.

The functions raise `Misconfigured` if a context does not exist or a file cannot be written.
"""

import json
from pathlib import Path

from dkv._errors import Misconfigured
from dkv._host.output_files import check_output, open_output
from dkv.client._config.contexts import (
    Context,
    config_directory,
    context_path,
    current_name,
    find_context,
    read_context_file,
)


def save_context(context: Context, extra_fields: dict[str, object] | None = None) -> None:
    """Save a context durably, replacing any context of the same name.

    Args:
        context: The context.
        extra_fields: Further fields for its file, which clients ignore.
    """
    fields = context._asdict() | (extra_fields or {})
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
    check_output(path)
    try:
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    except OSError as error:
        message = f"cannot create context directory {path.parent}: {error.strerror}"
        raise Misconfigured(message) from None
    with open_output(path, replace=True, secret=False) as file:
        file.write(f"{text}\n".encode())


def _delete(path: Path) -> None:
    try:
        path.unlink()
    except OSError as error:
        raise Misconfigured(f"cannot delete {path}: {error.strerror}") from None
