"""Read saved contexts. As in kubectl, a context is a named set of endpoints and credentials.

`dkvctl context` writes these files under $XDG_CONFIG_HOME/dkv, or else ~/.config/dkv (on Windows,
%APPDATA%/dkv). They contain the paths of key files, never the keys themselves.

    contexts/NAME.json    one context
    current               the name of the current context
"""

import json
import os
from io import BytesIO
from pathlib import Path
from typing import NamedTuple

from dkv._errors import Misconfigured
from dkv._host.platforms import user_config_directory
from dkv._ids import check_name
from dkv._input.text_files import read_text
from dkv._input.variables import read_variable
from dkv.client._config.bundle import BundleText

_MAX_FILE_BYTES = 64 * 1024
_REMEDY = (
    "set XDG_CONFIG_HOME to an accessible directory, or pass --endpoint and credentials instead "
    "of using a context"
)


class Context(NamedTuple):
    """A cluster's endpoints and the credentials for it.

    The credentials are either three files (`cert`, `key` and `cacert`) or a bundle that combines
    them. An `insecure` context needs none. Paths are absolute, or empty if unset.

    Attributes:
        name: The name under which the context is saved, or an empty string.
        endpoints: The node addresses. If empty, the bundle's endpoints are used.
        cert: The path of the client certificate.
        key: The path of its secret key.
        cacert: The path of the trust file.
        insecure: Whether to connect without certificates.
        bundle: The path or contents of a credential bundle (`bundle.py`). Only a path is saved.
    """

    name: str
    endpoints: tuple[str, ...]
    cert: str = ""
    key: str = ""
    cacert: str = ""
    insecure: bool = False
    bundle: str | BundleText = ""

    @property
    def has_credentials(self) -> bool:
        """Whether the context has a complete set of credentials, or needs none."""
        return bool(self.insecure or self.bundle or (self.cert and self.key and self.cacert))


def config_directory() -> Path:
    """Return the directory for saved contexts.

    Raises:
        Misconfigured: The user has no home directory.
    """
    home = read_variable("XDG_CONFIG_HOME") or ""
    if os.path.isabs(home):
        return Path(home, "dkv")
    try:
        return user_config_directory() / "dkv"
    except RuntimeError:
        message = "cannot locate saved contexts because this user has no home directory"
        raise Misconfigured(f"{message}: {_REMEDY}") from None


def find_context(name: str) -> Context:
    """Load the saved context with this name.

    Raises:
        Misconfigured: The context does not exist, or its file is unreadable or corrupt.
    """
    path = context_path(name)
    context = parse_context(name, read_context_file(name))
    if context is None:
        message = f"delete it, or recreate it with `dkvctl context save {name}`"
        raise Misconfigured(f"context file {path} is corrupt; {message}")
    return context


def current_name() -> str:
    """Return the name of the current context, or an empty string if there is none."""
    path = config_directory() / "current"
    return _decode(path, read_if_exists(path) or b"").strip()


def current_context() -> Context | None:
    """Load the current context, or return None if there is none."""
    name = current_name()
    return find_context(name) if name else None


def all_contexts() -> tuple[list[Context], str]:
    """Return all saved contexts, sorted by name, and the name of the current context."""
    return [find_context(name) for name in _list_names()], current_name()


def _list_names() -> list[str]:
    try:
        file_names = os.listdir(config_directory() / "contexts")
    except FileNotFoundError:
        return []
    except OSError as error:
        raise _read_error(error) from None
    return sorted(name.removesuffix(".json") for name in file_names if name.endswith(".json"))


def context_path(name: str) -> Path:
    """Return the path of a context's file.

    Raises:
        Misconfigured: The name is invalid.
    """
    return config_directory() / "contexts" / f"{check_name(name, 'context')}.json"


def read_context_file(name: str) -> bytes:
    """Return the contents of a context's file.

    Raises:
        Misconfigured: The file is unreadable or does not exist.
    """
    text = read_if_exists(context_path(name))
    if text is None:
        names = ", ".join(_list_names()) or "none"
        raise Misconfigured(f"context {name!r} not found (saved contexts: {names})")
    return text


def read_if_exists(path: Path) -> bytes | None:
    """Return a file's contents, or None if it does not exist.

    Raises:
        Misconfigured: The file is unreadable.
    """
    try:
        with path.open("rb") as file:
            return file.read(_MAX_FILE_BYTES + 1)  # `_decode` refuses the extra byte.
    except FileNotFoundError:
        return None
    except OSError as error:
        raise _read_error(error) from None


def _decode(path: Path, data: bytes) -> str:
    return read_text(BytesIO(data), str(path), _MAX_FILE_BYTES)


def _read_error(error: OSError) -> Misconfigured:
    return Misconfigured(f"cannot read {error.filename}: {error.strerror}; {_REMEDY}")


def parse_context(name: str, text: bytes) -> Context | None:
    """Parse a context's file, ignoring unknown fields. Return None if the file is corrupt.

    Raises:
        Misconfigured: The file is too large, or is not UTF-8.
    """
    defaults = Context._field_defaults
    try:
        fields = json.loads(_decode(context_path(name), text))
        endpoints = tuple(fields["endpoints"])
        options = {field: fields.get(field, default) for field, default in defaults.items()}
    except ValueError, TypeError, KeyError, AttributeError, RecursionError:
        return None
    if any(type(value) is not type(defaults[field]) for field, value in options.items()):
        return None
    if not all(isinstance(endpoint, str) for endpoint in endpoints):
        return None
    if not endpoints and not options["bundle"]:
        return None
    return Context(name, endpoints, **options)
