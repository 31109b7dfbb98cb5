"""The etcd ports of `dkv local`: their addresses, certificates and user, and two commands to try.

The trial cluster is useful without them, so whatever prevents them is only a warning.
"""

import os
import shlex
import ssl
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from http import HTTPStatus
from http.client import HTTPException, HTTPSConnection
from itertools import count
from pathlib import Path

import click

from dkv.client import Client
from dkv.errors import DkvError
from dkv.host.tcp_port import listen
from dkv.ids import Address
from dkv_actors.process.child import CHILD_NAME
from dkv_actors.reminder import Reminder
from dkv_cli.ctl.commands.certs import complete_certificates
from dkv_cli.node.etcd_options import check_extra

_USER = "admin"


class LocalEtcd:
    """The ports of the nodes `names`, from `first_port` on (0: none), except those in `used`."""

    def __init__(self, certs: Path, names: Sequence[str], first_port: int, used: set[int]) -> None:
        self._certs = certs
        self._addresses: dict[str, Address] = {}
        self._reminder: Reminder | None = None
        if not first_port:
            return
        free = (Address("127.0.0.1", port) for port in count(first_port) if port not in used)
        addresses = dict(zip(names, free, strict=False))
        try:
            check_extra()
            for address in addresses.values():
                _check_free(address)
            complete_certificates(certs, names, etcd=True)
            self._addresses = addresses
        except DkvError as error:
            click.echo(f"warning: the cluster runs without etcd ports: {error}", err=True)

    def options(self, name: str) -> dict[str, str]:
        """The options of this node."""
        if name not in self._addresses:
            return {}
        urls = ",".join(f"{other}=https://{address}" for other, address in self._addresses.items())
        return {"listen-etcd": str(self._addresses[name]), "advertise-etcd": urls}

    def give_up(self, name: str) -> bool:
        """Leave this node without an etcd port, if another program has taken it meanwhile. Returns
        whether that is so."""
        try:
            if name in self._addresses:
                _check_free(self._addresses[name])
        except DkvError as error:
            click.echo(f"warning: {name} runs without its etcd port: {error}", err=True)
            del self._addresses[name]
            return True
        return False

    def greet(self, connect: Callable[[], Client]) -> bool:
        """Make the admin a user, and print the commands as soon as they work. Returns False if the
        caller shall try again."""
        if not self._addresses:
            return True
        try:
            with connect() as kv:
                members = [each["name"] for each in kv.members()["members"]]  # one may be removed
                addresses = [at for name, at in self._addresses.items() if name in members]
                if not addresses:
                    return True
                for address in addresses:
                    self._check_ready(address)
                if all(user.name != _USER for user in kv.access().users):
                    kv.access_user(_USER, "admin")
        except ssl.SSLCertVerificationError as error:  # two clusters have started at once
            message = f"{address} is not this cluster's etcd port ({error.verify_message})"
            click.echo(f"warning: {message}: give another --etcd-port", err=True)
            return True
        except (OSError, HTTPException, DkvError) as error:
            now_us = time.monotonic_ns() // 1_000
            self._reminder = self._reminder or Reminder(now_us)
            if self._reminder.is_due(now_us):
                click.echo(f"The etcd port is not up yet: {error}", err=True)
            return False
        url = f"https://{addresses[0]}"
        files = " ".join(
            f"--{option} {_shortest(self._certs / name)}"
            for option, name in (
                ("cacert", "etcd-ca.crt"),
                ("cert", f"{_USER}.etcd.crt"),
                ("key", f"{_USER}.etcd.key"),
            )
        )
        click.echo(
            f"\nPrograms for etcd connect to {', '.join(map(str, addresses))}:\n"
            f"  etcdctl {files} --endpoints {url} put greeting hello\n"
            f"""  curl {files} {url}/v3/kv/range -d '{{"key": "Z3JlZXRpbmc="}}'\n"""
        )
        return True

    def _check_ready(self, address: Address) -> None:
        """Check that the port has a certificate of this cluster and has learned of the leader.

        Raises:
            OSError: It is unreachable, not ready, or has another certificate.
            HTTPException: Its response is malformed.
        """
        context = ssl.create_default_context(cafile=self._certs / "etcd-ca.crt")
        with closing(HTTPSConnection(str(address), timeout=0.5, context=context)) as connection:
            connection.request("GET", "/readyz")
            response = connection.getresponse()
            reason = response.read().decode().strip()
        if response.status != HTTPStatus.OK:
            raise ConnectionError(reason)


def _check_free(address: Address) -> None:
    listen(address, CHILD_NAME, "--etcd-port").close()


def _shortest(path: Path) -> str:
    return shlex.quote(min(os.path.relpath(path), str(path), key=len))
