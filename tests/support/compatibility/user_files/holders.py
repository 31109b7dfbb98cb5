"""Records the keys of locks, elections and registrations."""

from contextlib import ExitStack
from pathlib import Path
from typing import Any

from dkv import Client, recipes
from tests.support.compatibility.user_files.recording import connect, node, save_keys


def record_holders(output: Path) -> None:
    """Record the keys of a held lock of each kind, of a leader, and of a registration."""
    with node("--insecure") as endpoint, connect(endpoint) as kv, ExitStack() as stack:
        for lock in locks(kv).values():
            stack.enter_context(lock)
        stack.enter_context(kv.election("election").campaign("leader"))
        stack.enter_context(recipes.Registration(kv, "service", "address"))
        save_keys(kv, output / "holders.json")


def locks(kv: Client) -> dict[str, Any]:
    return {
        "lock": kv.lock("lock"),
        "semaphore": recipes.Semaphore(kv, "semaphore", 1),
        "read": recipes.ReadWriteLock(kv, "read").read(),
        "write": recipes.ReadWriteLock(kv, "write").write(),
    }
