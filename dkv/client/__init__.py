"""The Python client of a dkv cluster.

    from dkv.client import Client

    with Client(bundle="app.dkvkey") as kv:  # or Client(), for the cluster that dkvctl uses
        kv.put("greeting", "hello")
        print(kv.get("greeting").value)

Many calls at once, each with its own result or error:

    with kv.pipeline() as many:
        for key, value in pairs:
            many.put(key, value)
    for outcome in many.results():
        ...

`AsyncClient` has the same methods as coroutines. Calls that are started in the same iteration of
the event loop share messages automatically. `Rejected` means that the call had no effect,
`Uncertain` that it may have had one; all errors are `DkvError`s.

    async_methods      the methods of both clients; sync_methods.py is generated from it
    sync_client        Client; pipeline.py: many calls of a Client at once
    async_client       AsyncClient
    calls, results     the operation that each method sends, and what it makes of the answer
    txn                If and Do, which build transactions
    watch, lease, lock   watches, leases, locks and elections as coroutines; lock_contenders.py
    sync_wrappers      the same for Client; background_thread.py: the thread on which they run
    retries            when to send what to which node, and when to give up; no sockets, no clock
    grouping           a call, and the group of calls that shares a message
    node_choice        which node is asked
    session            the sequence numbers that let a retried write execute once
    engine             retries and connections together, from the first call to `close`
    shared_engine      lets threads drive an engine; loop_client.py lets an event loop do so
    connections        all connections of a client; node_socket.py: one of them
    credentials        certificate, key and trust file, or a bundle; read again after a renewal
    bundle             certificate, key, trust file and endpoints in one file
    target             which cluster `Client()` and dkvctl use; contexts.py reads the saved ones
    forks              what a forked child does first
    gevent_compat      starting threads and waiting for them, with and without gevent
"""

from typing import TYPE_CHECKING

from dkv.client.pipeline import PendingResult, Pipeline
from dkv.client.results import (
    AccessList,
    Deleted,
    Event,
    Grant,
    Item,
    LeaseInfo,
    Page,
    Response,
    Revocation,
    SpaceRow,
    User,
    Written,
)
from dkv.client.sync_client import Client
from dkv.client.sync_wrappers import Election, Lease, Lock, Watch
from dkv.client.txn import Compare, Do, If, Outcome
from dkv.errors import (
    Code,
    Compacted,
    ConditionFailed,
    Denied,
    DkvError,
    Invalid,
    LeaseLost,
    Misconfigured,
    Rejected,
    RequestError,
    Unavailable,
    Uncertain,
)
from dkv.security.errors import CertificateError

if TYPE_CHECKING:
    from dkv.client.async_client import AsyncClient
    from dkv.client.lease import AsyncLease
    from dkv.client.lock import AsyncElection, AsyncLock
    from dkv.client.watch import AsyncWatch

__all__ = [
    "AccessList",
    "AsyncClient",
    "AsyncElection",
    "AsyncLease",
    "AsyncLock",
    "AsyncWatch",
    "CertificateError",
    "Client",
    "Code",
    "Compacted",
    "Compare",
    "ConditionFailed",
    "Deleted",
    "Denied",
    "DkvError",
    "Do",
    "Election",
    "Event",
    "Grant",
    "If",
    "Invalid",
    "Item",
    "Lease",
    "LeaseInfo",
    "LeaseLost",
    "Lock",
    "Misconfigured",
    "Outcome",
    "Page",
    "PendingResult",
    "Pipeline",
    "Rejected",
    "RequestError",
    "Response",
    "Revocation",
    "SpaceRow",
    "Unavailable",
    "Uncertain",
    "User",
    "Watch",
    "Written",
]

if not TYPE_CHECKING:  # a type checker would take every misspelt name for a valid one

    def __getattr__(name: str) -> object:
        """Import the asynchronous classes on first use: asyncio loads slower than all the rest."""
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from dkv.client import async_client

        return getattr(async_client, name)

    def __dir__() -> list[str]:
        """Show the asynchronous classes to `help` and to completion."""
        return sorted({*globals(), *__all__})
