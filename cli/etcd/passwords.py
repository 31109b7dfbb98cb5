"""Hash and check the passwords of the etcd port's users, with argon2id."""

import asyncio
import re
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

from nacl.exceptions import CryptoError
from nacl.pwhash import argon2id

from dkv.cli.etcd.errors import too_many_requests
from dkv.limits import (
    ETCD_LOGINS_MAX,
    MIB,
    PASSWORD_BYTES_MAX,
    PASSWORD_MEMORY_BYTES_MAX,
    PASSWORD_PASSES_MAX,
)

_PASSES, _MEMORY_BYTES = 2, 19 * MIB  # as OWASP recommends; etcdctl logs in for every command
_THREADS = 2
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
        typed = password.encode(errors="surrogatepass")
        if len(typed) > PASSWORD_BYTES_MAX:
            return False
        if self._under_way[host] >= ETCD_LOGINS_MAX:
            raise too_many_requests()
        self._under_way[host] += 1
        try:
            async with self._turns.setdefault(host, asyncio.Semaphore(_THREADS)):
                job = self._threads.submit(_verify, typed, hashed if _is_usable(hashed) else _DECOY)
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
    try:
        return argon2id.verify(hashed.encode(), typed)
    except CryptoError:
        return False
