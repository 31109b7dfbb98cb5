"""Authenticates callers by token or client certificate.

This runs in the etcd port. The port only establishes identity. Each request to the node carries the
user's name, and the node authorizes it. The port keeps a copy of the cluster's users in order to
check passwords and tokens, and to abort the streams of users whose credentials are no longer valid.
"""

import asyncio
import logging
import ssl
import time
from collections.abc import Callable, Coroutine, Mapping
from contextlib import suppress
from functools import lru_cache
from hmac import compare_digest
from typing import Any

from dkv._ids import ETCD_PORT_NAME, NOBODY, is_valid_user_name
from dkv._limits import MAX_NAME_BYTES
from dkv._protocol import ops
from dkv._protocol.access import User
from dkv._protocol.results import UNKNOWN_ACCESS_VERSION, WatchResult
from dkv._retry_log import RetryLog
from dkv.client import Code, RequestError
from dkv_actors.core.kv.access import ADMIN, NO_RULES, access_from_result, password_id
from dkv_services.etcd.auth.caller import DelegatedIdentity, EtcdCaller, VerifiedCredential
from dkv_services.etcd.auth.passwords import Login, PasswordChecker
from dkv_services.etcd.auth.tokens import Tokens
from dkv_services.etcd.auth.user_clients import UserClients
from dkv_services.etcd.errors import (
    FAILED_PRECONDITION,
    INVALID_ARGUMENT,
    UNAVAILABLE,
    EtcdError,
    invalid_token,
    no_leader,
    permission_denied,
)
from dkv_services.etcd.limits import ETCD_MAX_CONNECTIONS
from dkv_services.etcd.node_view import CUT_OFF_S, NodeView
from dkv_services.etcd.proto.methods import METHODS
from dkv_services.etcd.scheduler import create_shared_task
from dkv_services.etcd.transport.connection import EtcdConnection

logger = logging.getLogger(__name__)

# MemberList is included because Patroni lists the members before it logs in.
PUBLIC_METHODS = frozenset(
    ("Auth.Authenticate", "Auth.AuthStatus", "Cluster.MemberList", "Health.Check", "Health.Watch")
)
# Anyone may list alarms, which /health also reports. The method's other actions need an admin.
ALARM_METHOD = "Maintenance.Alarm"
_STREAMS = frozenset(method.name for method in METHODS.values() if method.streams_responses)
# These calls can last indefinitely, so they are aborted when their credential becomes invalid.
# That includes every stream, because a client can keep one open by not reading it.
# Other calls may finish, because an auth error would wrongly imply that a write was not applied.
LONG_LIVED_METHODS = _STREAMS | {"Lock.Lock", "Election.Campaign"}
EVENT_STREAMS = ("Watch.Watch", "Election.Observe")
_LONG_POLL_S = 20
_RETRY_S = 0.2
_READ_TIMEOUT_S = 1.5  # Without a leader, a login must succeed within etcdctl's two seconds.
_IDLE_S = 60  # A per-user client is closed after one to two such intervals without a call.
# Verifying a credential again keeps a token from expiring, and notices changes of the members.
_REUSE_S = 1.0
_LOG_IN_AGAIN = "etcdserver: dkv: the access rules have changed; authenticate again"

# The node treats this name as an admin, but only until authentication is enabled.
_ANONYMOUS = VerifiedCredential(ETCD_PORT_NAME, 0)
# All valid certificates without a user share this name, which has no roles. That suffices for a
# health check, and keeps them to one budget and one client however many there are.
_NOBODY = VerifiedCredential(NOBODY, 0)
_UNVERIFIED = EtcdCaller()
# Parsing is slow, and a change of the rules verifies the certificates of all streams at once.
_parse_time = lru_cache(maxsize=2 * ETCD_MAX_CONNECTIONS)(ssl.cert_time_to_seconds)


class Authenticator:
    """Authenticates the port's calls. `run` must run as a background task.

    A connection remembers its latest `EtcdCaller`. Further calls reuse it only while they carry the
    same token, the access rules are unchanged, and the certificate has not expired. A connection
    whose CA is no longer trusted is closed (see `EtcdConnections.drop_untrusted`).

    Args:
        node: The port's view of its node.
        clock: Returns the time in Unix seconds.

    Attributes:
        clients: The clients that act for the callers.
        listeners: Called whenever the port's copy of the access rules has been loaded.
    """

    def __init__(self, node: NodeView, clock: Callable[[], float] = time.time) -> None:
        self._node = node
        self.clock = clock
        self._is_secured = node.settings.keys is not None
        self._access = NO_RULES  # The copy of the users and permissions; initially empty.
        self._version = 0  # The version of `_access`; 0 before the first read.
        self._refresh_lock = asyncio.Lock()
        # A refresh that has not contacted the node yet, so new callers can still share it.
        self._pending_refresh: asyncio.Task[bool] | None = None
        self._token_key_writes: dict[tuple[str, bytes], asyncio.Task[bool]] = {}  # By user and key.
        self._tokens = Tokens()
        self._passwords = PasswordChecker()
        self.clients = UserClients(node.kv)
        self.listeners: set[Callable[[], None]] = set()

    async def is_enabled(self) -> bool:
        """Return whether clients can log in.

        The port behaves like etcd with authentication disabled if the node is insecure. So do
        an open port and one with a shared user, until `auth enable`.

        Raises:
            RequestError: The users could not be read from the node.
        """
        if self._is_secured and self._node.settings.is_open:
            await self.refresh()
            return not self.allows_anonymous
        if self._node.settings.shared_user:
            await self.refresh()
        return self._is_secured and not self._shared_user()

    @property
    def allows_anonymous(self) -> bool:
        """Whether the port is open, and `auth enable` has not closed it."""
        return self._node.settings.is_open and not self._access.auth_enabled

    async def catch_up(self) -> None:
        """Load a change that a call has just made, so that the client's next call sees it."""
        if self._is_secured:
            with suppress(RequestError):  # The change has succeeded, and `run` will load it.
                await self.refresh()

    async def hash_password(self, password: str) -> str | None:
        """Hash a new password in the queue of logins. Return None if it is too long."""
        return await self._passwords.hash_for_etcd(password)

    def _shared_user(self) -> str:
        """Return the user that all certificates act as, or "" if each acts as its common name.

        This does not depend on which users exist, so deleting a user never widens anyone's access.
        """
        return "" if self._access.auth_enabled else self._node.settings.shared_user

    async def log_in(self, name: str, password: str, host: str, attempts: int = 0) -> str:
        """Check a password, and return a token.

        `host` is the client's IP address, and `attempts` counts the failed or pending logins on its
        connection. They determine the login's position in the queue of password checks.

        Raises:
            EtcdError: The login was rejected.
            RequestError: A request to the node failed.
        """
        if not await self.is_enabled():
            raise EtcdError(FAILED_PRECONDITION, "etcdserver: authentication is not enabled")
        is_current = await self.refresh()
        user = self._access.users.get(name)
        login = Login(host, name, attempts)
        if user is None:
            # Take as long as for a wrong password, so as not to reveal which users exist.
            await self._passwords.verify(password, "", login)
        elif token := await self._issue_token(user, password, login):
            return token
        if not is_current and await self._refresh_from_leader():
            return await self.log_in(name, password, host, attempts)
        # Do not log an unknown name: it may be a password typed into the wrong field.
        logged_name = name if user else "an unknown user"
        logger.warning("authentication failed for %s from %s", logged_name, host)
        message = "etcdserver: authentication failed, invalid user ID or password"
        raise EtcdError(INVALID_ARGUMENT, message)

    async def _issue_token(self, user: User, password: str, login: Login) -> str | None:
        """Return None if the password is wrong, revoked, or was changed during the check."""
        credential = VerifiedCredential(user.name, user.serial, password_id(user))
        key = await self._passwords.derive_signing_key(password, user, login)
        if key is None or not self._is_valid(credential):
            return None
        if not self._access.users[user.name].token_key:
            # Logins that have shared a check get here together, so they also share the write.
            writes, public_key = self._token_key_writes, bytes(key.verify_key)
            write_id = (user.name, public_key)
            if write_id not in writes:
                writes[write_id] = _start_shared(self._write_token_key(user, public_key))
                writes[write_id].add_done_callback(lambda _task: writes.pop(write_id))
            if not await asyncio.shield(writes[write_id]):
                return None
        return self._tokens.issue(user, key, self.clock())

    async def _write_token_key(self, user: User, public_key: bytes) -> bool:
        """Store the key that verifies a user's tokens. Return False if the password has changed."""
        try:
            await self._node.kv.execute(
                ops.AccessTokenKey(user.name, password_id(user), public_key)
            )
        except RequestError as error:
            if error.code is Code.CONDITION_FAILED:
                return False
            raise
        await self.refresh()
        return True

    async def authenticate(self, method: str, token: str, connection: EtcdConnection) -> EtcdCaller:
        """Return who makes a call.

        Args:
            method: The name of the RPC, such as "KV.Put".
            token: The auth token, or "".
            connection: The call's connection, with the client certificate that TLS has verified.

        Raises:
            EtcdError: Authentication failed.
            RequestError: The users could not be read from the node.
        """
        if not self._is_secured or method in PUBLIC_METHODS:
            return _UNVERIFIED
        if caller := self.recognize(token, connection):
            return caller
        token = token.removeprefix("Bearer ")
        credential = await self._identify(method, token, connection.certificate)
        caller = self._create_caller(credential, token, connection.certificate)
        if credential is not _NOBODY:
            connection.caller = caller
        return caller

    def recognize(self, token: str, connection: EtcdConnection) -> EtcdCaller | None:
        """Like `authenticate`, but return None unless the port's copy of the rules suffices."""
        token = token.removeprefix("Bearer ")
        caller = connection.caller
        if caller and self.is_reusable(caller) and _is_same_token(caller.token, token):
            return caller
        credential = self._verify_credential(token, connection.certificate)
        if credential is None:
            return None
        connection.caller = self._create_caller(credential, token, connection.certificate)
        return connection.caller

    def proves_user(self, caller: EtcdCaller) -> bool:
        """Return whether a caller's credential still proves a user. This does not use a token."""
        credential = caller.credential
        if credential is None or not credential.password_id:
            return self._verify_credential("", caller.certificate) is not None
        has_expired = self._tokens.has_expired(caller.token, self.clock())
        return not has_expired and self._is_valid(credential)

    def is_reusable(self, caller: EtcdCaller) -> bool:
        """Return whether a caller was verified so recently that the result still holds."""
        return caller.access_version == self._version and self.clock() < caller.reusable_until_s

    def reauthenticate(self, caller: EtcdCaller, method: str) -> EtcdCaller:
        """Return who makes a running call, judging by the port's copy of the rules.

        Raises:
            EtcdError: The call cannot continue. The error tells clients to log in if that may help.
        """
        token, certificate = caller.token, caller.certificate
        if self.allows_anonymous:
            return self._create_caller(_ANONYMOUS, token, certificate)
        credential = self._verify_credential(token, certificate)
        if caller.credential is _NOBODY and not (certificate and self._find_defect(certificate)):
            credential = credential or _NOBODY
        # Clients get no token until `auth enable`, so this one may have a password that it has not
        # used yet. That would override its certificate.
        may_have_password = self._access.auth_enabled and not token and _is_anonymous(caller)
        if credential and not (may_have_password and method in _STREAMS):
            return self._create_caller(credential, token, certificate)
        uses_token = token and not (certificate and self._shared_user())
        if not (may_have_password or uses_token):
            raise permission_denied()
        # Go clients log in and repeat a unary call after etcd's two errors. They reopen a stream
        # only after UNAVAILABLE, and always log in first.
        if method in _STREAMS:
            raise EtcdError(UNAVAILABLE, _LOG_IN_AGAIN)
        raise invalid_token() if token else _no_user()

    def update(self, caller: EtcdCaller, method: str) -> EtcdCaller:
        """Like `reauthenticate`, but for a call that has kept its token in use.

        Raises:
            EtcdError: The call cannot continue.
        """
        if caller.access_version == self._version:
            return caller
        self.record_use(caller)
        return self.reauthenticate(caller, method)

    def record_use(self, caller: EtcdCaller) -> None:
        """Keep the token of a running call valid, so that the client can also use it afterwards."""
        if caller.credential and caller.credential.password_id:
            self._tokens.record_use(caller.token, self.clock())

    def _create_caller(
        self, credential: VerifiedCredential, token: str, certificate: Mapping[str, Any] | None
    ) -> EtcdCaller:
        record = self._access.users.get(credential.name)
        is_anonymous = credential is _ANONYMOUS
        claims_user = bool(token or certificate)
        # A credential that proves no user may do so after a change that the port has not seen yet.
        is_reusable = record is not None or (is_anonymous and not claims_user)
        return EtcdCaller(
            user=credential.name if claims_user and not is_anonymous else "",
            credential=credential,
            identity=self._identity_of(credential),
            is_admin=ADMIN in record.roles if record else is_anonymous,
            token=token,
            certificate=certificate,
            access_version=self._version,
            reusable_until_s=min(self.clock() + _REUSE_S, credential.expiry_s)
            if is_reusable
            else 0,
        )

    def _identity_of(self, credential: VerifiedCredential) -> DelegatedIdentity:
        if credential.subject is None:
            return DelegatedIdentity(credential.name, credential.serial, credential.password_id)
        # The pool has one client per identity, and thousands of certificates may share this user.
        # So the node does not learn which one this is, but which revocations it has passed. The
        # node denies the request once there are others, or after `auth enable`.
        serial = self._access.lowest_valid_serial(credential.name)
        return DelegatedIdentity(credential.name, serial, self._access.revocations_id)

    async def _identify(
        self, method: str, token: str, certificate: Mapping[str, Any] | None
    ) -> VerifiedCredential:
        if not token and not certificate:
            if self._node.settings.is_open and (self._access.auth_enabled or not self._version):
                await self.refresh()  # The port's copy may be outdated, or not loaded yet.
            if self.allows_anonymous:
                return _ANONYMOUS
            if method == ALARM_METHOD:
                return _NOBODY
            raise _no_user()
        if self.allows_anonymous:
            is_current = await self.refresh()  # `auth enable` may be newer than the port's copy.
        else:
            is_current = await self._refresh_from_leader()  # So may the user or password.
        if credential := self._verify_credential(token, certificate):
            return credential
        if self.allows_anonymous:
            return _ANONYMOUS
        if not is_current and method in EVENT_STREAMS:
            # The credential may be valid on other nodes, and a rejection ends a watch for good.
            raise no_leader()
        if token and not self._shared_user():
            raise invalid_token()
        assert certificate is not None
        return self._identify_without_user(method, certificate)

    def _identify_without_user(
        self, method: str, certificate: Mapping[str, Any]
    ) -> VerifiedCredential:
        """Log why a certificate proves no user. Deny the call, unless it can run as `_NOBODY`."""
        name = common_name(certificate)
        defect = self._find_defect(certificate)
        logger.warning(
            "the client certificate for %r has no permissions: %s",
            name[:MAX_NAME_BYTES],
            defect or self._explain_missing_user(name),
        )
        # A long-lived call would outlast the certificate, because `_NOBODY` is never revoked.
        if defect or method in LONG_LIVED_METHODS:
            raise permission_denied()
        return _NOBODY

    def _find_defect(self, certificate: Mapping[str, Any]) -> str:
        """Return an explanation if a certificate has expired or been revoked, and otherwise ""."""
        credential = _certificate_credential(certificate, common_name(certificate))
        remedy = "issue a new one with `dkvctl certs renew NAME` or your external CA"
        if self.clock() >= credential.expiry_s:
            return f"it has expired; {remedy}"
        names = credential.name, self._shared_user()
        if credential.serial < max(map(self._access.lowest_valid_serial, names)):
            return f"it has been revoked; {remedy}"
        return ""

    def _explain_missing_user(self, name: str) -> str:
        if shared_user := self._shared_user():
            command = f"dkvctl access user add {shared_user} --role ROLE"
            return f"the --etcd-shared-user does not exist; create it with `{command}`"
        if self._is_member(name):
            return "the name belongs to a cluster member; use a user's certificate"
        if not is_valid_user_name(name):  # An external CA may put any text into a name.
            return "its common name (CN) is not a valid user name"
        command = f"dkvctl access grant {name} --write PREFIX"
        return f"the user does not exist; create it with `{command}`"

    def _is_member(self, name: str) -> bool:
        return any(name == member.name for member in self._node.cluster_info.members)

    def _verify_credential(
        self, token: str, certificate: Mapping[str, Any] | None
    ) -> VerifiedCredential | None:
        """Return the credential if valid. As in etcd, a token overrides a certificate."""
        if self.allows_anonymous:
            return None
        credential = None
        if certificate and (shared_user := self._shared_user()):
            # Like etcd with authentication disabled, ignore any token.
            credential = _certificate_credential(certificate, shared_user)
            credential = credential._replace(subject=common_name(certificate))
        elif token:
            if user := self._tokens.verify(token, self._access, self.clock()):
                credential = VerifiedCredential(user.name, user.serial, password_id(user))
        elif certificate:
            name = common_name(certificate)
            # An external CA may issue server certificates that are also valid for clients. Reject
            # the members' names, so that a node's certificate cannot be used to log in.
            if not self._is_member(name):
                credential = _certificate_credential(certificate, name)
        return credential if credential and self._is_valid(credential) else None

    def _is_valid(self, credential: VerifiedCredential) -> bool:
        subject = credential.subject
        if subject is not None and credential.serial < self._access.lowest_valid_serial(subject):
            return False
        user = self._access.users.get(credential.name)
        return (
            user is not None
            and (not credential.password_id or credential.password_id == password_id(user))
            and credential.serial >= self._access.lowest_valid_serial(user.name)
            and self.clock() < credential.expiry_s
        )

    async def run(self) -> None:
        """Track changes to users and permissions, and close idle clients, until cancelled."""
        if self._is_secured:
            await asyncio.gather(self._poll_access(), self._close_idle_clients())
        await asyncio.Future()

    async def _poll_access(self) -> None:
        cursor = b""
        clock = asyncio.get_running_loop().time
        retry_log = RetryLog("follow changes of users and permissions", clock, logger.warning)
        while True:
            try:
                version, cursor = await self._watch_access(cursor)
                if version != self._version:
                    async with self._refresh_lock:
                        await self._read()
            except RequestError as error:
                if self._node.has_leader:  # Otherwise the node logs the outage.
                    retry_log.record_failure(error)
                cursor = b""  # The cursor's revision may have been compacted.
                await asyncio.sleep(_RETRY_S)
            else:
                retry_log.record_success()

    async def _close_idle_clients(self) -> None:
        while True:
            await asyncio.sleep(_IDLE_S)
            self.clients.close_idle()

    async def _refresh_from_leader(self) -> bool:
        """Like `refresh`, but wait out a short outage. Call this before rejecting a credential."""
        with suppress(TimeoutError):
            async with asyncio.timeout(CUT_OFF_S):
                while not await self.refresh():
                    if not await self._node.wait_for_leader():
                        return False
                return True
        return False

    async def refresh(self) -> bool:
        """Load all committed changes to users, or the node's local state if there is no leader.

        Concurrent callers share a read, so a flood of bad tokens causes one request at a time.

        Returns:
            Whether a leader has confirmed that the rules are current.
        """
        if self._pending_refresh is None:
            self._pending_refresh = _start_shared(self._read_if_changed())
        return await asyncio.shield(self._pending_refresh)

    async def _read_if_changed(self) -> bool:
        async with self._refresh_lock:
            self._pending_refresh = None
            version = None
            if self._node.has_leader:
                with suppress(RequestError):
                    version, _cursor = await self._watch_access()
            if version != self._version:
                await self._read()
            return version is not None

    async def _watch_access(self, cursor: bytes = b"") -> tuple[int, bytes]:
        """Return the version of the cluster's permissions, and the cursor for the next call.

        A `watch` response also reports the version of the permissions. Only that version matters
        here, so the request watches a key that nobody uses. With a cursor, it is a long poll that
        returns when the permissions change. Without one, it is a linearizable read and never waits.
        """
        wait_s = _LONG_POLL_S if cursor else 0
        reply = await self._node.kv.execute(
            ops.Watch(
                start=b"\0",
                end=b"\0\0",
                cursor=cursor,
                wait_ms=wait_s * 1_000,
                access=self._version or UNKNOWN_ACCESS_VERSION,
            ),
            timeout=wait_s + _READ_TIMEOUT_S,
        )
        result = WatchResult.from_wire(reply.result)
        return result.access_version, result.cursor

    async def _read(self) -> None:
        rules = await self._node.kv.access.rules(consistency="serializable")
        self._access = access_from_result(rules)
        self._version = rules.access_version
        for listener in self.listeners:
            listener()


def _start_shared(work: Coroutine[Any, Any, bool]) -> asyncio.Task[bool]:
    """Start a task that several callers await, each through `asyncio.shield`."""
    task = create_shared_task(work)
    # Retrieve the exception, or asyncio would log it if all callers have been cancelled.
    task.add_done_callback(lambda _task: task.cancelled() or task.exception())
    return task


def common_name(certificate: Mapping[str, Any]) -> str:
    """Return a certificate's common name, or "" unless it has exactly one."""
    parts = [part for group in certificate.get("subject", ()) for part in group]
    names: list[str] = [value for kind, value in parts if kind == "commonName"]
    return names[0] if len(names) == 1 else ""


def _certificate_credential(certificate: Mapping[str, Any], user: str) -> VerifiedCredential:
    start_s = _parse_time(certificate["notBefore"])
    expiry_s = _parse_time(certificate["notAfter"])
    return VerifiedCredential(user, max(start_s, 0) * 1_000, expiry_s=expiry_s)


def _is_anonymous(caller: EtcdCaller) -> bool:
    """Return whether a caller was admitted by an open port, or as the shared user."""
    credential = caller.credential
    return credential is _ANONYMOUS or (credential is not None and credential.subject is not None)


def _is_same_token(known: str, given: str) -> bool:
    """Compare in constant time, because a proxy sends many clients' calls on one connection."""
    return known.isascii() and given.isascii() and compare_digest(known, given)


def _no_user() -> EtcdError:
    return EtcdError(INVALID_ARGUMENT, "etcdserver: user name is empty")
