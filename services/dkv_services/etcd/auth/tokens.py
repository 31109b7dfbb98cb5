"""Auth tokens for password logins. A token that one node has issued is valid on all nodes.

A token is `NAME.EXPIRY.SIGNATURE`, signed with an Ed25519 key that is derived from the password at
each login. The cluster stores only the public key, the user's *token key*. So nothing on a node or
in a backup can sign a token, and a token contains nothing that could sign another one.

A former member could forge tokens with a key that all nodes share, or one derived from the
password's hash. An encrypted password as the token could be recovered from a log. Stored tokens
would make every `etcdctl` command a write, which fails without a quorum.
"""

import re
from collections import OrderedDict
from functools import lru_cache

from nacl.exceptions import CryptoError
from nacl.signing import SigningKey, VerifyKey

from dkv._protocol.access import User
from dkv_actors.core.kv.access import Access
from dkv_services.etcd.limits import ETCD_MAX_TOKENS_IN_USE, ETCD_TOKEN_IDLE_S, ETCD_TOKEN_TTL_S

_TOKEN = re.compile(r"(?P<name>.+)\.(?P<expiry>[0-9]{1,12})\.[0-9a-f]{128}")


class Tokens:
    """Issues and verifies tokens. All times are Unix seconds."""

    def __init__(self) -> None:
        # As in etcd, a token does not expire while it is in use: some clients log in only once.
        self._last_used_s: OrderedDict[str, float] = OrderedDict()

    def issue(self, user: User, key: SigningKey, now_s: float) -> str:
        """Return a token that is signed with `key`, which was derived from the user's password."""
        claim = f"{user.name}.{int(now_s) + ETCD_TOKEN_TTL_S}"
        return f"{claim}.{key.sign(claim.encode()).signature.hex()}"

    def verify(self, token: str, access: Access, now_s: float) -> User | None:
        """Return whose token this is, or None if it is invalid or has expired."""
        parts = _TOKEN.fullmatch(token)
        user = access.users.get(parts["name"]) if parts else None
        if parts is None or user is None or not user.token_key:
            return None
        try:
            _check_signature(token, user.token_key)
        except CryptoError:
            return None
        if self.has_expired(token, now_s):
            return None
        self.record_use(token, now_s)
        return user

    def has_expired(self, token: str, now_s: float) -> bool:
        """Return whether a well-formed token has expired. This does not count as a use."""
        expiry_s = int(token.rsplit(".", 2)[1])
        return now_s > max(expiry_s, self._last_used_s.get(token, 0) + ETCD_TOKEN_IDLE_S)

    def record_use(self, token: str, now_s: float) -> None:
        """Keep a token that `verify` has accepted valid for ETCD_TOKEN_IDLE_S more."""
        self._last_used_s[token] = now_s
        self._last_used_s.move_to_end(token)
        if len(self._last_used_s) > ETCD_MAX_TOKENS_IN_USE:
            self._last_used_s.popitem(last=False)


@lru_cache(maxsize=ETCD_MAX_TOKENS_IN_USE)
def _check_signature(token: str, token_key: bytes) -> None:
    """Raise `CryptoError` for a wrong signature.

    Exceptions are not cached, so invalid tokens cannot evict valid tokens from the cache.
    """
    claim, _dot, signature = token.rpartition(".")
    VerifyKey(token_key).verify(claim.encode(), bytes.fromhex(signature))
