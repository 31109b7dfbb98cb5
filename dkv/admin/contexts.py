"""Save, choose and delete contexts. `dkv.client.contexts` describes and reads their files."""

import json
import os
from pathlib import Path

from dkv.client.contexts import (
    Context,
    config_directory,
    context_path,
    current_name,
    find_context,
    parse_context,
    read_context_file,
    read_if_exists,
)
from dkv.client.target import VARIABLES
from dkv.errors import Misconfigured
from dkv.host.output_files import open_output


def save_context(context: Context) -> None:
    """Save a context durably. It replaces one of the same name."""
    fields = context._asdict()
    del fields["name"]  # the file's name says it
    _write(context_path(context.name), json.dumps(fields, indent=2))


def use_context(name: str) -> None:
    """Make the context of that name the current one."""
    find_context(name)
    _write(config_directory() / "current", name)


def delete_context(name: str) -> None:
    """Delete a context, also one whose file is damaged."""
    read_context_file(name)
    if current_name() == name:
        _delete(config_directory() / "current")
    _delete(context_path(name))


def _write(path: Path, text: str) -> None:
    try:
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    except OSError as error:
        message = f"the folder for contexts, {path.parent}, cannot be made: {error.strerror}"
        raise Misconfigured(message) from None
    with open_output(path, replace=True) as file:
        file.write(f"{text}\n".encode())


def _delete(path: Path) -> None:
    try:
        path.unlink()
    except OSError as error:
        raise Misconfigured(f"{path} cannot be deleted: {error.strerror}") from None


# -- a cluster that has just been started --------------------------------------------------------
def offer_context(context: Context) -> tuple[str, str]:
    """Save a context that the user has not asked for, without replacing anything of the user's.

    Returns the options that the user types after `dkvctl` for this cluster, and a remark, which is
    empty if all went well."""
    name = context.name
    try:
        taken = read_if_exists(context_path(name))
        known = taken and parse_context(name, taken)
        if taken is not None and not (known and known.cacert == context.cacert):
            message = f"The context {name} belongs to another cluster, and was not changed"
            free = f"`dkvctl context delete {name}` frees the name"
            return "", f"{message} ({free}). {_by_variables(context)}"
        save_context(context)
        current = current_name()
        if current not in ("", name) and read_if_exists(context_path(current)) is not None:
            message = (
                f"Without --context, dkvctl uses {current}, which is still the current context; "
                f"`dkvctl context use {name}` changes that."
            )
            return f" --context {name}", message
        use_context(name)
    except Misconfigured as error:
        return "", f"The context {name} was not saved: {error}. {_by_variables(context)}"
    is_overruled = any(variable in os.environ for variable in VARIABLES.values())
    return f" --context {name}" if is_overruled else "", ""


def _by_variables(context: Context) -> str:
    from shlex import quote  # not for a command that only reads

    files = {"CERT": context.cert, "KEY": context.key, "CACERT": context.cacert}
    pairs = {"ENDPOINT": ",".join(context.endpoints), **files}
    typed = " ".join(f"DKVCTL_{name}={quote(value)}" for name, value in pairs.items())
    return f"To use this cluster, type first:\n  export {typed}"
