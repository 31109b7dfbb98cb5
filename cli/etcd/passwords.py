"""Hash and check the passwords of the etcd port's users, with argon2id."""

import asyncio
import re
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from hmac import compare_digest
from typing import TypeVar

from nacl.exceptions import CryptoError
from nacl.pwhash import argon2id
from nacl.signing import SigningKey

from dkv.cli.etcd.errors import too_many_requests
from dkv.kv.access import User
from dkv.limits import (
    ETCD_LOGINS_MAX,
    MIB,
    PASSWORD_BYTES_MAX,
    PASSWORD_MEMORY_BYTES_MAX,
    PASSWORD_PASSES_MAX,
)

_PASSES, _MEMORY_BYTES = 2, 19 * MIB  # as OWASP recommends; etcdctl logs in for every command
_THREADS = 2
_SEED_BYTES = 32
T = TypeVar("T")
_COSTS = re.compile(r"\$argon2id\$v=19\$m=([0-9]+),t=([0-9]+),p=1\$[A-Za-z0-9+/$]+")
# It fits no password, and takes as long to check as any other.
_DECOY = f"$argon2id$v=19$m={_MEMORY_BYTES // 1_024},t={_PASSES},p=1${'A' * 22}${'A' * 43}"


def hash_password(password: str) -> str:
    return argon2id.str(password.encode(), _PASSES, _MEMORY_BYTES).decode()


class PasswordChecker:
    """Checks a few passwords at a time, on other threads. The clients' hosts take turns, so
    one that floods the port does not keep the others out."""

    def __init__(self) -> None:
        self._threads = ThreadPoolExecutor(_THREADS, "passwords")
        self._under_way = Counter[str]()  # by host
        self._turns: dict[str, asyncio.Semaphore] = {}

    async def fits(self, password: str, hashed: str, host: str = "") -> bool:
        """Whether it is the password of this hash. No password fits an empty hash, or one that
        costs too much, and the answer takes the usual time. Raises `EtcdError` if too many wait."""
        return bool(await self._run(lambda typed: _verify(typed, hashed), password, host))

    async def signing_key(
        self, password: str, user: User, token_key: bytes | None, host: str = ""
    ) -> SigningKey | None:
        """Check a user's password, and derive from it the key that signs the user's tokens.

        Args:
            password: What the client has sent.
            user: The user as which the client logs in.
            token_key: The public key that an earlier login has stored, if any.
            host: The client's address.

        Returns:
            None if the password is wrong.

        Raises:
            EtcdError: Too many logins are waiting.
        """
        return await self._run(lambda typed: _signing_key(typed, user, token_key), password, host)

    async def _run(self, check: Callable[[bytes], T], password: str, host: str) -> T | None:
        typed = password.encode(errors="surrogatepass")
        if len(typed) > PASSWORD_BYTES_MAX:
            return None
        if self._under_way[host] >= ETCD_LOGINS_MAX:
            raise too_many_requests()
        self._under_way[host] += 1
        try:
            async with self._turns.setdefault(host, asyncio.Semaphore(_THREADS)):
                job = self._threads.submit(check, typed)
                return await asyncio.wrap_future(job)
        finally:
            self._under_way[host] -= 1
            if not self._under_way[host]:
                del self._under_way[host], self._turns[host]


def _is_usable(hashed: str) -> bool:
    costs = _COSTS.fullmatch(hashed)
    if costs is None:
        return False
    memory_bytes, passes = int(costs[1]) * 1_024, int(costs[2])
    return memory_bytes <= PASSWORD_MEMORY_BYTES_MAX and passes <= PASSWORD_PASSES_MAX


def _verify(typed: bytes, hashed: str) -> bool:
    if not _is_usable(hashed):
        hashed = _DECOY
    try:
        return argon2id.verify(hashed.encode(), typed)
    except CryptoError:
        return False


def _signing_key(typed: bytes, user: User, token_key: bytes | None) -> SigningKey | None:
    """Run argon2id with a second salt, so that the stored hash says nothing about the result.

    The costs are those of the hash, so a guess is no cheaper. Once the token key is known, it
    replaces the check of the hash, so only the first login runs argon2id twice.
    """
    if token_key is None and not _verify(typed, user.password):
        return None
    costs = _COSTS.fullmatch(user.password)
    if costs is None or not _is_usable(user.password):
        return None
    salt = user.password_id[: argon2id.SALTBYTES]
    seed = argon2id.kdf(_SEED_BYTES, typed, salt, int(costs[2]), int(costs[1]) * 1_024)
    key = SigningKey(seed)
    return key if token_key is None or compare_digest(bytes(key.verify_key), token_key) else None
