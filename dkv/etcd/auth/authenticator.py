"""Who makes a call at the etcd port: the user of a token or of a client certificate.

The port only finds out who it is. Each message to the node names the user, and the node decides
what that user may do. The port follows the cluster's users to check passwords and tokens, and to
end the streams of a user that is gone.
"""

import asyncio
import ssl
import time
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from typing import Any, NamedTuple

from dkv.client import AsyncClient, Code, RequestError
from dkv.etcd.auth.passwords import Login, PasswordChecker
from dkv.etcd.auth.tokens import Tokens
from dkv.etcd.auth.user_clients import UserClients
from dkv.etcd.errors import (
    FAILED_PRECONDITION,
    INVALID_ARGUMENT,
    UNAUTHENTICATED,
    UNAVAILABLE,
    EtcdError,
    etcd_error,
    permission_denied,
)
from dkv.etcd.log import say
from dkv.etcd.node_view import NodeView
from dkv.etcd.scheduler import create_shared_task
from dkv.kv.access import UNRESTRICTED, User, access_from_dict
from dkv.limits import MAX_NAME_BYTES
from dkv.messages.entries import Caller
from dkv.release import FEATURE_LEVEL_4

# Patroni asks for the members before it logs in.
WITHOUT_USER = frozenset(("Auth.Authenticate", "Auth.AuthStatus", "Cluster.MemberList"))
# These last as long as the client likes. Other calls are left to end, because the client would take
# the port's error for a refusal of a write that may have happened.
_LASTING = frozenset(
    ("Watch.Watch", "Lease.LeaseKeepAlive", "Lock.Lock", "Election.Campaign", "Election.Observe")
)
_UPGRADED = "etcdserver: dkv: the cluster was upgraded; log in again"
_WAIT_S = 20
_RETRY_S = 0.2
_CONFIRM_S = 1.5  # for the leader's word; a client must hear within two seconds that there is none
_IDLE_S = 60  # a user's client is closed after once or twice this time without a call


class _Credential(NamedTuple):
    """`serial` says when it was made, in Unix ms. A token has the `password_id` for which it was
    given; a certificate has none, and ends at `end_s`."""

    name: str
    serial: int
    password_id: bytes = b""
    end_s: float = float("inf")
    is_legacy_token: bool = False


class Users:
    """The users of one port. `follow` must run. `clock` returns Unix seconds."""

    def __init__(self, node: NodeView, clock: Callable[[], float] = time.time) -> None:
        self._node = node
        self._clock = clock
        self._is_secured = node.settings.keys is not None
        self._access = UNRESTRICTED
        self._level = 0  # the feature level at which `_access` was read
        self._version = 0  # until the node has answered
        self._reading = asyncio.Lock()
        self._next_catch_up: asyncio.Task[None] | None = None  # it has not asked the node yet
        self._tokens = Tokens(bytes.fromhex(node.settings.token_key))
        self._passwords = PasswordChecker()
        self._clients = UserClients(node.kv)
        self._lasting: dict[asyncio.Timeout, _Credential] = {}

    async def is_enabled(self) -> bool:
        """Whether clients can log in. An open port without users is as etcd without
        authentication, and an insecure node has no users. Raises `RequestError`."""
        if self._is_secured and self._node.settings.is_open:
            if not self._access.users:
                await self._catch_up()
            return bool(self._access.users)
        return self._is_secured

    async def log_in(self, name: str, password: str, host: str, attempts: int = 0) -> str:
        """Return a token for a client at `host`; `attempts` is as in `Login`.
        Raises `EtcdError` and `RequestError`."""
        if not await self.is_enabled():
            raise EtcdError(FAILED_PRECONDITION, "etcdserver: authentication is not enabled")
        await self._catch_up()
        user = self._access.users.get(name)
        login = Login(host, name, attempts)
        if user is None:
            await self._passwords.fits(password, "", login)  # takes as long as a wrong password
        elif token := await self._issue_token(user, password, login):
            return token
        # An unknown name may be a password in the wrong field.
        who = name if user else "a name that is no user"
        say("warning", f"refused a login of {who} from {host}")
        message = "etcdserver: authentication failed, invalid user ID or password"
        raise EtcdError(INVALID_ARGUMENT, message)

    async def _issue_token(self, user: User, password: str, login: Login) -> str | None:
        """Return None if the password is wrong, revoked, or was changed during the check."""
        credential = _Credential(user.name, user.serial, user.password_id)
        if self._uses_legacy_tokens():
            if await self._passwords.fits(password, user.password, login) and self._holds(
                credential
            ):
                return self._tokens.issue_legacy(user, self._clock())
            return None
        token_key = self._access.token_keys.get(user.name)
        key = await self._passwords.signing_key(password, user, token_key, login)
        if key is None or not self._holds(credential):
            return None
        if user.name not in self._access.token_keys:
            public_key = bytes(key.verify_key)
            try:
                await self._node.kv.execute(
                    "access_token_key", user.name, user.password_id, public_key
                )
            except RequestError as error:
                if error.code is Code.CONDITION_FAILED:
                    return None
                raise
            await self._catch_up()
        return self._tokens.issue(user, key, self._clock())

    def _uses_legacy_tokens(self) -> bool:
        # The permissions are not read again when the level rises, but the node's facts are.
        level: int = self._node.facts.get("level", 0)
        return max(self._level, level) < FEATURE_LEVEL_4

    @asynccontextmanager
    async def admit(
        self, method: str, token: str, certificate: Mapping[str, Any] | None
    ) -> AsyncIterator[tuple[str, AsyncClient]]:
        """The caller's name and the client that acts for it, for the whole of a call; "" and the
        port's own client if the call needs no user. `certificate` is one that TLS has verified.

        Raises `EtcdError` at once, or when a stream's user loses its credential."""
        credential = None
        token = token.removeprefix("Bearer ")
        if self._is_secured and method not in WITHOUT_USER:
            try:
                credential = await self._identify(token, certificate)
            except RequestError as error:
                raise etcd_error(error) from error
        if credential is None:
            yield "", self._node.kv
            return
        is_admin = self._access.user_role(credential.name) == "admin"
        with self._clients.lend(
            credential.name, credential.serial, credential.password_id, is_admin
        ) as kv:
            if method not in _LASTING:
                yield credential.name, kv
                return
            ending = asyncio.timeout(credential.end_s - self._clock() if not token else None)
            try:
                async with ending:
                    self._lasting[ending] = credential
                    yield credential.name, kv
            except TimeoutError:
                if not ending.expired():
                    raise
                if credential.is_legacy_token and not self._uses_legacy_tokens():
                    # Go's client logs in again and resumes its streams only after this status.
                    raise EtcdError(UNAVAILABLE, _UPGRADED) from None
                raise (_invalid_token() if token else permission_denied()) from None
            finally:
                self._lasting.pop(ending, None)
                if token:  # it was in use until now, and the client may resume with it
                    self._tokens.note_use(token, self._clock())

    async def _identify(
        self, token: str, certificate: Mapping[str, Any] | None
    ) -> _Credential | None:
        if not token and not certificate:
            if self._node.settings.is_open:
                return None
            raise EtcdError(INVALID_ARGUMENT, "etcdserver: user name is empty")
        if found := self._valid(token, certificate):
            return found
        await self._catch_up()  # the user or its password may be newer than what this port knows
        if found := self._valid(token, certificate):
            return found
        if self._node.settings.is_open and not self._access.users:
            return None
        if token:
            raise _invalid_token()
        name = _common_name(certificate or {})[:MAX_NAME_BYTES]
        say("warning", f"refused the certificate of {name!r}: no such user, revoked, or expired")
        raise permission_denied()

    def _valid(self, token: str, certificate: Mapping[str, Any] | None) -> _Credential | None:
        """A token counts instead of a certificate, as in etcd."""
        found = None
        if token:
            if verified := self._tokens.verify(
                token, self._access, self._clock(), allow_legacy=self._uses_legacy_tokens()
            ):
                user = verified.user
                found = _Credential(
                    user.name, user.serial, user.password_id, is_legacy_token=verified.is_legacy
                )
        elif certificate:
            name = _common_name(certificate)
            # Another authority's certificate for a node may also be valid for a client.
            if all(name != member["name"] for member in self._node.facts.get("members", ())):
                start_s = ssl.cert_time_to_seconds(certificate["notBefore"])
                end_s = ssl.cert_time_to_seconds(certificate["notAfter"])
                found = _Credential(name, max(start_s, 0) * 1_000, end_s=end_s)
        return found if found and self._holds(found) else None

    def _holds(self, credential: _Credential) -> bool:
        role = self._access.user_role(credential.name)
        caller = Caller(credential.name, False, credential.serial, credential.password_id, role)
        return (
            bool(role)
            and not self._access.is_revoked(caller)
            and (not credential.is_legacy_token or self._uses_legacy_tokens())
            and self._clock() < credential.end_s
        )

    # -- following the cluster -------------------------------------------------------------------
    async def follow(self) -> None:
        """Hear of every change of access, and close idle clients, for ever."""
        if self._is_secured:
            await asyncio.gather(self._follow_access(), self._close_idle_clients())
        await asyncio.Future()

    async def _follow_access(self) -> None:
        cursor = b""
        while True:
            try:
                version, cursor = await self._watch_access(cursor)
                if version != self._version:
                    async with self._reading:
                        await self._read()
                else:
                    self._end_invalid_streams()  # the feature level may have risen
            except RequestError:
                cursor = b""  # it may have been compacted
                await asyncio.sleep(_RETRY_S)

    async def _close_idle_clients(self) -> None:
        while True:
            await asyncio.sleep(_IDLE_S)
            self._clients.close_idle()

    async def _catch_up(self) -> None:
        """Learn all changes that were made before now; without a leader, those that the node has.
        Callers share the reads, so a flood of bad tokens costs the node one at a time."""
        if self._next_catch_up is None:
            self._next_catch_up = create_shared_task(self._read_if_changed())
            # Its error must not be logged as unexpected if all callers have left.
            self._next_catch_up.add_done_callback(lambda task: task.cancelled() or task.exception())
        await asyncio.shield(self._next_catch_up)

    async def _read_if_changed(self) -> None:
        async with self._reading:
            self._next_catch_up = None
            has_changed = True
            if self._node.has_leader:
                with suppress(RequestError):
                    version, _cursor = await self._watch_access()
                    has_changed = version != self._version
            if has_changed:
                await self._read()

    async def _watch_access(self, cursor: bytes = b"") -> tuple[int, bytes]:
        """Return the version of the cluster's permissions, and the cursor for the next call.

        The request watches a key that nobody uses. With a cursor it is a long poll, which returns
        when the permissions change. Without one it is a linearizable read, which never waits.
        """
        wait_s = _WAIT_S if cursor else 0
        answer = await self._node.kv.request(
            "watch",
            wait_s + _CONFIRM_S,
            start=b"\0",
            end=b"\0\0",
            cursor=cursor,
            wait_ms=wait_s * 1_000,
            access=self._version or 1,
        )
        _events, next_cursor, _through, _is_whole, version = answer.result
        return version, next_cursor

    async def _read(self) -> None:
        facts = await self._node.kv.execute("access", serializable=True)
        self._access = access_from_dict(facts)
        self._version = facts["version"]
        self._level = facts["level"]
        self._end_invalid_streams()

    def _end_invalid_streams(self) -> None:
        for ending, credential in self._lasting.items():
            if not self._holds(credential) and not ending.expired():
                ending.reschedule(0)


def _common_name(certificate: Mapping[str, Any]) -> str:
    """Return the name in a certificate; "" unless it has exactly one."""
    parts = [part for group in certificate.get("subject", ()) for part in group]
    names: list[str] = [value for kind, value in parts if kind == "commonName"]
    return names[0] if len(names) == 1 else ""


def _invalid_token() -> EtcdError:
    return EtcdError(UNAUTHENTICATED, "etcdserver: invalid auth token")
