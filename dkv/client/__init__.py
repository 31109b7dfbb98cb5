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
from dkv._security.errors import CertificateError
lazy from dkv._prefixes import RawPrefix
lazy from dkv._protocol.access import AccessList, RangePermission, Revocation, User
lazy from dkv._protocol.results import Item, SpaceRow
lazy from dkv._protocol.status import ClusterInfo, MemberInfo, NodeStatus
lazy from dkv.client._async_client import AsyncClient
lazy from dkv.client._async_methods import AsyncAccessControl
lazy from dkv.client._blocking.methods import AccessControl
lazy from dkv.client._blocking.wrappers import Lease, Watch
lazy from dkv.client._connection_state import ConnectionState
lazy from dkv.client._engine.calls import DELETE
lazy from dkv.client._lease import AsyncLease
lazy from dkv.client._locks.blocking import BaseLock, Election, LeaderPermit, Lock, Permit
lazy from dkv.client._locks.lock import AsyncElection, AsyncLock
lazy from dkv.client._locks.lock_permit import AsyncLeaderPermit
lazy from dkv.client._locks.permit import AsyncBaseLock, AsyncPermit
lazy from dkv.client._pipeline import PendingResult, Pipeline
lazy from dkv.client._plans.plan import AppliedPlan, ChangePlan, SkippedKey
lazy from dkv.client._results import (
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
lazy from dkv.client._sync_client import Client
lazy from dkv.client._tracing import background_work
lazy from dkv.client._txn import Compare, Do, If
lazy from dkv.client._watch import AsyncWatch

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
# A global variable that held one of the lazy names would import it, so the loop is over strings.
for _name in __all__:
    if isinstance(globals()[_name], type) and issubclass(globals()[_name], Exception):
        globals()[_name].__module__ = "dkv"
