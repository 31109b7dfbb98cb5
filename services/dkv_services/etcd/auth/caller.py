"""The result of authenticating an etcd call."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple


class VerifiedCredential(NamedTuple):
    """A verified token or client certificate.

    Attributes:
        name: The user's name.
        serial: When the password or certificate was issued, in Unix milliseconds.
        password_id: Identifies the password behind a token. Empty for a certificate.
        expiry_s: When a certificate expires, in Unix seconds.
        subject: The common name of a certificate that acts as the shared user. Otherwise None.
    """

    name: str
    serial: int
    password_id: bytes = b""
    expiry_s: float = float("inf")
    subject: str | None = None


class DelegatedIdentity(NamedTuple):
    """What the node receives and checks with every request.

    Attributes:
        name: The user's name.
        serial: As in `VerifiedCredential`.
        password_id: As in `VerifiedCredential`, but `Access.revocations_id` for the shared user.
    """

    name: str
    serial: int
    password_id: bytes = b""


@dataclass(frozen=True, slots=True)
class EtcdCaller:
    """Who makes a call. The defaults describe a call that needs no authentication.

    Attributes:
        user: The user's name, or "" for an anonymous call.
        credential: What the caller has proved.
        identity: On whose behalf the port sends requests to the node, or None for its own.
        is_admin: Whether the user has the admin role.
        token: The auth token that the call carried, or "".
        certificate: The client certificate of the call's connection, if any.
        access_version: The version of the access rules against which it was verified.
        reusable_until_s: Until when the connection's calls may reuse this result, in Unix seconds.
    """

    user: str = ""
    credential: VerifiedCredential | None = None
    identity: DelegatedIdentity | None = None
    is_admin: bool = False
    token: str = field(default="", repr=False)
    certificate: Mapping[str, Any] | None = None
    access_version: int = 0
    reusable_until_s: float = 0.0
