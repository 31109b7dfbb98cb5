"""The Python client for dkv.

    from dkv import Client

    with Client(bundle="app.dkvkey") as kv:  # or Client(), for the cluster that dkvctl uses
        kv.put("greeting", "hello")
        print(kv.get("greeting").text)

`AsyncClient` has the same methods as coroutines. A call that fails raises `Rejected` if it had no
effect, and `Uncertain` if it may have had one. Both are subclasses of `DkvError`.

Only the names that this module exports are public, and provisionally those of `dkv.lowlevel`.

The implementation, from top to bottom:

    _sync_client, _async_client    the two clients
    _blocking/                     what the synchronous client needs to share the asynchronous code
    _async_methods, _pipeline      the request methods, and batches of synchronous calls
    _locks/                        locks and elections
    _watch, _watch_stream, _lease  watches and leases, as coroutines
    _txn, _copy, _results          transactions, and the types that methods return
    _plans/, _history/, _procedure deployments and reverts; changes over time; how both run
    _tracing, _spans               OpenTelemetry
    _loop_driver                   drives the engine from an event loop
    _engine/                       the non-blocking core: batching, retries, failover and sockets
    _connection_state              the connection state and the log
    _config/                       finding the cluster and loading credentials
    _concurrency/                  sharing work between threads, tasks and event loops
"""

from typing import TYPE_CHECKING

from dkv._errors import (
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
from dkv._prefixes import RawPrefix
from dkv._protocol.access import AccessList, RangePermission, Revocation, User
from dkv._protocol.results import Item, SpaceRow
from dkv._protocol.status import ClusterInfo, MemberInfo, NodeStatus
from dkv._security.errors import CertificateError
from dkv.client._blocking.methods import AccessControl
from dkv.client._blocking.wrappers import Lease, Watch
from dkv.client._connection_state import ConnectionState
from dkv.client._engine.calls import DELETE
from dkv.client._locks.blocking import BaseLock, Election, LeaderPermit, Lock, Permit
from dkv.client._pipeline import PendingResult, Pipeline
from dkv.client._plans.plan import AppliedPlan, ChangePlan, SkippedKey
from dkv.client._results import (
    Deleted,
    Difference,
    Event,
    HistoryCut,
    HistoryStart,
    LeaseInfo,
    Outcome,
    Page,
    Written,
)
from dkv.client._sync_client import Client
from dkv.client._tracing import background_work
from dkv.client._txn import Compare, Do, If

if TYPE_CHECKING:
    from dkv.client._async_client import AsyncClient
    from dkv.client._async_methods import AsyncAccessControl
    from dkv.client._lease import AsyncLease
    from dkv.client._locks.lock import AsyncElection, AsyncLock
    from dkv.client._locks.lock_permit import AsyncLeaderPermit
    from dkv.client._locks.permit import AsyncBaseLock, AsyncPermit
    from dkv.client._watch import AsyncWatch

__all__ = [
    "DELETE",  # What the function of `update` returns to delete the key.
    "AccessControl",
    "AccessList",
    "AppliedPlan",  # The result of a deployment.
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
    "ChangePlan",  # What a deployment or a revert would change.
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
    "HistoryCut",
    "HistoryStart",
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
    "RawPrefix",
    "Rejected",
    "RequestError",
    "Revocation",
    "SkippedKey",
    "SpaceRow",  # The storage used under one key prefix.
    "Unavailable",
    "Uncertain",
    "User",
    "Watch",
    "Written",  # The result of a put.
    "background_work",
]

# A traceback should name an exception as users import it, and not by its internal module.
# In a worker's child the names are lazy, and a global variable that held one would import it.
for _name in __all__:
    if isinstance(globals().get(_name), type) and issubclass(globals()[_name], Exception):
        globals()[_name].__module__ = "dkv"

# Type checkers must not see `__getattr__`, or they would accept every misspelt name.
if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        """Import the async classes on demand, because asyncio loads slowly."""
        # A `lazy` name would keep its class after pyfakefs has unloaded the module.
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from dkv.client import _async_client, _async_methods
        from dkv.client._locks import permit

        modules = {
            "AsyncAccessControl": _async_methods,
            "AsyncBaseLock": permit,
        }
        return getattr(modules.get(name, _async_client), name)

    def __dir__() -> list[str]:
        """Show the asynchronous classes to `help` and to completion."""
        return sorted({*globals(), *__all__})
