"""The clients that act for users: one for each user and credential, while it is in use."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from dkv.client import AsyncClient
from dkv.etcd.errors import too_many_requests
from dkv.limits import ETCD_MAX_USER_CLIENTS, ETCD_SPARE_CLIENTS


@dataclass(slots=True)
class _Held:
    kv: AsyncClient
    calls: int = 0
    is_used: bool = True  # since the last `close_idle`


class UserClients:
    """`kv` is the port's own client."""

    def __init__(self, kv: AsyncClient) -> None:
        self._kv = kv
        self._held: dict[
            tuple[str, int, bytes], _Held
        ] = {}  # the one whose last call ended first is first
        self._closing: set[asyncio.Task[None]] = set()

    @contextmanager
    def lend(
        self, name: str, serial: int, password_id: bytes = b"", is_admin: bool = False
    ) -> Iterator[AsyncClient]:
        """A client that stays open during the block. Raises `EtcdError` if there is no room."""
        key = name, serial, password_id
        held = self._held.get(key)
        if held is None:
            if len(self._held) >= ETCD_MAX_USER_CLIENTS:
                idle = next((x for x, other in self._held.items() if not other.calls), None)
                if idle is not None:
                    self._close(idle)
                elif len(self._held) >= self._limit_for(name, is_admin):
                    raise too_many_requests()
            held = self._held[key] = _Held(self._kv.acting_for(*key))
        held.calls += 1
        try:
            yield held.kv
        finally:
            held.calls = held.calls - 1
            held.is_used = True
            self._held[key] = self._held.pop(key)

    def close_idle(self) -> None:
        """Close the clients that have had no call since the last time."""
        for key, held in list(self._held.items()):
            if not held.calls and not held.is_used:
                self._close(key)
            held.is_used = False

    def _limit_for(self, name: str, is_admin: bool) -> int:
        """A user with many certificates must not lock out the others, nor many users an admin."""
        if any(key[0] == name for key in self._held):
            return ETCD_MAX_USER_CLIENTS
        return ETCD_MAX_USER_CLIENTS + ETCD_SPARE_CLIENTS * (2 if is_admin else 1)

    def _close(self, key: tuple[str, int, bytes]) -> None:
        task = asyncio.create_task(self._held.pop(key).kv.close())
        self._closing.add(task)
        task.add_done_callback(self._closing.discard)
