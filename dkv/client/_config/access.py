"""`ClusterAccess`: lets `Client()` in a child process reach the cluster of its parent."""

import os
from collections.abc import Mapping
from typing import Any

from dkv._input.variable_names import TARGET_SETTINGS
from dkv._security.files import export_copies, import_copies
lazy from dkv.client._config.bundle import BundleText, text_or_path
lazy from dkv.client._config.target import find_for_client

_FILE_ARGUMENTS = ("bundle", "cert", "key", "cacert")


class ClusterAccess:
    """A client's endpoints and credentials, which can be pickled. The pickle may hold secrets.

    Args:
        client_options: The client's keyword arguments. If they name no cluster, the one that the
            environment selects now is used, even if another context becomes current later.

    Raises:
        Misconfigured: Neither the arguments nor the environment select a cluster.
    """

    def __init__(self, client_options: Mapping[str, Any]) -> None:
        options = dict(client_options)
        if not any(map(options.get, ("endpoints", "insecure", *_FILE_ARGUMENTS))):
            options |= find_for_client()._asdict()
        endpoints = options.get("endpoints") or ()
        values = {
            "ENDPOINT": endpoints if isinstance(endpoints, str) else ",".join(endpoints),
            "INSECURE": "1" if options.get("insecure") else "",
            "PASSPHRASE": options.get("passphrase"),
        }
        for name in filter(options.get, _FILE_ARGUMENTS):
            source = text_or_path(options[name])
            if isinstance(source, BundleText):
                values[name.upper()] = os.fsdecode(source.content)
            else:
                values[name.upper()] = os.path.abspath(source)
        self._variables = {f"DKVCTL_{name}": value for name, value in values.items() if value}
        self._copies = export_copies()  # Of the credentials that have come through a pipe.

    def install(self) -> None:
        """Replace this process's environment variables that select a cluster."""
        replace_target_variables(self._variables)
        import_copies(self._copies)


def replace_target_variables(variables: Mapping[str, str]) -> dict[str, str]:
    """Set environment variables in place of all that select a cluster, and return the old ones."""
    old = {name: os.environ.pop(name) for name in TARGET_SETTINGS if name in os.environ}
    os.environ.update(variables)
    return old
