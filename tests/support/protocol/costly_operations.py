"""An example of every native operation, as expensive as possible on the data of `build_setup`."""

from typing import Any

from dkv._limits import KIB, MAX_MESSAGE_BYTES, MAX_OPERATIONS_PER_MESSAGE
from dkv._packing import pack
from dkv._protocol.ops import operation
from dkv._protocol.ranges import end_of_prefix
from dkv._protocol.schema import RawOp
from tests.support.protocol.requests import txn

LEASE = 7
SESSION = 1
_KEY_COUNT = 1_000
_TXN_OPERATIONS = 100
_HOUR_MS = 3_600_000


def build_setup(prefix: bytes) -> list[RawOp]:
    """Return writes that store a large value, a long history, and a lease with many tiny keys."""
    keys = [b"%bdata/%d" % (prefix, number) for number in range(_KEY_COUNT)]
    return [
        operation("lease_grant", lease=LEASE, ttl_ms=_HOUR_MS),
        *[operation("put", key=key, value=b"v", lease=LEASE) for key in keys],
        *[operation("add", key=prefix + b"counter")] * 100,
        operation("put", key=prefix + b"data/large", value=bytes(256 * KIB)),
    ]


def build_operation(name: str, prefix: bytes) -> RawOp:
    """Return the example of an operation, on the keys under `prefix`."""
    data = prefix + b"data/"
    key_range = {"start": data, "end": end_of_prefix(data)}
    keys = [b"%b%d" % (data, number) for number in range(_TXN_OPERATIONS)]
    arguments: dict[str, dict[str, Any]] = {
        "put": {"key": keys[0], "value": b"v"},
        "delete": {"key": keys[0]},
        "delete_range": key_range,
        "compact": {},
        "txn": {"body": txn(*[("put", key, b"v") for key in keys])[1]},
        "add": {"key": prefix + b"counter"},
        "copy": {"prefix": data, "to": prefix + b"copy/"},
        "take": {"prefix": prefix + b"copy/", "markers": data, "value": b"v", "lease": LEASE},
        "lease_grant": {"lease": LEASE + 1, "ttl_ms": _HOUR_MS},
        "lease_revoke": {"lease": LEASE},
        "lease_renew": {"lease": LEASE},
        "open_session": {},
        "keep_alive": {"session": SESSION},
        "close_session": {"session": SESSION},
        "access_reset": {},
        "access_revoke": {"name": "app", "serial": 1, "until": 2**40},
        "access_unrevoke": {"name": "app", "serial": 1, "author": "admin"},
        "access_token_key": {"name": "app", "password_id": bytes(32), "public_key": bytes(32)},
        "access_user_add": {"name": "user"},
        "access_user_delete": {"name": "user"},
        "access_password": {"name": "user"},
        "access_assign": {"name": "user", "role": "team"},
        "access_unassign": {"name": "user", "role": "team"},
        "access_role_add": {"name": "team"},
        "access_role_delete": {"name": "team"},
        "access_role_grant": {"name": "team", **key_range},
        "access_role_remove": {"name": "team", **key_range},
        "access_auth": {"on": False},
        "access": {},
        "get": {"key": data + b"large"},
        "list": key_range,
        "read_txn": {"body": txn(*[("get", key) for key in keys])[1]},
        "watch": {"revision": 1, **key_range},
        "watch_cancel": {"id": 7},
        "history": {"key": prefix + b"counter"},
        "changes": {"through": _KEY_COUNT, "all_versions": True, **key_range},
        "history_start": {"timestamp_ms": 1, **key_range},
        "leases": {"lease": LEASE},
        "lock_queue": {"name": prefix + b"data"},
        "hash": {},
        "snapshot": {},
        "space": {"prefix": prefix},
        "members": {},
        "witness": {},
        "status": {},
        "tail": {},
        "member_list": {},
        "member_add": {"name": "n9"},
        "member_remove": {"name": "n9"},
        "member_promote": {"name": "n9"},
        "member_replace": {"name": "n9"},
        "member_update": {"name": "n9"},
        "leader_transfer": {},
        "join": {"name": "n9", "disk_id": 1},
        "join_info": {},
        "authenticate": {"certificate": b"not:a:certificate"},
    }
    assert name in arguments, f"add an example of the new operation {name}"
    return operation(name, **arguments[name])


def fill_message(op: RawOp) -> tuple[RawOp, ...]:
    """Return as many copies of an operation as fit into one message."""
    return (op,) * min(MAX_OPERATIONS_PER_MESSAGE, (MAX_MESSAGE_BYTES - KIB) // len(pack(op)))
