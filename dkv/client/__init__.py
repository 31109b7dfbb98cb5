"""The Python client for dkv.

    from dkv import Client

    with Client(bundle="app.dkvkey") as kv:  # or Client(), for the cluster that dkvctl uses
        kv.put("greeting", "hello")
        print(kv.get("greeting").text)

`AsyncClient` has the same methods as coroutines. A call that fails raises `Rejected` if it had no
effect, and `Uncertain` if it may have had one. Both are subclasses of `DkvError`.

Only the names that this module exports are public, and provisionally those of `dkv.lowlevel`.

The implementation, from top to bottom:

    sync_client, async_client    the two clients
    blocking/                    what the synchronous client needs to share the asynchronous code
    async_methods, pipeline      the request methods, and batches of synchronous calls
    locks/                       locks and elections
    watch, lease                 watches and leases, as coroutines
    txn, results                 transactions, and the types that methods return
    tracing, spans               OpenTelemetry
    loop_driver                  drives the engine from an event loop
    engine/                      the non-blocking core: batching, retries, failover and sockets
    connection_state             the connection state and the log
    config/                      finding the cluster and loading credentials
    concurrency/                 living with the application's threads, event loops and forks
"""

from typing import TYPE_CHECKING

from dkv.client.blocking.methods import AccessControl
from dkv.client.blocking.wrappers import Lease, Watch
from dkv.client.connection_state import ConnectionState
from dkv.client.locks.blocking import BaseLock, Election, LeaderPermit, Lock, Permit
from dkv.client.pipeline import PendingResult, Pipeline
from dkv.client.results import (
    Deleted,
    Difference,
    Event,
    LeaseInfo,
    Outcome,
    Page,
    Written,
)
from dkv.client.sync_client import Client
from dkv.client.tracing import background_work
from dkv.client.txn import Compare, Do, If
from dkv.errors import (
    Code,
    Compacted,
    ConditionFailed,
    Denied,
    DkvError,
    Invalid,
    LeaseLost,
    LockTimeout,
    Misconfigured,
    Rejected,
    RequestError,
    Unavailable,
    Uncertain,
)
from dkv.protocol.access import AccessList, RangePermission, Revocation, User
from dkv.protocol.results import Item, SpaceRow
from dkv.protocol.status import ClusterInfo, MemberInfo, NodeStatus
from dkv.security.errors import CertificateError

if TYPE_CHECKING:
    from dkv.client.async_client import AsyncClient
    from dkv.client.async_methods import AsyncAccessControl
    from dkv.client.lease import AsyncLease
    from dkv.client.locks.lock import AsyncElection, AsyncLock
    from dkv.client.locks.lock_permit import AsyncLeaderPermit
    from dkv.client.locks.permit import AsyncBaseLock, AsyncPermit
    from dkv.client.watch import AsyncWatch

__all__ = [
    "AccessControl",
    "AccessList",
    "AsyncAccessControl",
    "AsyncBaseLock",
    "AsyncClient",
    "AsyncElection",
    "AsyncLeaderPermit",
    "AsyncLease",
    "AsyncLock",
    "AsyncPermit",
    "AsyncWatch",
    "BaseLock",
    "CertificateError",
    "Client",
    "ClusterInfo",
    "Code",
    "Compacted",
    "Compare",
    "ConditionFailed",
    "ConnectionState",
    "Deleted",
    "Denied",
    "Difference",  # One key at two revisions.
    "DkvError",
    "Do",  # Builds a transaction's operations.
    "Election",
    "Event",
    "If",  # Builds a transaction's compares.
    "Invalid",
    "Item",
    "LeaderPermit",
    "Lease",
    "LeaseInfo",
    "LeaseLost",
    "Lock",
    "LockTimeout",
    "MemberInfo",
    "Misconfigured",
    "NodeStatus",
    "Outcome",  # The result of a transaction.
    "Page",
    "PendingResult",
    "Permit",
    "Pipeline",
    "RangePermission",
    "Rejected",
    "RequestError",
    "Revocation",
    "SpaceRow",  # The storage used under one key prefix.
    "Unavailable",
    "Uncertain",
    "User",
    "Watch",
    "Written",  # The result of a put.
    "background_work",
]

# Type checkers must not see `__getattr__`, or they would accept every misspelt name.
if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        """Import the async classes lazily, because asyncio loads slowly."""
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from dkv.client import async_client, async_methods
        from dkv.client.locks import permit

        modules = {
            "AsyncAccessControl": async_methods,
            "AsyncBaseLock": permit,
        }
        return getattr(modules.get(name, async_client), name)

    def __dir__() -> list[str]:
        """Show the asynchronous classes to `help` and to completion."""
        return sorted({*globals(), *__all__})
