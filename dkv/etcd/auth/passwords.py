"""Hash and check the passwords of the etcd port's users, with argon2id."""

import asyncio
import re
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context
from functools import partial
from hmac import compare_digest
from typing import Any, NamedTuple, TypeVar

from nacl.exceptions import CryptoError
from nacl.pwhash import argon2id
from nacl.signing import SigningKey

from dkv.etcd.errors import too_many_requests
from dkv.kv.access import User
from dkv.limits import (
    ETCD_MAX_LOGINS,
    MAX_PASSWORD_BYTES,
    MAX_PASSWORD_MEMORY_BYTES,
    MAX_PASSWORD_PASSES,
    MIB,
)

# as OWASP recommends; etcdctl logs in for every command
_PASSES = 2
_MEMORY_BYTES = 19 * MIB
_THREADS = 2
_SEED_BYTES = 32
T = TypeVar("T")
_COSTS = re.compile(r"\$argon2id\$v=19\$m=([0-9]+),t=([0-9]+),p=1\$[A-Za-z0-9+/$]+")
# It fits no password, and takes as long to check as any other.
_DECOY = f"$argon2id$v=19$m={_MEMORY_BYTES // 1_024},t={_PASSES},p=1${'A' * 22}${'A' * 43}"


def hash_password(password: str) -> str:
    return argon2id.str(password.encode(), _PASSES, _MEMORY_BYTES).decode()


class Login(NamedTuple):
    """Who asks for a check. `attempts` counts the failed and waiting logins of its connection."""

    host: str = ""
    name: str = ""
    attempts: int = 0


class _Job(NamedTuple):
    login: Login
    check: Callable[[], object]


_UNKNOWN = Login()


class PasswordChecker:
    """Checks a few passwords at a time, on other threads.

    Hosts take turns. Within a host, which may be a proxy, the connection with the fewest attempts
    goes first, and then the name with the fewest waiting logins. So a flood keeps nobody out.
    """

    def __init__(self) -> None:
        self._threads = ThreadPoolExecutor(_THREADS, "passwords")
        self._running = 0
        # By host, in the order of their turns; then by the future of each job's result.
        self._waiting: dict[str, dict[asyncio.Future[Any], _Job]] = {}

    async def fits(self, password: str, hashed: str, login: Login = _UNKNOWN) -> bool:
        """Whether it is the password of this hash. No password fits an empty hash, or one that
        costs too much, and the answer takes the usual time. Raises `EtcdError` if too many wait."""
        return bool(await self._run(lambda typed: _verify(typed, hashed), password, login))

    async def signing_key(
        self, password: str, user: User, token_key: bytes | None, login: Login = _UNKNOWN
    ) -> SigningKey | None:
        """Check a user's password, and derive from it the key that signs the user's tokens.

        Args:
            password: What the client has sent.
            user: The user as which the client logs in.
            token_key: The public key that an earlier login has stored, if any.
            login: Decides its place in the queue.

        Returns:
            None if the password is wrong.

        Raises:
            EtcdError: Too many logins are waiting.
        """
        return await self._run(lambda typed: _signing_key(typed, user, token_key), password, login)

    async def _run(self, check: Callable[[bytes], T], password: str, login: Login) -> T | None:
        typed = password.encode(errors="surrogatepass")
        if len(typed) > MAX_PASSWORD_BYTES:
            return None
        jobs = self._waiting.setdefault(login.host, {})
        # First attempts are limited by the number of connections.
        if login.attempts and len(jobs) >= ETCD_MAX_LOGINS:
            raise too_many_requests()
        result: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        jobs[result] = _Job(login, partial(check, typed))
        self._start_jobs()
        try:
            return await result
        finally:
            jobs.pop(result, None)

    def _start_jobs(self) -> None:
        while self._waiting and self._running < _THREADS:
            host = next(iter(self._waiting))
            jobs = self._waiting.pop(host)
            if jobs:
                self._waiting[host] = jobs
                result = _next_of(jobs)
                self._running += 1
                running = result.get_loop().run_in_executor(self._threads, jobs.pop(result).check)
                # An empty context, so that the next job does not wait for this caller's turn.
                running.add_done_callback(partial(self._finish, result), context=Context())

    def _finish(self, result: asyncio.Future[Any], finished: asyncio.Future[Any]) -> None:
        self._running -= 1
        if not result.done():
            if error := finished.exception():
                result.set_exception(error)
            else:
                result.set_result(finished.result())
        self._start_jobs()


def _next_of(jobs: dict[asyncio.Future[Any], _Job]) -> asyncio.Future[Any]:
    names = Counter(job.login.name for job in jobs.values())
    return min(jobs, key=lambda each: (jobs[each].login.attempts, names[jobs[each].login.name]))


def _is_usable(hashed: str) -> bool:
    costs = _COSTS.fullmatch(hashed)
    if costs is None:
        return False
    memory_bytes = int(costs[1]) * 1_024
    passes = int(costs[2])
    return memory_bytes <= MAX_PASSWORD_MEMORY_BYTES and passes <= MAX_PASSWORD_PASSES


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
