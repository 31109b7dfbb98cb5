"""Read saved contexts. A context is a name for a cluster's endpoints and the credentials for it.

`dkvctl context` writes the files, in $XDG_CONFIG_HOME/dkv or ~/.config/dkv. They hold the paths of
key files, never keys.

    contexts/NAME.json    a context
    current               the name of the current one
"""

import json
import os
from pathlib import Path
from typing import NamedTuple

from dkv.client.bundle import BundleText
from dkv.errors import Misconfigured
from dkv.host.variables import read_variable
from dkv.ids import check_name

_REMEDY = "give --endpoint and certificates instead, or set XDG_CONFIG_HOME to another folder"


class Context(NamedTuple):
    """A cluster's endpoints, and the credentials to use there: three files, a bundle, or
    `insecure`. Paths are absolute, or empty. Without endpoints, those of the bundle count."""

    name: str
    endpoints: tuple[str, ...]
    cert: str = ""
    key: str = ""
    cacert: str = ""
    insecure: bool = False
    bundle: str | BundleText = ""  # text is never saved

    @property
    def has_credentials(self) -> bool:
        return bool(self.insecure or self.bundle or (self.cert and self.key and self.cacert))


def config_directory() -> Path:
    """The folder for contexts. Raises `Misconfigured` if there is no home directory."""
    home = read_variable("XDG_CONFIG_HOME") or ""
    if os.path.isabs(home):
        return Path(home, "dkv")
    try:
        return Path.home() / ".config" / "dkv"
    except RuntimeError:
        message = "there is no home directory to keep contexts in"
        raise Misconfigured(f"{message}: {_REMEDY}") from None


def find_context(name: str) -> Context:
    """The context of that name. If there is none, `Misconfigured` lists the known ones."""
    path = context_path(name)
    context = parse_context(name, read_context_file(name))
    if context is None:
        message = f"save the context {name} again (`dkvctl context save`), or delete it"
        raise Misconfigured(f"{path} is damaged: {message}")
    return context


def current_name() -> str:
    """The name of the current context, or an empty string."""
    return (read_if_exists(config_directory() / "current") or b"").decode(errors="replace").strip()


def current_context() -> Context | None:
    name = current_name()
    return find_context(name) if name else None


def all_contexts() -> tuple[list[Context], str]:
    """All of them by name, and the name of the current one."""
    return [find_context(name) for name in _list_names()], current_name()


def _list_names() -> list[str]:
    try:
        file_names = os.listdir(config_directory() / "contexts")
    except FileNotFoundError:
        return []
    except OSError as error:
        raise _read_error(error) from None
    return sorted(f.removesuffix(".json") for f in file_names if f.endswith(".json"))


def context_path(name: str) -> Path:
    return config_directory() / "contexts" / f"{check_name(name, 'context')}.json"


def read_context_file(name: str) -> bytes:
    """The content of a context's file. If there is none, `Misconfigured` lists the known ones."""
    text = read_if_exists(context_path(name))
    if text is None:
        known = ", ".join(_list_names()) or "none"
        raise Misconfigured(f"there is no context {name!r}; saved contexts: {known}")
    return text


def read_if_exists(path: Path) -> bytes | None:
    """The file's content; None if it does not exist."""
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return None
    except OSError as error:
        raise _read_error(error) from None


def _read_error(error: OSError) -> Misconfigured:
    return Misconfigured(f"{error.filename} cannot be read: {error.strerror}; {_REMEDY}")


def parse_context(name: str, text: bytes) -> Context | None:
    """The context in a file's text; None if it is damaged. Fields of a newer version are
    ignored."""
    try:
        fields = json.loads(text)
        endpoints = tuple(fields["endpoints"])
        options = {f: fields.get(f, default) for f, default in Context._field_defaults.items()}
    except (ValueError, TypeError, KeyError, AttributeError):
        return None
    has_types = all(type(value) is type(Context._field_defaults[f]) for f, value in options.items())
    is_valid = has_types and set(map(type, endpoints)) <= {str} and (endpoints or options["bundle"])
    return Context(name, endpoints, **options) if is_valid else None
