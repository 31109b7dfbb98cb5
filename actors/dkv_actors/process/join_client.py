"""Joining a running cluster: a node asks at a member's client port to become one.

It uses its own certificate. Between the two requests, `introduce` and `join`, the node makes its
data directory (`dkv_actors.process.joining`).
"""

from collections.abc import Mapping
from typing import Any

from dkv.errors import Code, Denied, EvictedError, ExitCode, FatalError, Misconfigured, RequestError
from dkv.ids import WILDCARD_HOSTS, Address, ClusterSeed
from dkv.limits import ClusterLimits
from dkv.raft.configuration import Configuration, MemberRecord, unpack_configuration
from dkv_actors.process.joining import ClusterInfo, JoinPendingError
from dkv_actors.settings import Settings

_TIMEOUT_S = 5.0
_REFUSALS = frozenset((Code.NEWER_NEEDED, Code.BAD_REQUEST, Code.UNSUPPORTED))


def configuration_in(response: dict[str, Any], keys: Mapping[str, bytes]) -> Configuration:
    """Return the cluster's configuration from the response to `join`.

    Args:
        response: The leader's response. That of 0.4 has only the member list, without keys.
        keys: The members' keys from the introduction, for that case.
    """
    if "configuration" in response:
        return unpack_configuration(response["configuration"])
    records = [
        MemberRecord(
            name=member["name"],
            disk_id=member["disk"],
            is_voter=member["role"] in ("leader", "voter"),
            peer_address=member["peer_address"],
            client_address=member["client_address"],
            key=keys.get(member["name"], b""),
        )
        for member in response["members"]
    ]
    return Configuration(tuple(records), formed_index=response["index"], index=response["index"])


class Joiner:
    """Asks the nodes in `settings.contacts`. See `Joining` for the methods."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings

    def discover(self) -> ClusterInfo:
        self._own_addresses()  # report a missing --host before anything is written
        found = self._ask("introduce")
        members = [m for m in found["members"] if m["name"] != self._settings.name]
        if "open" not in found:
            raise JoinPendingError(
                "the cluster runs a version of dkv before 0.4: upgrade its members"
            )
        salt = found["salt"]
        backup = found["backup"]
        return ClusterInfo(
            ClusterSeed(found["authority"], found["token"], tuple(found["names"]), salt, backup),
            ClusterLimits(**found["limits"]),
            {m["name"]: m["key"] for m in members if m["key"]},
        )

    def join(self, disk_id: int, cluster: ClusterInfo) -> Configuration:
        settings, (peer, client) = self._settings, self._own_addresses()
        where = {"peer_address": peer, "client_address": client}
        level = settings.raft.release.level
        response = self._ask("join", name=settings.name, disk=disk_id, level=level, **where)
        return configuration_in(response, cluster.keys)

    def _own_addresses(self) -> tuple[str, str]:
        """Where other nodes and where clients reach this node."""
        settings = self._settings
        peer = self._reachable(settings.members, settings.listen_peer, "")
        client = self._reachable(settings.advertised, settings.listen_client, peer.host)
        return str(peer), str(client)

    def _reachable(self, given: Mapping[str, Address], listening: Address, host: str) -> Address:
        if self._settings.name in given:
            return given[self._settings.name]
        if listening.host not in WILDCARD_HOSTS:
            return listening
        if not host:
            raise Misconfigured(
                "this node listens on every interface, so the others need an address to reach it: "
                "give --host"
            )
        return Address(host, listening.port)

    def _ask(self, op: str, **fields: Any) -> Any:
        from dkv.client import Client  # here, because most starts ask nobody

        files = self._settings.files
        endpoints = [str(a) for a in self._settings.contacts]
        security: dict[str, Any] = {"insecure": True}
        if files is not None:
            security = {"cert": files.peer_cert, "key": files.peer_key, "cacert": files.trust}
        try:
            with Client(endpoints, timeout=_TIMEOUT_S, role="node", **security) as client:
                return client.execute(op, **fields)
        except RequestError as error:
            if error.code is Code.NO_SUCH_MEMBER:  # its name is invited, but its disk was removed
                raise EvictedError(ExitCode.REMOVED, str(error)) from error
            if isinstance(error, Denied) or error.code in _REFUSALS:
                message = f"the cluster at {', '.join(endpoints)} does not let this node in"
                raise FatalError(ExitCode.NOT_JOINED, f"{message}: {error}") from error
            raise JoinPendingError(str(error)) from error
