"""Sends one call's requests to the node, as the caller's credential and the access rules change."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Self

from dkv._protocol import ops
from dkv._protocol.txn import TxnBody
from dkv.client import AsyncWatch, Denied
from dkv.client._results import Response
from dkv_services.etcd.auth.authenticator import LONG_LIVED_METHODS, Authenticator
from dkv_services.etcd.auth.caller import DelegatedIdentity, EtcdCaller
from dkv_services.etcd.auth.user_clients import PoolEntry
from dkv_services.etcd.errors import EtcdError, permission_denied
from dkv_services.etcd.port_client import Compaction


class CallerClient:
    """A client that acts for the caller of one call, for the duration of a `with` block.

    The port identifies a caller with its copy of the access rules, which may be outdated by the
    time a request is executed. The node then denies the request. So a denial is final only if the
    caller has the same identity under the latest rules. Otherwise the request is sent again.

    Enter the block directly after `authenticate`, so that no change of the rules is missed.

    Args:
        authenticator: The port's authenticator.
        caller: The result of `authenticate`. It must have an identity.
        method: The name of the RPC, such as "KV.Put".
        abort: Aborts the call. Called when the credential of a long-lived call becomes invalid.

    Raises:
        EtcdError: Too many users have calls in progress.
    """

    __slots__ = (
        "_abort",
        "_authenticator",
        "_caller",
        "_entry",
        "_expiry_timer",
        "_is_open",
        "_method",
    )

    def __init__(
        self,
        authenticator: Authenticator,
        caller: EtcdCaller,
        method: str,
        abort: Callable[[EtcdError], None],
    ) -> None:
        self._authenticator = authenticator
        self._caller = caller
        self._method = method
        self._abort = abort
        self._entry = self._find_entry(caller)
        self._expiry_timer: asyncio.TimerHandle | None = None
        self._is_open = False

    def __enter__(self) -> Self:
        self._is_open = True
        self._entry.active_calls += 1
        if self._method in LONG_LIVED_METHODS:
            self._authenticator.listeners.add(self._follow_rules)
            self._schedule_expiry()
        return self

    def __exit__(self, *_exception: object) -> None:
        self._is_open = False
        self._entry.release()
        if self._expiry_timer is not None:
            self._expiry_timer.cancel()
            self._expiry_timer = None
            self._authenticator.listeners.remove(self._follow_rules)
            self._authenticator.record_use(self._caller)

    async def execute(
        self, op: ops.Operation | TxnBody, *, timeout: float | None = None
    ) -> Response:
        """Execute an operation, like `AsyncClient.execute`.

        Raises:
            EtcdError: The caller's credential is no longer valid. The operation had no effect.
            RequestError: The request failed.
        """
        while True:
            identity = self._caller.identity
            try:
                with self._entry as kv:
                    return await kv.execute(op, timeout=timeout)
            except Denied:
                if await self._is_denial_final(identity):
                    raise

    async def read_and_compact(self, revision: int, *, timeout: float) -> Compaction:
        """Like `PortClient.read_and_compact`, with the errors of `execute`."""
        while True:
            identity = self._caller.identity
            try:
                with self._entry as kv:
                    return await kv.read_and_compact(revision, timeout=timeout)
            except Denied:
                if await self._is_denial_final(identity):
                    raise

    async def _is_denial_final(self, denied_identity: DelegatedIdentity | None) -> bool:
        await self._authenticator.refresh()
        self._update()
        return self._caller.identity == denied_identity

    @asynccontextmanager
    async def watch(self, key: bytes, *, revision: int, only: str) -> AsyncIterator[AsyncWatch]:
        """Watch a key, like `AsyncClient.watch`. Only `execute` can tell if a denial is final."""
        # The watch keeps its client even if the caller's identity changes meanwhile.
        with self._entry as kv:
            async with kv.watch(key, revision=revision, only=only) as events:
                yield events

    def confirm(self) -> None:
        """Verify the credential again, because a client may delay its request for any time.

        The node cannot do this: it knows neither tokens nor when a certificate expires.

        Raises:
            EtcdError: The credential is no longer valid.
        """
        if not self._authenticator.is_reusable(self._caller):
            self._act_for(self._authenticator.reauthenticate(self._caller, self._method))

    def _follow_rules(self) -> None:
        try:
            self._update()
        except EtcdError as error:
            self._abort(error)

    def _update(self) -> None:
        self._act_for(self._authenticator.update(self._caller, self._method))

    def _act_for(self, caller: EtcdCaller) -> None:
        if caller.identity != self._caller.identity:
            entry = self._find_entry(caller)
            # A lock's cleanup can outlive its call.
            if self._is_open:
                entry.active_calls += 1
                self._entry.release()
            self._entry = entry
        previous, self._caller = self._caller, caller
        if self._expiry_timer is not None and caller.credential != previous.credential:
            self._expiry_timer.cancel()
            self._schedule_expiry()

    def _find_entry(self, caller: EtcdCaller) -> PoolEntry:
        assert caller.identity is not None
        return self._authenticator.clients.acquire(caller.identity, caller.is_admin)

    def _schedule_expiry(self) -> None:
        assert self._caller.credential is not None
        self._expiry_timer = asyncio.get_running_loop().call_later(
            self._caller.credential.expiry_s - self._authenticator.clock(),
            lambda: self._abort(permission_denied()),
        )
