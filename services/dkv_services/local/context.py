"""Save the local cluster's context, and tell the user how to reach the cluster.

A context that `dkv local` saved belongs to that cluster while it runs, and after that to the next
one that starts. Any other context belongs to the user, as does the choice of the current context.
"""

import json
import os
import shlex
import zlib
from pathlib import Path

from dkv._errors import Misconfigured
from dkv._host.file_lock import lock_file
from dkv._host.shared_directories import find_entry
from dkv.client._config.contexts import (
    Context,
    context_path,
    current_name,
    parse_context,
    read_if_exists,
)
from dkv.client._config.target import VARIABLES
from dkv_services.admin.contexts import save_context, use_context
from dkv_services.local.console import format_path

# The field that marks a context as ours. `dkvctl context save` drops it, and since it is a checksum
# of the other fields, editing the file invalidates it.
_MARK_FIELD = "dkv_local_checksum"


class LocalContext:
    """The local cluster's entry among the saved contexts. It is reserved until `close`.

    Args:
        context: The admin's connection settings.
        bundle: A bundle with the same settings, or None if it could not be written.

    Attributes:
        options: The options with which `dkvctl` reaches this cluster, whatever the current context
            and the environment variables are.
        note: Whether `dkvctl` and `Client()` use this cluster by default, and if not, what to do.
            It also names the cluster in another directory that had the context until now, if any.
    """

    def __init__(self, context: Context, bundle: Path | None) -> None:
        self._lock: int | None = None
        certs = Path(context.cacert).parent
        endpoints = ",".join(context.endpoints)
        if bundle:
            self.options = f"--bundle {format_path(bundle)}"
            exports = f"DKVCTL_BUNDLE={shlex.quote(str(bundle))}"
        else:
            self.options = f"--certs {format_path(certs)} --endpoint {endpoints}"
            exports = f"DKVCTL_CERTS={shlex.quote(str(certs))} DKVCTL_ENDPOINT={endpoints}"
        variables = " ".join(name for name in VARIABLES.values() if name in os.environ)
        replaced = None
        try:
            replaced = self._save(context)
            self.options = f"--context {context.name}"
            if not current_name() or read_if_exists(context_path(current_name())) is None:
                use_context(context.name)
            if variables:
                reason = "environment variables select another one"
            elif current_name() != context.name:
                reason = f"the current context is {current_name()}"
            else:
                reason = ""
        except Misconfigured as error:
            reason = str(error)
        if reason:
            unset = f"unset {variables}; " if variables else ""
            self.note = (
                f"dkvctl and Python's Client() do not use this cluster by default: {reason}.\n"
                f"To change that for one terminal, run:\n  {unset}export {exports}"
            )
        else:
            self.note = "dkvctl and Python's Client() also use this cluster without any options."
        if replaced and replaced.cacert != context.cacert:
            directory = Path(replaced.cacert).parent.parent  # It is DIRECTORY/certs/trust.
            self.note += (
                f"\nThe context {context.name} has switched to this cluster from the one in "
                f"{format_path(directory)}."
            )

    def close(self) -> None:
        """Let the next local cluster replace the context."""
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None

    def _save(self, context: Context) -> Context | None:
        """Make the saved context of this name equal to `context`.

        Returns:
            The local cluster's context that this has replaced, if any.

        Raises:
            Misconfigured: The name is taken, or the file cannot be written.
        """
        name = context.name
        path = context_path(name)
        # Lock first, because two clusters may start at the same time.
        try:
            lock_path = find_entry(path.with_suffix(".lock")).path
            path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
            self._lock = os.open(lock_path, os.O_RDWR | os.O_CREAT, 0o600)
            lock_file(self._lock)
        except BlockingIOError:
            raise Misconfigured(f"another `dkv local` is using the context {name}") from None
        except OSError as error:
            raise Misconfigured(
                f"cannot save a context in {path.parent}: {error.strerror}"
            ) from None
        text = read_if_exists(path)
        if text is None or _is_marked(name, text):
            save_context(context, {_MARK_FIELD: _checksum(context)})
            return parse_context(name, text) if text else None
        if parse_context(name, text) != context:
            raise Misconfigured(
                f"the context {name} has other settings; `dkvctl context delete {name}` frees "
                "that name for the next start"
            )
        return None


def _checksum(context: Context) -> int:
    return zlib.crc32(json.dumps(context).encode())


def _is_marked(name: str, text: bytes) -> bool:
    context = parse_context(name, text)
    return context is not None and json.loads(text).get(_MARK_FIELD) == _checksum(context)
