"""What the process knows about the members, beside the log: their addresses and keys.

It comes from the options, the certificate files, the member that a new node asks, and
what earlier runs have remembered in the local settings. Consensus gets it as a `PeerList`, and sends
one back whenever it learns more.
"""

from typing import Any

from dkv.errors import FatalError
from dkv.host.resolver import Resolver, Route
from dkv.ids import WILDCARD_HOSTS, Address
from dkv.messages.messages import PeerList
from dkv.raft.configuration import Configuration, pack_configuration, unpack_configuration
from dkv_actors.net.credentials import AllowedKeys
from dkv_actors.process.logger import Logger
from dkv_actors.settings import Settings
from dkv_actors.storage.local_settings import LocalSettings


class MemberAddresses:
    """`addresses` maps names to peer addresses. `joined` is the cluster's configuration
    when this node joined. `resolver` begins with the IP addresses that the last run had found."""

    def __init__(self, settings: Settings, logger: Logger, *, is_member: bool) -> None:
        """`is_member`: this node's log has a configuration. The data directory must be locked."""
        self._settings = settings
        self._logger = logger
        self._file: LocalSettings | None = None
        try:
            self._file = LocalSettings(settings.data_dir / "local_settings.db", self._warn)
        except FatalError as error:
            self._warn(f"{error}; addresses are not remembered")
        self.addresses = self._initial_addresses(is_member=is_member)
        packed = self._remembered("joined")
        self.join_config = unpack_configuration(packed) if packed else None
        self._client_addresses = {name: str(a) for name, a in settings.advertised.items()}
        self.resolver = Resolver(self._remembered("numbers"))
        for address in self.addresses.values():
            Route(self.resolver, address)  # names are looked up while the files are read

    def _initial_addresses(self, *, is_member: bool) -> dict[str, str]:
        """The addresses in --initial-cluster, else the remembered ones, else this node's alone. A
        member's option may name only some members; for the others the remembered addresses
        count."""
        name = self._settings.name
        listening = self._settings.listen_peer
        remembered = {n: str(Address(*a)) for n, a in (self._remembered("members") or {}).items()}
        has_moved = self._remembered("listening") not in (None, str(listening))
        if remembered and has_moved and listening.host not in WILDCARD_HOSTS:
            remembered[name] = str(listening)
        if given := {n: str(address) for n, address in self._settings.members.items()}:
            return remembered | given if is_member else given
        return remembered or {name: str(Address(listening.host or "127.0.0.1", listening.port))}

    def adopt(self, joined: Configuration) -> None:
        """Use the configuration that this node got by joining. Its options may still name members
        that have moved or left."""
        self.join_config = joined
        self.addresses = {
            record.name: record.peer_address for record in joined.records if record.peer_address
        }
        self._client_addresses = {record.name: record.client_address for record in joined.records}

    def peer_list(self, allowed: AllowedKeys) -> PeerList:
        """The members for consensus, with the keys of these certificates."""
        members = tuple(
            (name, address, allowed.by_name.get(name, b""), self._client_addresses.get(name, ""))
            for name, address in self.addresses.items()
        )
        return PeerList(members, certificates=allowed.certificates)

    def update(self, peer_list: PeerList) -> None:
        """Remember the addresses in a roster from consensus, once the cluster has agreed."""
        addresses = {
            name: peer for name, peer, *_ in peer_list.members if name not in peer_list.removed
        }
        if addresses != self.addresses and not peer_list.unconfirmed:
            self.addresses = addresses
            self.save()

    def save(self) -> None:
        """Write everything into the local settings. A failure is only logged."""
        if self._file is None:
            return
        parts = {name: address.rpartition(":") for name, address in self.addresses.items()}
        values = {
            "members": {
                name: [host.strip("[]"), int(port)]
                for name, (host, _colon, port) in parts.items()
                if port.isdecimal()
            },
            "joined": pack_configuration(self.join_config) if self.join_config else b"",
            "numbers": self.resolver.cache,
            "listening": str(self._settings.listen_peer),
        }
        try:
            self._file.write(values)
        except FatalError as error:
            self._warn(f"{error}; addresses are not remembered")

    def _remembered(self, name: str) -> Any:
        return self._file.get(name) if self._file else None

    def _warn(self, message: str) -> None:
        self._logger.say("warning", "local_settings", message)

    def close(self) -> None:
        if self._file is not None:
            self._file.close()
