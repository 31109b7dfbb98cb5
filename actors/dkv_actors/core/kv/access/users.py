"""Users: the names to which roles are assigned."""

from hashlib import sha256

from dkv._packing import pack
from dkv._protocol.access import User


def password_id(user: User) -> bytes:
    """Return an identifier of a user's current password, unique even if the user is recreated.

    The serial alone would not do, because two changes can happen in the same millisecond.
    """
    return sha256(pack((user.name, user.serial, user.password))).digest()
