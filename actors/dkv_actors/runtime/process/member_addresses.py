"""The members' addresses, as far as they are known from outside the Raft log.

The sources are the command-line options, the response to a join request, and what earlier runs
saved in local_settings.db. The consensus actor starts with this information as a `PeerList`, and
sends back an updated list when it learns more.

The configuration from the join is saved, because a node that restarts before it has caught up may
need it to vote, when no leader can provide one.
"""

from typing import Any

from dkv._errors import FatalError
from dkv._host.resolver import Resolver, Route
from dkv._ids import WILDCARD_HOSTS, Address
from dkv_actors.core.messages.messages import MemberAddress, PeerList
from dkv_actors.core.raft.configuration import (
    Configuration,
    pack_configuration,
    unpack_configuration,
)
from dkv_actors.runtime.logger import log_event
from dkv_actors.runtime.settings import Settings
from dkv_actors.runtime.storage.local_settings import LocalSettings

_DNS_CACHE_KEY = "dns_cache"


class MemberAddresses:
    """Loads, updates and saves the members' addresses.

    Args:
        settings: The node's settings. The data directory must be locked.
        is_member: Whether this node's log contains a cluster configuration.

    Attributes:
        addresses: Peer addresses by member name.
        join_config: The cluster's configuration at the time this node joined, if it did.
        resolver: A DNS resolver that falls back to the IP addresses that last worked, in any run.
    """

    def __init__(self, settings: Settings, *, is_member: bool) -> None:
        self._settings = settings
        self._file: LocalSettings | None = None
        try:
            self._file = LocalSettings(settings.data_dir / "local_settings.db", self._warn)
        except FatalError as error:
            self._warn(f"cannot save peer addresses for the next restart: {error}")
        self.addresses = self._initial_addresses(is_member=is_member)
        packed = self._load("joined")
        self.join_config = unpack_configuration(packed) if packed else None
        self._client_addresses = {
            name: str(address) for name, address in settings.advertised.items()
        }
        self._saved_ips = self._load(_DNS_CACHE_KEY) or {}
        self.resolver = Resolver(self._saved_ips)
        for address in self.addresses.values():
            # Creating a `Route` starts a DNS lookup, which runs while the node reads its files.
            Route(self.resolver, address)

    def _initial_addresses(self, *, is_member: bool) -> dict[str, str]:
        """Return the addresses from --initial-cluster, else the saved ones, else only this node's.

        On an existing member, the option may be incomplete, and saved addresses fill the gaps.
        """
        name = self._settings.name
        listen_address = self._settings.listen_peer
        saved_members = self._load("members") or {}
        saved_addresses = {
            member: str(Address(host, port)) for member, (host, port) in saved_members.items()
        }
        has_moved = self._load("listening") not in (None, str(listen_address))
        if saved_addresses and has_moved and listen_address.host not in WILDCARD_HOSTS:
            saved_addresses[name] = str(listen_address)
        if initial_cluster := {
            member: str(address) for member, address in self._settings.members.items()
        }:
            return saved_addresses | initial_cluster if is_member else initial_cluster
        return saved_addresses or {
            name: str(Address(listen_address.host or "127.0.0.1", listen_address.port))
        }

    def adopt(self, config: Configuration) -> None:
        """Use the configuration from a join response, since the options may be out of date."""
        self.join_config = config
        self.addresses = {
            record.name: record.peer_address for record in config.records if record.peer_address
        }
        self._client_addresses = {record.name: record.client_address for record in config.records}

    def peer_list(self) -> PeerList:
        """Build the peer list with which the consensus actor starts."""
        members = tuple(
            MemberAddress(name, address, self._client_addresses.get(name, ""))
            for name, address in self.addresses.items()
        )
        return PeerList(members)

    def update(self, peer_list: PeerList) -> None:
        """Save the addresses from the consensus actor's peer list, once they are confirmed."""
        addresses = {
            member.name: member.peer_address
            for member in peer_list.members
            if member.name not in peer_list.removed
        }
        # A list is unconfirmed if it relies on another member's report instead of the local log.
        if addresses != self.addresses and not peer_list.unconfirmed:
            self.addresses = addresses
            self.save()

    def save_changed_ips(self) -> None:
        """Save the addresses if a host has turned out to have another IP address."""
        if self.resolver.best_known != self._saved_ips:
            self.save()

    def save(self) -> None:
        """Write everything into the local settings. A failure is only logged."""
        if self._file is None:
            return
        self._saved_ips = self.resolver.best_known
        parts = {name: address.rpartition(":") for name, address in self.addresses.items()}
        values = {
            "members": {
                name: [host.strip("[]"), int(port)]
                for name, (host, _colon, port) in parts.items()
                if port.isdecimal()
            },
            "joined": pack_configuration(self.join_config) if self.join_config else b"",
            _DNS_CACHE_KEY: self._saved_ips,
            "listening": str(self._settings.listen_peer),
        }
        try:
            self._file.write(values)
        except FatalError as error:
            self._warn(f"cannot save peer addresses for the next restart: {error}")

    def _load(self, name: str) -> Any:
        return self._file.get(name) if self._file else None

    def _warn(self, message: str) -> None:
        log_event("warning", "local_settings", message)

    def close(self) -> None:
        """Save what has changed, and close the local settings file."""
        self.save_changed_ips()
        if self._file is not None:
            self._file.close()
