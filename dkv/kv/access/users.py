"""Users: the names to which roles are assigned."""

from hashlib import sha256
from typing import NamedTuple

from dkv.packing import pack


class User(NamedTuple):
    """A user, on either protocol.

    Attributes:
        name: The name that a certificate or the password proves.
        roles: The assigned roles, sorted.
        password: The password hash, or empty if the user has no password.
        serial: When the password was set, in Unix milliseconds. Revocations treat it like a
            certificate's serial number.
        author: The admin who last changed the user.
        timestamp_ms: When the user was last changed, in Unix milliseconds, or 0 if unknown.
        token_key: The public key that verifies the user's auth tokens. It is empty until the first
            login with the current password.
    """

    name: str
    roles: tuple[str, ...]
    password: str
    serial: int
    author: str
    timestamp_ms: int
    token_key: bytes = b""

    @property
    def password_id(self) -> bytes:
        """An identifier of the current password, unique even if the user is recreated.

        The serial alone would not do, because two changes can happen in the same millisecond.
        """
        return sha256(pack((self.name, self.serial, self.password))).digest()
