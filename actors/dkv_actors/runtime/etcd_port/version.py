"""The etcd version that the etcd port reports. Clients enable features based on it."""

import re

from dkv._errors import Misconfigured

# With `RejectOldCluster`, Go's client accepts no server that is two minor versions behind it.
DEFAULT_VERSION = "3.7.4"


def check_version(version: str) -> str:
    """Return the value of --etcd-version.

    Raises:
        Misconfigured: Clients could not parse it as a version of etcd 3.
    """
    if not re.fullmatch(r"3(\.(0|[1-9][0-9]{0,3})){2}", version):
        raise Misconfigured(
            f"invalid --etcd-version {version!r}; use 3.MINOR.PATCH, for example {DEFAULT_VERSION}"
        )
    return version


def cluster_version(version: str) -> str:
    """Return the MAJOR.MINOR part of a version."""
    return version.rpartition(".")[0]
