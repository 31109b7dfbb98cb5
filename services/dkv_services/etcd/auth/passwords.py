"""Hash and check the passwords of etcd API users.

`dkvctl` hashes with argon2id. Passwords that are set through etcd's API, or restored from etcd's
snapshots, have bcrypt hashes. etcd knows only those, so they still work after a move back to etcd.

No password has both hashes, because an attacker would crack the weaker one.
"""

import asyncio
import re
from collections import Counter, deque
from collections.abc import Callable, Hashable
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context
from dataclasses import dataclass, field
from functools import partial
from hmac import compare_digest
from typing import Any, NamedTuple

from nacl.exceptions import CryptoError
from nacl.pwhash import argon2id
from nacl.signing import SigningKey
lazy import bcrypt

from dkv._limits import MIB
from dkv._protocol.access import User
from dkv_actors.core.kv.access import password_id
from dkv_services.etcd.errors import too_many_requests
from dkv_services.etcd.limits import (
    ETCD_MAX_LOGINS,
    MAX_BCRYPT_COST,
    MAX_PASSWORD_BYTES,
    MAX_PASSWORD_MEMORY_BYTES,
    MAX_PASSWORD_PASSES,
)

# OWASP's recommended minimum. Higher costs would slow etcdctl, which logs in for every command.
_PASSES = 2
_MEMORY_BYTES = 19 * MIB
_BCRYPT_COST = 10  # etcd's default, and OWASP's recommended minimum.
_BCRYPT_MIN_COST = 4
_BCRYPT_MAX_BYTES = 72  # bcrypt ignores the rest of a password.
_BCRYPT_FORMAT = re.compile(r"\$2[aby]\$(?P<cost>[0-9]{2})\$[A-Za-z0-9./]{53}")
_THREADS = 2
# A fleet in the middle of a password rotation uses two passwords for one name.
_JOINABLE_CHECKS = 2
_SEED_BYTES = 32
_HASH_FORMAT = re.compile(
    r"\$argon2id\$v=19\$m=(?P<kib>[0-9]+),t=(?P<passes>[0-9]+),p=1\$[A-Za-z0-9+/$]+"
)
# This hash matches no password, but takes as long to check as a real hash.
_DUMMY_HASH = f"$argon2id$v=19$m={_MEMORY_BYTES // 1_024},t={_PASSES},p=1${'A' * 22}${'A' * 43}"


def hash_password(password: str) -> str:
    """Return a salted argon2id hash of `password`, in PHC string format."""
    return argon2id.str(password.encode(), _PASSES, _MEMORY_BYTES).decode()


def is_bcrypt_hash(password_hash: str) -> bool:
    """Return whether this is a bcrypt hash whose cost is low enough to be checked."""
    parts = _BCRYPT_FORMAT.fullmatch(password_hash)
    return parts is not None and _BCRYPT_MIN_COST <= int(parts["cost"]) <= MAX_BCRYPT_COST


class Login(NamedTuple):
    """The origin of a login, which determines its priority.

    Attributes:
        host: The client's IP address.
        name: The user name that the client sent.
        attempts: The number of failed or pending logins on the client's connection.
    """

    host: str = ""
    name: str = ""
    attempts: int = 0


@dataclass(eq=False, repr=False, slots=True)
class _SharedCheck:
    """A password check, and the logins that share it.

    Attributes:
        key: Is equal for the logins that may share the check if they have the same password.
        password: The password to check.
        login: The one of these logins that has the highest priority.
        check: Runs on a thread with the password, and returns the result.
        waiters: A future for each login that still waits for the result.
    """

    key: Hashable
    password: bytes
    login: Login
    check: Callable[[bytes], object]
    waiters: set[asyncio.Future[Any]] = field(default_factory=set)


_DEFAULT_LOGIN = Login()


class PasswordChecker:
    """Checks passwords on a small thread pool, in an order that a login flood cannot monopolize.

    Hosts are served round-robin. Within a host, which may be a proxy, the connection with the
    fewest attempts goes first, and then the user name with the fewest pending checks.

    Simultaneous logins from one host share a check if they have the same name and password. jetcd
    logs in for each call until it has a token, and gives up a watch whose login fails.

    Whoever joins a check can tell by the timing, and so has tested a guess without any hashing.
    Therefore only the two latest checks of a host, name and hash can be joined. Each wrong guess
    displaces one for good, even if it is then cancelled. So a login exposes itself to at most four
    guesses: the two before it, which it may join, and the two after it.
    """

    def __init__(self) -> None:
        self._threads = ThreadPoolExecutor(_THREADS, "passwords")
        self._running = 0
        # The latest jobs of each key. None keeps the place of one that has ended.
        self._joinable: dict[Hashable, deque[_SharedCheck | None]] = {}
        # An ordered set of jobs for each host. The hosts are in round-robin order.
        self._waiting: dict[str, dict[_SharedCheck, None]] = {}

    async def hash_for_etcd(self, password: str, login: Login = _DEFAULT_LOGIN) -> str | None:
        """Hash a new password, or return None if it exceeds `MAX_PASSWORD_BYTES`."""
        # Every hash needs its own salt, so this job is never shared.
        return await self._run(_hash_for_etcd, password, login, subject=object())

    async def verify(
        self, password: str, password_hash: str, login: Login = _DEFAULT_LOGIN
    ) -> bool:
        """Return whether a password matches a hash.

        An empty or excessively expensive hash never matches, but takes the usual time to check.

        Raises:
            EtcdError: Too many logins are waiting.
        """
        check = partial(_verify, password_hash=password_hash)
        return bool(await self._run(check, password, login, subject=password_hash))

    async def derive_signing_key(
        self, password: str, user: User, login: Login = _DEFAULT_LOGIN
    ) -> SigningKey | None:
        """Check a user's password, and derive from it the key that signs the user's tokens.

        Args:
            password: What the client has sent.
            user: The user as which the client logs in.
            login: Determines the position in the queue.

        Returns:
            The signing key, or None if the password is wrong.

        Raises:
            EtcdError: Too many logins are waiting.
        """
        check = partial(_derive_signing_key, user=user)
        return await self._run(check, password, login, subject=user)

    async def _run[T](
        self, check: Callable[[bytes], T], password: str, login: Login, subject: Hashable
    ) -> T | None:
        """Return the result of `check`, which depends only on the password and on `subject`."""
        password_bytes = password.encode(errors="surrogatepass")
        if len(password_bytes) > MAX_PASSWORD_BYTES:
            return None
        jobs = self._waiting.setdefault(login.host, {})
        # A connection's first attempt is never rejected. Such attempts cannot grow the queue
        # without bound, because the number of connections is limited. A login that could share a
        # check is rejected too, or a right guess would stand out from wrong ones at no cost.
        if login.attempts and len(jobs) >= ETCD_MAX_LOGINS:
            raise too_many_requests()
        key = (login.host, login.name, subject)
        if (job := self._find_joinable(key, password_bytes)) is None:
            job = _SharedCheck(key, password_bytes, login, check)
            self._joinable.setdefault(key, deque(maxlen=_JOINABLE_CHECKS)).append(job)
            jobs[job] = None
        if login.attempts < job.login.attempts:
            job.login = login
        result: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        job.waiters.add(result)
        self._start_jobs()
        try:
            return await result
        finally:
            job.waiters.remove(result)
            if not job.waiters and job in jobs:
                del jobs[job]
                self._forget(job)

    def _find_joinable(self, key: Hashable, password: bytes) -> _SharedCheck | None:
        latest = self._joinable.get(key, ())
        return next((job for job in latest if job and compare_digest(job.password, password)), None)

    def _forget(self, job: _SharedCheck) -> None:
        """Drop a job that has ended, and with it the password."""
        if (latest := self._joinable.get(job.key)) and job in latest:
            latest[latest.index(job)] = None
            if not any(latest):
                del self._joinable[job.key]

    def _start_jobs(self) -> None:
        while self._waiting and self._running < _THREADS:
            host = next(iter(self._waiting))
            jobs = self._waiting.pop(host)
            if jobs:
                self._waiting[host] = jobs
                job = _pick_next_job(jobs)
                del jobs[job]
                self._running += 1
                loop = asyncio.get_running_loop()
                check = loop.run_in_executor(self._threads, job.check, job.password)
                # For fairness, the event loop has one queue of callbacks per user, selected by a
                # context variable (`TASK_OWNER`). An empty context bypasses those queues, so that
                # the next job does not wait behind this caller's other work.
                check.add_done_callback(partial(self._finish, job), context=Context())

    def _finish(self, job: _SharedCheck, check: asyncio.Future[Any]) -> None:
        self._running -= 1
        self._forget(job)
        for result in job.waiters:
            if result.cancelled():
                continue
            if error := check.exception():
                result.set_exception(error)
            else:
                result.set_result(check.result())
        self._start_jobs()


def _pick_next_job(jobs: dict[_SharedCheck, None]) -> _SharedCheck:
    name_counts = Counter(job.login.name for job in jobs)
    return min(jobs, key=lambda job: (job.login.attempts, name_counts[job.login.name]))


def _hash_for_etcd(password_bytes: bytes) -> str:
    if len(password_bytes) > _BCRYPT_MAX_BYTES:
        return hash_password(password_bytes.decode())
    return bcrypt.hashpw(password_bytes, bcrypt.gensalt(_BCRYPT_COST, b"2a")).decode()


def _is_usable(password_hash: str) -> bool:
    costs = _HASH_FORMAT.fullmatch(password_hash)
    if costs is None:
        return False
    memory_bytes = int(costs["kib"]) * 1_024
    passes = int(costs["passes"])
    return memory_bytes <= MAX_PASSWORD_MEMORY_BYTES and passes <= MAX_PASSWORD_PASSES


def _verify(password_bytes: bytes, password_hash: str) -> bool:
    if is_bcrypt_hash(password_hash):
        try:
            return bcrypt.checkpw(password_bytes[:_BCRYPT_MAX_BYTES], password_hash.encode())
        except ValueError:  # The salt is malformed.
            return False
    if not _is_usable(password_hash):
        password_hash = _DUMMY_HASH
    try:
        return argon2id.verify(password_hash.encode(), password_bytes)
    except CryptoError:
        return False


def _derive_signing_key(password_bytes: bytes, user: User) -> SigningKey | None:
    """Derive the signing key from the password, or return None if the password is wrong.

    The key is derived with argon2id, like the stored password hash `user.password`. It uses a
    different salt, so the hash reveals nothing about the key.

    The key's public half is stored too, as `token_key`, so an attacker could test guessed passwords
    against it. The derivation uses the hash's cost parameters, to make that no cheaper than
    attacking the hash. Once `token_key` is stored, deriving a matching key proves that the password
    is right, so the hash check is skipped. For a bcrypt hash, the default costs apply.
    """
    if not user.token_key and not _verify(password_bytes, user.password):
        return None
    if is_bcrypt_hash(user.password):
        password_bytes = password_bytes[:_BCRYPT_MAX_BYTES]
        passes = _PASSES
        memory_bytes = _MEMORY_BYTES
    elif (costs := _HASH_FORMAT.fullmatch(user.password)) and _is_usable(user.password):
        passes = int(costs["passes"])
        memory_bytes = int(costs["kib"]) * 1_024
    else:
        return None
    # The password id changes whenever the password is set.
    salt = password_id(user)[: argon2id.SALTBYTES]
    seed = argon2id.kdf(_SEED_BYTES, password_bytes, salt, passes, memory_bytes)
    key = SigningKey(seed)
    return (
        key if not user.token_key or compare_digest(bytes(key.verify_key), user.token_key) else None
    )
