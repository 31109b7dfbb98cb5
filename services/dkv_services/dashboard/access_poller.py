"""Poll the users, roles and certificate revocations while a browser is connected.

An admin receives all access rules. Any other user receives only its own.
"""

import asyncio

from dkv._protocol.access import AccessList, Revocation, User
from dkv.client import AsyncClient, RequestError
from dkv_actors.core.kv.access import format_range
from dkv_services.dashboard.model import ClusterModel
from dkv_services.dashboard.payloads import AccessTables, RevocationRow, RoleRow, UserRow

MAX_ROWS_PER_TABLE = 200
_POLL_INTERVAL_S = 1.0
# The response is not paginated, so large rule sets are polled less often.
_DELAY_PER_ROW_S = 0.001


async def poll_access(model: ClusterModel, kv: AsyncClient) -> None:
    """Keep `model.access` up to date until cancelled."""
    while True:
        # Each connected browser tab has one open event stream.
        model.access = await read_access(kv) if model.open_streams else {}
        row_count = (
            model.access.get("user_count", 0)
            + model.access.get("role_count", 0)
            + model.access.get("revoked_count", 0)
        )
        await asyncio.sleep(_POLL_INTERVAL_S + row_count * _DELAY_PER_ROW_S)


async def read_access(kv: AsyncClient) -> AccessTables:
    """Read the users and roles, sorted by name, and the revocations, newest first."""
    try:
        access = await kv.access.rules(consistency="linearizable")
    except RequestError as error:
        return {"problem": str(error)}
    role_rows = _build_role_rows(access)
    revocations = sorted(access.revoked, key=lambda revocation: -revocation.timestamp_ms)
    return {
        "users": [_build_user_row(user) for user in access.users[:MAX_ROWS_PER_TABLE]],
        "user_count": len(access.users),
        "roles": role_rows[:MAX_ROWS_PER_TABLE],
        "role_count": len(role_rows),
        "revoked": [_build_revocation_row(entry) for entry in revocations[:MAX_ROWS_PER_TABLE]],
        "revoked_count": len(revocations),
    }


def _build_role_rows(access: AccessList) -> list[RoleRow]:
    rows: list[RoleRow] = []
    for name, permissions in access.roles.items():
        if not permissions:
            rows.append({"name": name})
        rows.extend(
            RoleRow(
                name=name,
                range=format_range(row.start, row.end),
                write=row.write,
                author=row.author,
                timestamp_ms=row.timestamp_ms,
            )
            for row in permissions
        )
    return rows


def _build_user_row(user: User) -> UserRow:
    return {
        "name": user.name,
        "roles": list(user.roles),
        "has_password": bool(user.password),
        "author": user.author,
        "timestamp_ms": user.timestamp_ms,
    }


def _build_revocation_row(revocation: Revocation) -> RevocationRow:
    return {
        "name": revocation.name,
        # The name's certificates are revoked up to this serial number. With "has_key", so are all
        # certificates for one public key.
        "serial": revocation.serial,
        "has_key": bool(revocation.public_key),
        "author": revocation.author,
        "timestamp_ms": revocation.timestamp_ms,
    }
