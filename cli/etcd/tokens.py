"""The tokens that users get for their passwords. Every port accepts those of the others.

A token is `NAME.END.MAC`. The MAC covers the password's hash, so a new password ends the token. Its
key is known only to the nodes, so the hashes in a backup are not enough to make one.
"""

import hmac
from collections import OrderedDict
from collections.abc import Mapping

from dkv.client import User
from dkv.limits import ETCD_TOKEN_IDLE_S, ETCD_TOKEN_S, ETCD_TOKENS_IN_USE_MAX


class Tokens:
    """Times are Unix seconds."""

    def __init__(self, key: bytes) -> None:
        self._key = key
        # As in etcd, a token does not end while it is in use: some clients log in only once.
        self._used_s: OrderedDict[str, float] = OrderedDict()

    def issue(self, user: User, now_s: float) -> str:
        return self._token(user, str(int(now_s) + ETCD_TOKEN_S))

    def user_of(self, token: str, users: Mapping[str, User], now_s: float) -> User | None:
        """Return the user whose valid token this is, or None."""
        name, _dot, end = token.rpartition(".")[0].rpartition(".")
        user = users.get(name)
        if user is None or not token.isascii():
            return None
        if not hmac.compare_digest(token, self._token(user, end)):
            return None
        if now_s > max(int(end), self._used_s.pop(token, 0) + ETCD_TOKEN_IDLE_S):
            return None
        self.note_use(token, now_s)
        return user

    def note_use(self, token: str, now_s: float) -> None:
        """Keep a token that `user_of` has accepted valid for ETCD_TOKEN_IDLE_S more."""
        self._used_s[token] = now_s
        self._used_s.move_to_end(token)
        if len(self._used_s) > ETCD_TOKENS_IN_USE_MAX:
            self._used_s.popitem(last=False)

    def _token(self, user: User, end: str) -> str:
        covered = f"{user.name} {user.serial} {user.password} {end}".encode()
        return f"{user.name}.{end}.{hmac.digest(self._key, covered, 'sha256').hex()}"
