"""Join a running cluster through a member's client port, using the node's own certificate.

Joining takes two requests. `join_info` returns the values from which the cluster's id is derived
(`ClusterSeed`), which the node needs to create its data directory. `join` then registers that
directory's disk id.
"""

import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any, NamedTuple

from dkv._errors import (
    Code,
    Denied,
    EvictedError,
    ExitCode,
    FatalError,
    Misconfigured,
    RequestError,
)
from dkv._ids import WILDCARD_HOSTS, Address
from dkv._protocol import ops
from dkv._protocol.results import JoinInfoResult
from dkv._protocol.status import JoinResult
from dkv_actors.core.cluster.discovery import NodeInfo, Stage
from dkv_actors.core.raft.configuration import Configuration, unpack_configuration
from dkv_actors.runtime.process.joining import Answers, JoinPendingError
from dkv_actors.runtime.settings import Settings
lazy from dkv.client._sync_client import NodeClient

_TIMEOUT_S = 5.0
_STRAGGLER_TIMEOUT_S = 0.5  # How long to wait for the next answer once a peer has offered a state.
_PERMANENT_ERRORS = frozenset((Code.UPGRADE_REQUIRED, Code.BAD_REQUEST, Code.UNSUPPORTED))


class PeerCredentials(NamedTuple):
    """The files with which a node authenticates to its peers, named as `Client`'s arguments."""

    cert: Path
    key: Path
    cacert: Path


class _UnreachableError(JoinPendingError):
    """A request did not show whether there is a cluster that this node could join."""


class NetworkJoinClient:
    """A `JoinClient` that sends its requests to the client addresses `settings.contacts`."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        files = settings.files
        self._credentials = (
            PeerCredentials(files.peer_cert, files.peer_key, files.trust) if files else None
        )

    def discover(self) -> Answers:
        """Ask the contacts about their cluster. See `JoinClient.discover`."""
        self._own_addresses()  # Report a missing --host before any file is written.
        return ask_peers(self._settings.contacts, self._credentials)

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
        result = _request(op, self._settings.contacts, self._credentials)
        return unpack_configuration(JoinResult.from_wire(result).configuration)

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


def ask_peers(contacts: Sequence[Address], credentials: PeerCredentials | None) -> Answers:
    """Send `join_info` to all contacts in parallel, until one reports a bootstrapped cluster.

    Args:
        contacts: Client addresses.
        credentials: This node's files, or None in insecure mode.

    Raises:
        JoinPendingError: A cluster has removed this node.
        FatalError: A cluster rejects this node.
    """
    outcomes: SimpleQueue[NodeInfo | Exception] = SimpleQueue()

    def ask(contact: Address) -> None:
        try:
            outcomes.put(_ask_peer(contact, credentials))
        except Exception as error:
            outcomes.put(error)

    for contact in contacts:
        threading.Thread(target=ask, args=(contact,), name="join_info", daemon=True).start()
    peers: list[NodeInfo] = []
    errors: list[Exception] = []
    with suppress(Empty):
        for _ in contacts:
            has_offer = any(peer.stage is Stage.RESTORED for peer in peers)
            outcome = outcomes.get(timeout=_STRAGGLER_TIMEOUT_S if has_offer else None)
            if isinstance(outcome, Exception):
                errors.append(outcome)
            elif outcome.stage is Stage.BOOTSTRAPPED:
                return Answers([outcome], [])
            else:
                peers.append(outcome)
    for error in errors:
        if not isinstance(error, _UnreachableError):
            raise error
    return Answers(sorted(peers), sorted(map(str, errors)))


def _ask_peer(contact: Address, credentials: PeerCredentials | None) -> NodeInfo:
    info = JoinInfoResult.from_wire(_request(ops.JoinInfo(), [contact], credentials))
    return NodeInfo.from_result(info)


def _request(
    op: ops.Operation, contacts: Sequence[Address], credentials: PeerCredentials | None
) -> Any:
    endpoints = [str(address) for address in contacts]
    security: dict[str, Any] = credentials._asdict() if credentials else {"insecure": True}
    pin = isinstance(op, ops.JoinInfo)  # Each peer must answer for itself.
    try:
        with NodeClient(endpoints, timeout=_TIMEOUT_S, pin=pin, **security) as client:
            return client.execute(op).result
    except RequestError as error:
        if error.code is Code.MEMBER_NOT_FOUND:
            # The cluster knows this node's name, but its disk id belongs to a member that was
            # removed. The node can join only with an empty data directory, which gets a new id.
            raise EvictedError(ExitCode.REMOVED, str(error)) from error
        if isinstance(error, Denied) or error.code in _PERMANENT_ERRORS:
            message = f"cannot join the cluster at {', '.join(endpoints)}"
            raise FatalError(ExitCode.JOIN_REJECTED, f"{message}: {error}") from error
        if error.code is Code.MEMBER_NOT_ADDED:
            raise JoinPendingError(str(error)) from error
        raise _UnreachableError(str(error)) from error
