"""Names, network addresses and ids of nodes and clusters.

A *disk id* identifies a data directory and is generated when the directory is created. A *boot id*
identifies one run of a node. Both are random 63-bit integers, and 0 means unknown.
"""

import re
from ipaddress import ip_address
from random import Random
from typing import NamedTuple
lazy from hashlib import blake2b

from dkv._errors import Misconfigured
from dkv._limits import INT_MAX, MAX_MEMBERS, MAX_NAME_BYTES
from dkv._packing import pack
from dkv._text.redaction import REDACTED, contains_secret_key

UNKNOWN = 0  # An unknown disk id or boot id.
BACKUP_DIGEST_BYTES = 32
NONCE_BYTES = 8  # The size of the value that tells apart clusters bootstrapped with equal settings.
CLUSTER_ID_BYTES = 16

INSECURE_PRINCIPAL = "insecure"  # The identity of every client in a cluster without certificates.
ETCD_PORT_NAME = "etcd port"  # The identity of that process. No certificate or user can have it.
NOBODY = "no user"  # The identity of X.509 certificates that name no user. It cannot have roles.
WILDCARD_HOSTS = ("", "0.0.0.0", "::")  # Valid for listening, but not for connecting.

_REMOVE_PUNCTUATION = str.maketrans("", "", "._-")
_DIGITS_AND_DOTS = re.compile(r"[0-9.]+\Z")
_INVALID_CHARACTER = re.compile(r"[^A-Za-z0-9._:%\[\]-]")
_DNS_LABEL = re.compile(r"[A-Za-z0-9_-]{1,63}\Z")
_HINTS = {
    **dict.fromkeys("${}%", "check for a variable that was not expanded"),
    **dict.fromkeys("\"'`", "remove the quotation marks"),
    **dict.fromkeys("/@?#", "use host:port without a path or user name"),
    **dict.fromkeys(",;", "specify only one address"),
    "=": "use host:port without a node name",
    "\r": "check for Windows line endings",
}


def is_valid_name(text: object) -> bool:
    """Return whether `text` is a valid node name, and thus safe in a file name."""
    if type(text) is not str or not 0 < len(text) <= MAX_NAME_BYTES:
        return False
    return text.isascii() and text[0].isalnum() and text.translate(_REMOVE_PUNCTUATION).isalnum()


def is_valid_user_name(text: str) -> bool:
    """Return whether `text` can name a user or a role, which may also contain ':' and '@'."""
    return is_valid_name(text.replace(":", "-").replace("@", "-"))


def check_name(text: str, label: str = "name") -> str:
    """Validate a node name and return it.

    Args:
        text: The name.
        label: What the error message calls the name.

    Raises:
        Misconfigured: The name is invalid.
    """
    if not is_valid_name(text):
        raise _invalid_name_error(text, label, "'.', '_' and '-'")
    return text


def personal_role(user: str) -> str:
    """Return the name of the role that holds what was granted to one user."""
    return f"@{user}"


def check_user_name(text: str, label: str = "name") -> str:
    """Like `check_name`, but for the name of a user, a role or a client certificate."""
    if not is_valid_user_name(text):
        raise _invalid_name_error(text, label, "'.', '_', '-', ':' and '@'")
    return text


def _invalid_name_error(text: str, label: str, punctuation: str) -> Misconfigured:
    if ":" in text:  # The text may contain a password: etcdctl accepts NAME:PASSWORD.
        text = f"{text.partition(':')[0]}:{REDACTED}"
    return Misconfigured(
        f"{label} {text!r} is invalid: a name must start with a letter or digit, contain only "
        f"letters, digits, {punctuation}, and be at most {MAX_NAME_BYTES} characters long"
    )


def generate_id(rng: Random) -> int:
    """Return a new disk id or boot id, which is never `UNKNOWN`."""
    return rng.randint(1, INT_MAX)


class Address(NamedTuple):
    """A host and a port. When listening, an empty host means all interfaces."""

    host: str
    port: int

    def __str__(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{host}:{self.port}"

    @property
    def is_ip(self) -> bool:
        """Whether the host is an IP address, and so needs no DNS lookup."""
        return ":" in self.host or _DIGITS_AND_DOTS.match(self.host) is not None


def is_loopback(host: str) -> bool:
    """Return whether a host is `localhost` or a loopback IP address."""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def split_addresses(text: str, label: str) -> list[str]:
    """Split a comma-separated list of addresses or members.

    Args:
        text: The list.
        label: What the error message calls the list.

    Raises:
        Misconfigured: The text contains a secret. A user may paste a key or password into the wrong
            option, and error messages quote invalid addresses. The check comes before the split,
            because a fragment of a secret could not be recognised and redacted.
    """
    _reject_secret(text, label)
    return text.split(",")


def _reject_secret(text: str, label: str) -> None:
    if contains_secret_key(text):
        raise Misconfigured(f"{label} contains a secret key, expected host:port")
    if "@" in text:
        redacted = f"{REDACTED}@{text.rpartition('@')[2]}"
        raise Misconfigured(f"{label} {redacted!r}: invalid character '@'; {_HINTS['@']}")
    login = re.fullmatch(r"([\w.-]+):[A-Za-z][^:]*", text)  # This may be USER:PASSWORD.
    if login and not Address(login[1], 0).is_ip:
        redacted = f"{login[1]}:{REDACTED}"
        raise Misconfigured(f"{label} {redacted!r}: expected host:port, for example 10.0.0.1:2380")


def parse_address(text: str, label: str = "address", *, needs_host: bool = True) -> Address:
    """Parse `host:port` or `[IPv6 address]:port`.

    All addresses in dkv are parsed here. Only forms that both the system's resolver and libzmq
    understand are accepted.

    Args:
        text: The address, optionally prefixed with `tcp://`.
        label: What the error message calls the address.
        needs_host: If False, `:port` and `*:port` are accepted and give an empty host.

    Raises:
        Misconfigured: The address is invalid.
    """
    _reject_secret(text, label)
    address = text.strip().removeprefix("tcp://")
    if not needs_host and address.startswith("*:"):
        address = address[1:]
    try:
        return _parse_host_and_port(address, needs_host=needs_host)
    except ValueError as error:
        raise Misconfigured(f"{label} {text!r}: {error}") from None


def _parse_host_and_port(address: str, *, needs_host: bool) -> Address:
    if match := _INVALID_CHARACTER.search(address):
        raise _invalid_character_error(match)
    host, colon, port = address.rpartition(":")
    if not colon or not port.isdigit():
        raise ValueError("expected host:port, for example 10.0.0.1:2380")
    if len(port) > 5 or not 0 < int(port) < 65536:
        raise ValueError("the port must be between 1 and 65535")
    if host or needs_host:
        host = _parse_host(host)
    return Address(host, int(port))


def _invalid_character_error(match: re.Match[str]) -> ValueError:
    character = match.group()
    hint = _HINTS.get(character, "")
    if not hint and character.isalpha():
        hint = "use the ASCII (Punycode) form of the host name, which starts with xn--"
    message = f"invalid character {character!r} at position {match.start() + 1}"
    return ValueError(f"{message}; {hint}" if hint else message)


def _parse_host(host: str) -> str:
    """Return the host without IPv6 brackets, or raise ValueError if it is invalid."""
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        raise ValueError("an IPv6 address must be written as [address]:port")
    if not host:
        raise ValueError("the host is missing")
    if ":" in host or _DIGITS_AND_DOTS.match(host):
        try:
            ip_address(host)
        except ValueError:
            raise ValueError(f"{host} is not a valid IP address") from None
        return host
    if match := re.search(r"[%\[\]]", host):
        raise _invalid_character_error(match)
    labels = host.removesuffix(".").split(".")
    if not host[0].isalnum() or len(host) > 253 or not all(map(_DNS_LABEL.match, labels)):
        raise ValueError(
            f"{host!r} is not a valid host name: it must start with a letter or digit, and each "
            "dot-separated label must have 1 to 63 letters, digits, '-' or '_'"
        )
    return host


def is_valid_address(text: str) -> bool:
    """Return whether `parse_address` accepts the text."""
    try:
        parse_address(text)
    except Misconfigured:
        return False
    return True


def parse_members(text: str, option: str) -> dict[str, Address]:
    """Parse a member list of the form `name=host:port,name=host:port`.

    Args:
        text: The member list.
        option: The command-line option to mention in error messages.

    Returns:
        The addresses by member name, in their original order.

    Raises:
        Misconfigured: The list is malformed, is too long, or repeats a name or an address.
    """
    members: dict[str, Address] = {}
    for part in split_addresses(text, option):
        name, equals, address = part.strip().partition("=")
        if not equals:
            raise Misconfigured(
                f"{option}: expected name=host:port, got {part.strip()!r}; for example, use "
                f"{option} n1=10.0.0.1:2380,n2=10.0.0.2:2380,n3=10.0.0.3:2380"
            )
        check_name(name, f"{option}: node name")
        if name in members:
            raise Misconfigured(f"{option}: {name} is listed twice")
        members[name] = parse_address(address, f"{option}: address of {name}")
    if len(members) > MAX_MEMBERS:
        raise Misconfigured(f"{option}: too many members ({len(members)}, limit {MAX_MEMBERS})")
    if len(set(members.values())) != len(members):
        raise Misconfigured(f"{option}: two members have the same address")
    return members


class ClusterSeed(NamedTuple):
    """The immutable values from which a cluster's id and first log entry are derived.

    Attributes:
        trust_domain: The id in the trust file, which outlives CA rotations. Empty in a cluster
            without certificates.
        token: The initial cluster token.
        names: The names of the initial members.
        restore_id: Unique to the restore that created the cluster. Empty if it began without data.
    """

    trust_domain: bytes
    token: str
    names: tuple[str, ...]
    restore_id: bytes = b""

    def cluster_id(self) -> bytes:
        """Derive the cluster id."""
        names = tuple(sorted(self.names))
        packed = pack(("dkv cluster", self.trust_domain, self.token, names, self.restore_id))
        return blake2b(packed, digest_size=CLUSTER_ID_BYTES).digest()
