"""A pool of dkv clients that impersonate etcd users, with one client per credential."""

import asyncio
from collections import OrderedDict
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import NamedTuple

from dkv.client import AsyncClient
from dkv.etcd.errors import too_many_requests
from dkv.limits import ETCD_MAX_USER_CLIENTS, ETCD_SPARE_CLIENTS


class _ClientKey(NamedTuple):
    name: str
    serial: int
    password_id: bytes


@dataclass(slots=True)
class _PoolEntry:
    kv: AsyncClient
    active_calls: int = 0
    was_used: bool = True  # Since the last `close_idle`.


class UserClients:
    """The client pool.

    Args:
        kv: This process's own admin client, from which the per-user clients are derived.
    """

    def __init__(self, kv: AsyncClient) -> None:
        self._kv = kv
        self._entries: OrderedDict[_ClientKey, _PoolEntry] = OrderedDict()  # In LRU order.
        self._close_tasks: set[asyncio.Task[None]] = set()

    @contextmanager
    def acquire(
        self, name: str, serial: int, password_id: bytes = b"", is_admin: bool = False
    ) -> Iterator[AsyncClient]:
        """Provide a client that stays open for the duration of the block.

        Args:
            name: The user's name.
            serial: When the credential was issued, in Unix milliseconds.
            password_id: Identifies the password with which the user obtained its auth token. Empty
                if the user authenticated with a certificate.
            is_admin: Whether the user may use the capacity that is reserved for admins.

        Raises:
            EtcdError: The pool is full, and no client is idle.
        """
        key = _ClientKey(name, serial, password_id)
        if key not in self._entries:
            self._ensure_capacity(name, is_admin)
            self._entries[key] = _PoolEntry(self._kv.acting_for(name, serial, password_id))
        entry = self._entries[key]
        entry.active_calls += 1
        try:
            yield entry.kv
        finally:
            entry.active_calls -= 1
            entry.was_used = True
            self._entries.move_to_end(key)

    def close_idle(self) -> None:
        """Close the clients that have not been used since this method last ran."""
        for key, entry in list(self._entries.items()):
            if not entry.active_calls and not entry.was_used:
                self._close(key)
            entry.was_used = False

    def _ensure_capacity(self, name: str, is_admin: bool) -> None:
        if len(self._entries) < ETCD_MAX_USER_CLIENTS:
            return
        for key, entry in self._entries.items():
            if not entry.active_calls:
                self._close(key)
                return
        # All clients are busy, so the pool may exceed its limit by a few spare slots. These are
        # only for a user's first client, so that a user with many certificates cannot lock out
        # other users. Admins get further slots, so that they can always connect.
        has_client = any(key.name == name for key in self._entries)
        spare_slots = ETCD_SPARE_CLIENTS * (2 if is_admin else 1)
        if has_client or len(self._entries) >= ETCD_MAX_USER_CLIENTS + spare_slots:
            raise too_many_requests()

    def _close(self, key: _ClientKey) -> None:
        task = asyncio.create_task(self._entries.pop(key).kv.close())
        self._close_tasks.add(task)
        task.add_done_callback(self._close_tasks.discard)
