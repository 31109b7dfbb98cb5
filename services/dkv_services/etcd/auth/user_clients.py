"""A pool of dkv clients that impersonate etcd users, with one client per credential."""

import asyncio
from collections import OrderedDict
from dataclasses import dataclass

from dkv_services.etcd.auth.caller import DelegatedIdentity
from dkv_services.etcd.errors import too_many_requests
from dkv_services.etcd.limits import ETCD_MAX_USER_CLIENTS, ETCD_SPARE_CLIENTS
from dkv_services.etcd.port_client import PortClient


@dataclass(slots=True)
class PoolEntry:
    """A client, which stays open while `active_calls` is positive, as in a `with` block."""

    kv: PortClient
    active_calls: int = 0
    was_used: bool = True  # Since the last `close_idle`.

    def __enter__(self) -> PortClient:
        self.active_calls += 1
        return self.kv

    def __exit__(self, *_exception: object) -> None:
        self.release()

    def release(self) -> None:
        """Count the end of a call."""
        self.active_calls -= 1
        self.was_used = True


class UserClients:
    """The client pool.

    Args:
        kv: This process's own admin client, from which the per-user clients are derived.
    """

    def __init__(self, kv: PortClient) -> None:
        self._kv = kv
        self._entries: OrderedDict[DelegatedIdentity, PoolEntry] = OrderedDict()  # In LRU order.
        self._close_tasks: set[asyncio.Task[None]] = set()

    def acquire(self, identity: DelegatedIdentity, is_admin: bool = False) -> PoolEntry:
        """Provide a client that stays open for the duration of a `with` block.

        Args:
            identity: The user that the client impersonates.
            is_admin: Whether the user may use the capacity that is reserved for admins.

        Raises:
            EtcdError: The pool is full, and no client is idle.
        """
        entry = self._entries.get(identity)
        if entry is None:
            self._ensure_capacity(identity.name, is_admin)
            entry = PoolEntry(self._kv.acting_for(*identity))
            self._entries[identity] = entry
        self._entries.move_to_end(identity)
        return entry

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

    def _close(self, key: DelegatedIdentity) -> None:
        task = asyncio.create_task(self._entries.pop(key).kv.close())
        self._close_tasks.add(task)
        task.add_done_callback(self._close_tasks.discard)
