"""Join a running cluster through a member's client port, using the node's own certificate.

Joining takes two requests. `join_info` returns the values from which the cluster's id is derived
(`ClusterSeed`), which the node needs to create its data directory. `join` then registers that
directory's disk id.
"""

from collections.abc import Mapping
from typing import Any

from dkv.errors import Code, Denied, EvictedError, ExitCode, FatalError, Misconfigured, RequestError
from dkv.ids import WILDCARD_HOSTS, Address, ClusterSeed
from dkv.protocol import ops
from dkv.protocol.results import JoinInfoResult
from dkv.protocol.status import JoinResult
from dkv_actors.process.joining import JoinPendingError
from dkv_actors.raft.configuration import Configuration, unpack_configuration
from dkv_actors.settings import Settings

_TIMEOUT_S = 5.0
_PERMANENT_ERRORS = frozenset((Code.UPGRADE_REQUIRED, Code.BAD_REQUEST, Code.UNSUPPORTED))


class NetworkJoinClient:
    """A `JoinClient` that sends its requests to the client addresses `settings.contacts`."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings

    def discover(self) -> ClusterSeed:
        """Fetch the cluster's identity. See `JoinClient.discover`."""
        self._own_addresses()  # Report a missing --host before any file is written.
        info = JoinInfoResult.from_wire(self._request(ops.JoinInfo()))
        return ClusterSeed(
            info.ca_public_key,
            info.cluster_token,
            info.initial_members,
            info.restore_salt,
            info.backup_id,
        )

    def join(self, disk_id: int) -> Configuration:
        """Register this node with the cluster. See `JoinClient.join`."""
        peer_address, client_address = self._own_addresses()
        op = ops.Join(
            name=self._settings.name,
            disk_id=disk_id,
            # The highest feature level, or cluster version, that this release supports.
            feature_level=self._settings.raft.release.level,
            peer_address=peer_address,
            client_address=client_address,
        )
        return unpack_configuration(JoinResult.from_wire(self._request(op)).configuration)

    def _own_addresses(self) -> tuple[str, str]:
        """Return the peer address and the client address that this node advertises."""
        settings = self._settings
        # `members` has the configured peer addresses, and `advertised` the client addresses.
        peer = self._advertised_address(settings.members, settings.listen_peer, "")
        client = self._advertised_address(settings.advertised, settings.listen_client, peer.host)
        return str(peer), str(client)

    def _advertised_address(
        self, configured: Mapping[str, Address], listen_address: Address, host: str
    ) -> Address:
        if self._settings.name in configured:
            return configured[self._settings.name]
        if listen_address.host not in WILDCARD_HOSTS:
            return listen_address
        if not host:
            raise Misconfigured(
                "cannot determine which address to advertise, because this node listens on all "
                "interfaces; set --host to an address that the other members can reach"
            )
        return Address(host, listen_address.port)

    def _request(self, op: ops.Operation) -> Any:
        # Imported lazily, because most starts do not join.
        from dkv.client.sync_client import NodeClient

        files = self._settings.files
        endpoints = [str(address) for address in self._settings.contacts]
        security: dict[str, Any] = {"insecure": True}
        if files is not None:
            security = {"cert": files.peer_cert, "key": files.peer_key, "cacert": files.trust}
        try:
            with NodeClient(endpoints, timeout=_TIMEOUT_S, **security) as client:
                return client.execute(op).result
        except RequestError as error:
            if error.code is Code.MEMBER_NOT_FOUND:
                # The cluster knows this node's name, but its disk id belongs to a member that was
                # removed. The node can join only with an empty data directory, which gets a new id.
                raise EvictedError(ExitCode.REMOVED, str(error)) from error
            if isinstance(error, Denied) or error.code in _PERMANENT_ERRORS:
                message = f"cannot join the cluster at {', '.join(endpoints)}"
                raise FatalError(ExitCode.JOIN_REJECTED, f"{message}: {error}") from error
            raise JoinPendingError(str(error)) from error
