"""The etcd-compatible ports of the local cluster.

The cluster is useful without these ports, so any failure to set them up is only a warning.
"""

import ssl
from collections.abc import Callable, Sequence
from contextlib import closing
from http import HTTPStatus
from http.client import HTTPException, HTTPSConnection
from itertools import count
from pathlib import Path

from dkv._errors import DkvError
from dkv._extras import require_etcd_extra
from dkv._host.clock import monotonic_us
from dkv._host.tcp_port import listen
from dkv._ids import Address
from dkv.client import Client
from dkv_actors.core.backoff_timer import BackoffTimer
from dkv_actors.core.kv.access import ADMIN
from dkv_actors.runtime.etcd_port.supervisor import CHILD_NAME
from dkv_services.certs.provisioning import provision_cluster
from dkv_services.local.console import Console, format_path, format_waiting

_USER = "admin"


class LocalEtcd:
    """Assigns an etcd port to each node, and creates the certificates and an admin user.

    Args:
        certs: The CA's directory.
        names: The node names.
        first_port: The lowest port to assign, or 0 to disable the etcd ports.
        reserved_ports: Ports to skip.
        console: Receives the output. Defaults to printing.
    """

    def __init__(
        self,
        certs: Path,
        names: Sequence[str],
        first_port: int,
        reserved_ports: set[int],
        console: Console | None = None,
    ) -> None:
        console = console or Console()
        self._console = console
        self._certs = certs
        self._addresses: dict[str, Address] = {}
        self._log_backoff: BackoffTimer | None = None
        if not first_port:
            return
        candidates = (
            Address("127.0.0.1", port) for port in count(first_port) if port not in reserved_ports
        )
        addresses = dict(zip(names, candidates, strict=False))
        try:
            require_etcd_extra()
            for address in addresses.values():
                _check_free(address)
            provision_cluster(certs, names, etcd=True, get_passphrase=console.get_passphrase)
            self._addresses = addresses
        except DkvError as error:
            self._console.warn(f"warning: starting the cluster without the etcd API: {error}")

    def options(self, name: str) -> dict[str, str]:
        """Return a node's etcd-related command-line options."""
        if name not in self._addresses:
            return {}
        urls = ",".join(f"{other}=https://{address}" for other, address in self._addresses.items())
        return {"listen-etcd": str(self._addresses[name]), "advertise-etcd": urls}

    def disable_if_taken(self, name: str) -> bool:
        """Disable a node's etcd port if another program now uses it. Return True if disabled."""
        try:
            if name in self._addresses:
                _check_free(self._addresses[name])
        except DkvError as error:
            self._console.warn(f"warning: starting {name} without the etcd API: {error}")
            del self._addresses[name]
            return True
        return False

    def announce_if_ready(self, connect: Callable[[], Client]) -> bool:
        """If the ports are ready, create the admin user and print an example command.

        Args:
            connect: Creates a client with the admin role.

        Returns:
            False if the caller should try again later.
        """
        if not self._addresses:
            return True
        try:
            with connect() as kv:
                # Skip nodes that have been removed from the cluster.
                members = [member.name for member in kv.members().members]
                addresses = [
                    address for name, address in self._addresses.items() if name in members
                ]
                if not addresses:
                    return True
                for address in addresses:
                    self._check_ready(address)
                if all(user.name != _USER for user in kv.access.rules().users):
                    kv.access.user_add(_USER)
                kv.access.assign(_USER, ADMIN)
        except ssl.SSLCertVerificationError as error:
            # Another local cluster started at the same time and took the port.
            message = f"{address} is in use by another server ({error.verify_message})"
            self._console.warn(f"warning: {message}; choose another port with --etcd-port")
            return True
        except (OSError, HTTPException, DkvError) as error:
            now_us = monotonic_us()
            self._log_backoff = self._log_backoff or BackoffTimer(now_us)
            if self._log_backoff.is_due(now_us):
                self._console.warn(format_waiting("the etcd port", error))
            return False
        ca, cert, key = (
            format_path(self._certs / name)
            for name in ("etcd-ca.crt", f"{_USER}.etcd.crt", f"{_USER}.etcd.key")
        )
        self._console.info(
            f"The etcd API is at {', '.join(map(str, addresses))}:\n"
            f"  etcdctl --endpoints https://{addresses[0]} --cacert {ca} \\\n"
            f"    --cert {cert} --key {key} \\\n"
            "    put greeting hello\n"
        )
        return True

    def _check_ready(self, address: Address) -> None:
        """Check that the port has a certificate of this cluster and has learned of the leader.

        Raises:
            OSError: The port is unreachable, not ready, or has another certificate.
            HTTPException: The response is malformed.
        """
        context = ssl.create_default_context(cafile=self._certs / "etcd-ca.crt")
        with closing(HTTPSConnection(str(address), timeout=0.5, context=context)) as connection:
            connection.request("GET", "/readyz")
            response = connection.getresponse()
            reason = response.read().decode().strip()
        if response.status != HTTPStatus.OK:
            raise ConnectionError(reason)


def _check_free(address: Address) -> None:
    # `listen` raises if the port is taken. The last two arguments are for its error message.
    listen(address, CHILD_NAME, "--etcd-port").close()
