"""Names, addresses and ids of nodes, disks and clusters, and how a cluster id is computed.

Disk and boot ids are random 63-bit integers; 0 means "not known". A disk id is drawn when a data
directory is created, a boot id when a node starts.
"""

import re
from ipaddress import ip_address
from random import Random
from typing import NamedTuple

from dkv.errors import Misconfigured
from dkv.limits import INT_MAX, MAX_MEMBERS, MAX_NAME_BYTES
from dkv.packing import pack
from dkv.redaction import REDACTED, contains_key

UNKNOWN = 0
BACKUP_DIGEST_BYTES = 32
NONCE_BYTES = 8  # of a cluster (dkv/kv/incarnation.py)
CLUSTER_ID_BYTES = 16

_WITHOUT_MARKS = str.maketrans("", "", "._-")
INSECURE_PRINCIPAL = "insecure"  # of every client of a cluster without certificates


def is_valid_name(text: object) -> bool:
    """Whether `text` may be the name of a node or certificate. Such a name can be part of a file
    name."""
    if type(text) is not str or not 0 < len(text) <= MAX_NAME_BYTES:
        return False
    return text.isascii() and text[0].isalnum() and text.translate(_WITHOUT_MARKS).isalnum()


def check_name(text: str, what: str = "name") -> str:
    """Return `text` if it is a name. Otherwise raise `Misconfigured`, which explains the syntax."""
    if not is_valid_name(text):
        if ":" in text:  # etcdctl takes a user as NAME:PASSWORD
            text = f"{text.partition(':')[0]}:{REDACTED}"
        raise Misconfigured(
            f"{what} {text!r} is not usable: letters, digits, '.', '_', '-', "
            f"beginning with a letter or digit, at most {MAX_NAME_BYTES} of them"
        )
    return text


def generate_id(rng: Random) -> int:
    """A new disk or boot id, never `UNKNOWN`."""
    return rng.randint(1, INT_MAX)


WILDCARD_HOSTS = ("", "0.0.0.0", "::")  # hosts to listen on; others cannot connect to them


class Address(NamedTuple):
    """A host and a port. When listening, an empty host means all interfaces."""

    host: str
    port: int

    def __str__(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{host}:{self.port}"

    @property
    def is_ip(self) -> bool:
        """Whether the host is an IP address, so that no name must be looked up."""
        return ":" in self.host or _DIGITS_AND_DOTS.match(self.host) is not None


def split_addresses(text: str, what: str) -> list[str]:
    """Split a comma-separated list of addresses or members.

    Args:
        text: The list.
        what: Its name in the error.

    Raises:
        Misconfigured: It contains a secret, which could no longer be recognised in its parts.
    """
    _refuse_secret(text, what)
    return text.split(",")


def _refuse_secret(text: str, what: str) -> None:
    if contains_key(text):
        raise Misconfigured(f"{what} contains a secret key: it must be host:port")
    if "@" in text:
        shown = f"{REDACTED}@{text.rpartition('@')[2]}"
        raise Misconfigured(f"{what} {shown!r}: '@' cannot be in an address: {_HINTS['@']}")
    login = re.fullmatch(r"([\w.-]+):[A-Za-z][^:]*", text)  # perhaps USER:PASSWORD
    if login and not Address(login[1], 0).is_ip:
        shown = f"{login[1]}:{REDACTED}"
        raise Misconfigured(f"{what} {shown!r}: it must be host:port, as in 10.0.0.1:2380")


def parse_address(text: str, what: str = "address", *, needs_host: bool = True) -> Address:
    """The `Address` of `host:port` or `[IPv6 address]:port`; `:port` too unless a host is needed.

    All addresses are parsed here: those of options, clients, gateways, logs and files. Only what
    the system's resolver and libzmq understand is accepted. Raises `Misconfigured`, which names the
    wrong character.
    """
    _refuse_secret(text, what)
    place = text.strip().removeprefix("tcp://")
    if not needs_host and place.startswith("*:"):
        place = place[1:]
    found = _UNUSABLE.search(place)
    complaint = _about_character(found[0], found.start()) if found else ""
    host, colon, port_text = place.rpartition(":")
    if complaint:
        pass
    elif not colon or not port_text.isdigit():
        complaint = "it must be host:port, as in 10.0.0.1:2380"
    elif len(port_text) > 5 or not 0 < int(port_text) < 65536:
        complaint = "the port must be between 1 and 65535"
    elif host or needs_host:
        host, complaint = _read_host(host)
    if complaint:
        raise Misconfigured(f"{what} {text!r}: {complaint}")
    return Address(host, int(port_text))


_DIGITS_AND_DOTS = re.compile(r"[0-9.]+\Z")
_UNUSABLE = re.compile(r"[^A-Za-z0-9._:%\[\]-]")
_LABEL = re.compile(r"[A-Za-z0-9_-]{1,63}\Z")
_HINTS = {
    **dict.fromkeys("${}%", "a variable that was not expanded?"),
    **dict.fromkeys("\"'`", "a quotation mark that the shell did not remove?"),
    **dict.fromkeys("/@?#", "write host:port alone, without a path or a user"),
    **dict.fromkeys(",;", "only one address can be here"),
    "=": "a name is not needed here, only host:port",
    "\r": "a line end of Windows?",
}


def _about_character(character: str, place: int) -> str:
    hint = _HINTS.get(character, "")
    if not hint and character.isalpha():
        hint = "write the name in its ASCII form, which begins with xn--"
    return f"{character!r} (character {place + 1}) cannot be in an address" + (
        f": {hint}" if hint else ""
    )


def _read_host(host: str) -> tuple[str, str]:
    """The host without brackets, and a description of what is wrong with it (empty: nothing)."""
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        return host, "write an IPv6 address as [address]:port"
    if not host:
        return host, "the host is missing"
    if ":" in host or _DIGITS_AND_DOTS.match(host):
        try:
            ip_address(host)
        except ValueError:
            return host, f"{host} is not an IP address"
        return host, ""
    unusable = re.search(r"[%\[\]]", host)
    if unusable:
        return host, _about_character(unusable[0], unusable.start())
    labels = host.removesuffix(".").split(".")
    if not host[0].isalnum() or len(host) > 253 or not all(map(_LABEL.match, labels)):
        return host, (
            f"{host!r} is not a host name: parts of 1 to 63 letters, digits, '-' and '_', with "
            "dots between them, beginning with a letter or digit"
        )
    return host, ""


def is_valid_address(text: str) -> bool:
    try:
        parse_address(text)
    except Misconfigured:
        return False
    return True


def parse_members(text: str, option: str) -> dict[str, Address]:
    """The mapping of `name=host:port,name=host:port`, in the given order. Raises
    `Misconfigured`."""
    members: dict[str, Address] = {}
    for part in split_addresses(text, option):
        name, equals, address = part.strip().partition("=")
        if not equals:
            raise Misconfigured(
                f"{option}: {part.strip()!r} is not name=host:port; "
                f"write {option} n1=10.0.0.1:2380,n2=10.0.0.2:2380,n3=10.0.0.3:2380"
            )
        check_name(name, f"{option}: node name")
        if name in members:
            raise Misconfigured(f"{option}: {name} is listed twice")
        members[name] = parse_address(address, f"{option}: address of {name}")
    if len(members) > MAX_MEMBERS:
        raise Misconfigured(f"{option}: at most {MAX_MEMBERS} members, {len(members)} given")
    if len(set(members.values())) != len(members):
        raise Misconfigured(f"{option}: two members have the same address")
    return members


class ClusterSeed(NamedTuple):
    """The values that the cluster's id and first entry are computed from. They never change after
    the cluster's creation.

    `authority` is the public key that signs its certificates (empty without security). `salt` is
    empty for a new cluster, and 16 bytes for a restored or recovered one. `backup` is the hash of
    the file that such a cluster began with. It is in the first entry but not in the id, and keeps
    members that were restored from two files apart. The packed revision gaps follow the hash
    (`dkv.kv.revision_gaps`): 0.4 passes this field on unread, so they survive a rollback.
    """

    authority: bytes
    token: str
    names: tuple[str, ...]
    salt: bytes = b""
    backup: bytes = b""

    def cluster_id(self) -> bytes:
        from hashlib import blake2b  # here, because it loads OpenSSL, which clients do not need

        names = tuple(sorted(self.names))
        packed = pack(("dkv cluster", self.authority, self.token, names, self.salt))
        return blake2b(packed, digest_size=CLUSTER_ID_BYTES).digest()
