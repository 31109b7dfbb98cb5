"""Saved contexts. A context is a name for a cluster's endpoints and the certificate to use there.

Owns: their files in $XDG_CONFIG_HOME/dkv or ~/.config/dkv, and which context is current. A file
holds the paths of key files, never keys.

    contexts/NAME.json    a context
    current               the name of the current one
"""

import json
import os
from pathlib import Path
from typing import NamedTuple

from dkv.cli.files import writing
from dkv.cli.parameter_types import variable
from dkv.errors import Misconfigured
from dkv.ids import check_name

_ELSEWHERE = "give --endpoint and certificates instead, or set XDG_CONFIG_HOME to another folder"


class Context(NamedTuple):
    """A cluster's endpoints, and the certificate files to use there. Paths are absolute, or
    empty."""

    name: str
    endpoints: tuple[str, ...]
    cert: str = ""
    key: str = ""
    cacert: str = ""
    insecure: bool = False


def config_folder() -> Path:
    """The folder for contexts. Raises `Misconfigured` if there is no home directory."""
    home = variable("XDG_CONFIG_HOME") or ""
    if os.path.isabs(home):
        return Path(home, "dkv")
    try:
        return Path.home() / ".config" / "dkv"
    except RuntimeError:
        message = "there is no home directory to keep contexts in"
        raise Misconfigured(f"{message}: {_ELSEWHERE}") from None


# -- reading: makes no file ----------------------------------------------------------------------
def find_context(name: str) -> Context:
    """The context of that name. If there is none, `Misconfigured` lists the known ones."""
    path = _path(name)
    context = _parse(name, _existing(name))
    if context is None:
        message = f"save the context {name} again (`dkvctl context save`), or delete it"
        raise Misconfigured(f"{path} is damaged: {message}")
    return context


def current_name() -> str:
    """The name of the current context, or an empty string."""
    return (_read(config_folder() / "current") or b"").decode(errors="replace").strip()


def current_context() -> Context | None:
    name = current_name()
    return find_context(name) if name else None


def all_contexts() -> tuple[list[Context], str]:
    """All of them by name, and the name of the current one."""
    return [find_context(name) for name in _names()], current_name()


def _names() -> list[str]:
    try:
        found = os.listdir(config_folder() / "contexts")
    except FileNotFoundError:
        return []
    except OSError as error:
        raise _unreadable(error) from None
    return sorted(f.removesuffix(".json") for f in found if f.endswith(".json"))


def _path(name: str) -> Path:
    return config_folder() / "contexts" / f"{check_name(name, 'context')}.json"


def _existing(name: str) -> bytes:
    text = _read(_path(name))
    if text is None:
        known = ", ".join(_names()) or "none"
        raise Misconfigured(f"there is no context {name!r}; saved contexts: {known}")
    return text


def _read(path: Path) -> bytes | None:
    """The file's content; None if it does not exist."""
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return None
    except OSError as error:
        raise _unreadable(error) from None


def _unreadable(error: OSError) -> Misconfigured:
    return Misconfigured(f"{error.filename} cannot be read: {error.strerror}; {_ELSEWHERE}")


def _parse(name: str, text: bytes) -> Context | None:
    """The context in a file's text; None if it is damaged. Fields of a newer version are
    ignored."""
    try:
        fields = json.loads(text)
        endpoints = tuple(fields["endpoints"])
        more = {f: fields.get(f, default) for f, default in Context._field_defaults.items()}
    except (ValueError, TypeError, KeyError, AttributeError):
        return None
    has_types = all(type(value) is type(Context._field_defaults[f]) for f, value in more.items())
    is_valid = has_types and set(map(type, endpoints)) == {str}
    return Context(name, endpoints, **more) if is_valid else None


# -- writing -------------------------------------------------------------------------------------
def save_context(context: Context) -> None:
    """Save a context durably. It replaces one of the same name."""
    fields = context._asdict()
    del fields["name"]  # the file's name says it
    _write(_path(context.name), json.dumps(fields, indent=2))


def use_context(name: str) -> None:
    """Make the context of that name the current one."""
    find_context(name)
    _write(config_folder() / "current", name)


def delete_context(name: str) -> None:
    """Delete a context, also one whose file is damaged."""
    _existing(name)
    if current_name() == name:
        _delete(config_folder() / "current")
    _delete(_path(name))


def _write(path: Path, text: str) -> None:
    try:
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    except OSError as error:
        message = f"the folder for contexts, {path.parent}, cannot be made: {error.strerror}"
        raise Misconfigured(message) from None
    with writing(path, replace=True) as file:
        file.write(f"{text}\n".encode())


def _delete(path: Path) -> None:
    try:
        path.unlink()
    except OSError as error:
        raise Misconfigured(f"{path} cannot be deleted: {error.strerror}") from None


# -- a cluster that has just been started --------------------------------------------------------
_VARIABLES = ("ENDPOINT", "CERTS", "CERT", "KEY", "CACERT", "INSECURE", "CONTEXT")


def offer_context(context: Context) -> tuple[str, str]:
    """Save a context that the user has not asked for, without replacing anything of the user's.

    Returns the options that the user types after `dkvctl` for this cluster, and a remark, which is
    empty if all went well."""
    name = context.name
    try:
        taken = _read(_path(name))
        known = taken and _parse(name, taken)
        if taken is not None and not (known and known.cacert == context.cacert):
            message = f"The context {name} belongs to another cluster, and was not changed"
            free = f"`dkvctl context delete {name}` frees the name"
            return "", f"{message} ({free}). {_by_variables(context)}"
        save_context(context)
        current = current_name()
        if current not in ("", name) and _read(_path(current)) is not None:
            message = (
                f"Without --context, dkvctl uses {current}, which is still the current context; "
                f"`dkvctl context use {name}` changes that."
            )
            return f" --context {name}", message
        use_context(name)
    except Misconfigured as error:
        return "", f"The context {name} was not saved: {error}. {_by_variables(context)}"
    is_overruled = any(f"DKVCTL_{v}" in os.environ for v in _VARIABLES)
    return f" --context {name}" if is_overruled else "", ""


def _by_variables(context: Context) -> str:
    from shlex import quote  # not for a command that only reads

    files = {"CERT": context.cert, "KEY": context.key, "CACERT": context.cacert}
    pairs = {"ENDPOINT": ",".join(context.endpoints), **files}
    typed = " ".join(f"DKVCTL_{name}={quote(value)}" for name, value in pairs.items())
    return f"To use this cluster, type first:\n  export {typed}"
